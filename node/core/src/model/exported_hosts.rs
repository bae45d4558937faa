//! This node's part in exporting hosts without an agent.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnetwork::IpNetwork;

use super::Model;
use super::sources::OWN;
use crate::exported_hosts::{Exports, Nodes};
use crate::health::reachability::DeadNodes;

impl Model {
    /// `routers` are this node's. Reads all nodes, unless no host is exported.
    #[must_use]
    pub fn exports(&self, routers: &[IpAddr], dead: &DeadNodes) -> Exports {
        let services = || self.declared_services().map(|(_, service)| service);
        if services().all(|service| service.exported_hosts.is_empty()) {
            return Exports::default();
        }
        let (cluster, own) = (&*self.settings.cluster, &*self.settings.node);
        let mut nodes = Nodes {
            own,
            routers,
            others: Vec::new(),
            mesh: self
                .settings
                .underlay
                .iter()
                .copied()
                .map(IpNetwork::from)
                .collect(),
        };
        let of_cluster = self.nodes.of(OWN).map(|(_, node)| &*node.record);
        for record in of_cluster.chain(self.remote_nodes().map(|node| node.record)) {
            let addresses = record
                .underlay
                .iter()
                .chain(&record.other_addresses)
                .chain(&record.virtual_addresses);
            nodes.mesh.extend(addresses.copied().map(IpNetwork::from));
            nodes
                .mesh
                .extend(record.pod_cidrs.iter().chain(&record.pod_networks).copied());
        }
        let (mut pod_networks, mut own_pods) = (BTreeSet::<IpNetwork>::new(), Vec::new());
        for (name, node) in self.nodes.of(OWN) {
            pod_networks.extend(&node.record.pod_networks);
            if node.record.machine_key.is_none() {
                own_pods.extend(&node.record.pod_cidrs);
            }
            if name != own && !dead.contains(cluster, name) {
                nodes.others.push((name, &node.record));
            }
        }
        // Hosts may share this cluster's pod networks. Those of peers stay closed, because a node may not know all their pods.
        nodes.mesh.retain(|range| !pod_networks.contains(range));
        let hosts = services().flat_map(|service| &service.exported_hosts);
        let among_pods: BTreeMap<IpAddr, bool> = hosts
            .filter(|host| {
                pod_networks
                    .iter()
                    .any(|range| range.contains(host.address))
            })
            .map(|host| (host.address, self.addresses.is_claimed(host.address)))
            .collect();
        let claimed = among_pods.iter().filter(|(_, is_claimed)| **is_claimed);
        nodes
            .mesh
            .extend(claimed.map(|(address, _)| IpNetwork::from(*address)));
        Exports {
            among_pods,
            own_pods,
            ..Exports::new(services(), &nodes)
        }
    }

    /// Whether a pod has taken or left the address of a host since these exports were decided.
    #[must_use]
    pub fn have_pods_changed(&self, exports: &Exports) -> bool {
        let mut hosts = exports.among_pods.iter();
        hosts.any(|(host, was_claimed)| self.addresses.is_claimed(*host) != *was_claimed)
    }
}

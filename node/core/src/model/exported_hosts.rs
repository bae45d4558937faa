//! This node's part in exporting hosts without an agent.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use ipnetwork::IpNetwork;

use super::Model;
use super::sources::OWN;
use crate::exported_hosts::senders::{self, Peer};
use crate::exported_hosts::{Exports, Nodes, protocol_number};
use crate::health::reachability::DeadNodes;
use crate::kernel::tables::ip;
use crate::policy::HostGuards;

impl Model {
    /// The backends of Services that are neither pods nor nodes, such as exported hosts. Reads all backends.
    #[must_use]
    pub fn external_backends(&self) -> BTreeSet<SocketAddr> {
        let backends = self.wanted.lists.values().flat_map(|list| list.iter());
        let mut found = BTreeSet::from_iter(backends.filter_map(|backend| {
            let address = ip(&backend.address);
            let port = u16::from_be_bytes(backend.port_be);
            (!self.addresses.is_claimed(address)).then(|| SocketAddr::new(address, port))
        }));
        // In a large mesh, the pods of peers have no record here.
        if !found.is_empty() {
            for network in self.mesh_networks() {
                found.retain(|backend| !network.contains(backend.ip()));
            }
        }
        found
    }

    /// `routers` are this node's. Without `is_enforced`, policies are only audited. Reads all nodes, unless no host is exported.
    #[must_use]
    pub fn exports(&self, routers: &[IpAddr], dead: &DeadNodes, is_enforced: bool) -> Exports {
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
        let mut pod_networks = BTreeSet::<IpNetwork>::new();
        for (name, node) in self.nodes.of(OWN) {
            pod_networks.extend(&node.record.pod_networks);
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
        let mut exports = Exports {
            among_pods,
            ..Exports::new(services(), &nodes)
        };
        self.open_ports(&mut exports, is_enforced);
        exports
    }

    fn peers(&self) -> BTreeMap<&str, Peer> {
        let mut peers = BTreeMap::<&str, Peer>::new();
        for node in self.remote_nodes().filter(|node| node.source != OWN) {
            let (peer, record) = (peers.entry(node.cluster).or_default(), node.record);
            if record.machine_key.is_none() {
                let addresses = [&record.underlay, &record.routers, &record.health];
                peer.nodes.extend(addresses.into_iter().flatten());
            }
            peer.pod_cidrs.extend(&record.pod_cidrs);
            peer.pod_networks.extend(&record.pod_networks);
        }
        for source in BTreeSet::from_iter(self.remote_nodes().map(|node| node.source)) {
            if let Some(peer) = peers.get_mut(self.sources.name(source))
                && let Some(id) = self.sources.cluster_id(source)
            {
                let first = self.numbering().anonymous(id);
                let all = self
                    .policies()
                    .subjects
                    .iter_from(&first)
                    .map(|(of, _)| *of);
                let all = all.take_while(|of| self.settings.split.cluster_of(*of) == u32::from(id));
                peer.identities = all.chain([first]).collect();
            }
        }
        peers
    }

    /// Decides who may use each port.
    fn open_ports(&self, exports: &mut Exports, is_enforced: bool) {
        let services = || {
            let all = self.declared_services();
            all.filter(|(_, service)| !service.exported_hosts.is_empty())
        };
        let own = (&*self.settings.cluster, self.numbering());
        let guards = HostGuards::new(self.policies(), own, services().filter(|_| is_enforced));
        let (peers, mut admitted) = (self.peers(), Vec::new());
        for (name, service) in services() {
            let mut by_port = BTreeMap::<(u8, u16), Vec<u16>>::new();
            for port in service.exported_hosts.iter().flat_map(|host| &host.ports) {
                let at_hosts = (protocol_number(port.protocol), port.port);
                by_port.entry(at_hosts).or_default().push(port.router_port);
            }
            for ((protocol, port), router_ports) in by_port {
                let guard = guards.of(name, protocol, port);
                let admission = senders::admit(&peers, &service.hidden_from, guard);
                exports.named.extend(&admission.identities);
                admitted.push((guard, admission, router_ports));
            }
        }
        let pods = match exports.named.is_empty() {
            true => BTreeMap::new(),
            false => self.pods_with(&exports.named),
        };
        for (guard, mut admission, ports) in admitted {
            let passing = pods.iter().filter(|(address, identity)| {
                admission.identities.contains(identity)
                    && guard.is_none_or(|guard| guard.admits(**identity, **address))
            });
            let passing = passing.map(|(address, _)| IpNetwork::from(*address));
            admission.senders.extend(passing);
            let open = exports.open_to.entry(admission.senders);
            open.or_default().extend(ports);
        }
    }

    /// Whether a pod has taken or left the address of a host since these exports were decided.
    #[must_use]
    pub fn have_pods_changed(&self, exports: &Exports) -> bool {
        let mut hosts = exports.among_pods.iter();
        hosts.any(|(host, was_claimed)| self.addresses.is_claimed(*host) != *was_claimed)
    }
}

//! The nodes of the own cluster, for whoever wants to ask each of them.

use std::collections::BTreeMap;
use std::net::IpAddr;

use clustermesh_ebpf_abi::IDENTITY_REMOTE_NODE;

use super::Model;
use super::sources::OWN;
use crate::kernel::tables::host_key;

impl Model {
    /// The number of nodes that share this one's servers.
    #[must_use]
    pub fn cluster_nodes(&self) -> usize {
        self.nodes.of(OWN).count()
    }

    /// The addresses of this cluster's nodes, to which a server may move. VMs run none.
    #[must_use]
    pub fn server_hosts(&self) -> Vec<IpAddr> {
        let records = self.nodes.of(OWN).map(|(_, node)| &node.record);
        records
            .filter(|record| record.machine_key.is_none())
            .flat_map(|record| record.underlay.iter().copied())
            .collect()
    }

    /// An address in the mesh of each other node of this cluster that is neither dead nor a VM.
    #[must_use]
    pub fn living_routers(&self) -> Vec<IpAddr> {
        self.nodes
            .of(OWN)
            .filter_map(|(name, _)| self.remote_node(&self.settings.cluster, name))
            .filter(|node| {
                node.record.machine_key.is_none() && !self.nodes.dead.contains(&node.index)
            })
            .filter_map(|node| self.first_routable(node, node.record.routers.iter().copied()))
            .collect()
    }

    /// Whether the holder of a certificate for `node` is a node of this cluster. `machine_key` is the key of a machine's
    /// certificate. That stays valid after a revocation, when another machine or a node may have the name.
    #[must_use]
    pub fn is_member(&self, node: &str, machine_key: Option<&str>) -> bool {
        let known = self.nodes.get(OWN, node);
        known.is_some_and(|known| known.record.machine_key.as_deref() == machine_key)
    }

    /// Whether this cluster has a node record of that name.
    #[must_use]
    pub fn has_node(&self, node: &str) -> bool {
        self.nodes.by_name.contains_key(&(OWN, node.into()))
    }

    /// An underlay address of each node of this cluster, this one included; IPv4 where a node has it.
    #[must_use]
    pub fn members(&self) -> BTreeMap<Box<str>, IpAddr> {
        self.nodes
            .of(OWN)
            .filter_map(|(name, node)| {
                let addresses = &node.record.underlay;
                let v4 = addresses.iter().find(|address| address.is_ipv4());
                Some((name.into(), *v4.or(addresses.first())?))
            })
            .collect()
    }

    /// Addresses towards pods of the living nodes that follow this one in the order of names, `nodes_max` at most. So each
    /// node gets others. Machines outside Kubernetes are left out.
    #[must_use]
    pub fn next_routers(&self, nodes_max: usize) -> Vec<IpAddr> {
        let own = &*self.settings.node;
        let is_of_node = |router: &IpAddr| {
            let entry = self.wanted.ipcache.get(&host_key(*router));
            // A machine has the identity of its workload.
            entry.is_some_and(|entry| {
                entry.identity == IDENTITY_REMOTE_NODE
                    && !self.nodes.dead.contains(&entry.node_index)
            })
        };
        let others = self
            .nodes
            .ring(OWN, own)
            .map(|(_, node)| &node.record.routers);
        let next = others.filter(|routers| routers.iter().any(is_of_node));
        next.take(nodes_max).flatten().copied().collect()
    }
}

//! Dead nodes: their backends get no new connections as long as others are there.

use std::collections::HashSet;
use std::net::IpAddr;

use clustermesh_ebpf_abi::NODE_INDEX_LOCAL;

use super::Model;
use super::nodes::RemoteNode;
use super::sources::SourceId;
use crate::health::reachability::{DeadNodes, NodeName, Target};
use crate::kernel::tables::host_key;
use crate::records::ServiceName;
use crate::shared::Shared;

impl Model {
    /// All other nodes, to be asked whether they live. Nodes that host backends of services are needed.
    ///
    /// Nodes to which nothing may be sent for want of a key are asked, too: connections to them meet the same silence.
    #[must_use]
    pub fn reachability_targets(&self) -> Vec<Target> {
        let needed = self.needed_nodes();
        let target =
            |node: RemoteNode<'_>| self.reachability_target(node, needed.contains(&node.index));
        self.remote_nodes().filter_map(target).collect()
    }

    pub(super) fn reachability_target(
        &self,
        node: RemoteNode<'_>,
        is_needed: bool,
    ) -> Option<Target> {
        // No pod ever has the first address of a pod CIDR.
        let cidrs = node.record.pod_cidrs.iter().filter(|_| node.record.is_ours);
        let firsts = cidrs.map(|cidr| cidr.network());
        let unused = firsts.filter(|ip| !self.wanted.ipcache.contains_key(&host_key(*ip)));
        // No node refuses a translated connection to an unused address.
        let (address, door) = match self.translated_health(node.record) {
            Some(address) => (address, None),
            None => (self.probe_address(node)?, self.first_routable(node, unused)),
        };
        Some(Target {
            name: NodeName {
                cluster: node.cluster.into(),
                node: node.name.into(),
            },
            address,
            is_needed,
            door,
        })
    }

    /// Indexes of the nodes whose death has to be known soon: those that host backends, egress gateways, and companions.
    fn needed_nodes(&self) -> HashSet<u32> {
        let backends = self.services.backends_in_use();
        backends
            .filter_map(|ip| self.node_of(ip))
            .chain(self.gateway_indexes())
            .chain(self.contested_nodes())
            .chain(self.companions().into_iter().map(|(_, index)| index))
            .collect()
    }

    /// Sets the nodes that do not answer any more. True if services may change.
    pub fn set_dead_nodes(&mut self, dead: &DeadNodes) -> bool {
        if *self.dead_nodes == *dead {
            return false;
        }
        self.dead_nodes = Shared::new(dead.clone());
        let indexes = dead
            .iter()
            .filter_map(|(cluster, node)| self.node_named(cluster, node)?.index);
        let indexes: HashSet<u32> = indexes.collect();
        let changed = &indexes ^ &*self.nodes.dead;
        self.nodes.dead = Shared::new(indexes);
        if changed.is_empty() {
            return false;
        }
        let (pods, ipcache) = (&self.remote_pods, &self.wanted.ipcache);
        self.services.mark_backends(|ip| {
            let entry = pods.entry_of(ipcache, ip);
            entry.is_some_and(|(_, entry)| changed.contains(&entry.node_index))
        });
        true
    }

    /// The node has this index now.
    pub(super) fn note_index(&mut self, source: SourceId, name: &str, index: u32) {
        if self.dead_nodes.contains(self.sources.name(source), name) {
            self.nodes.dead.insert(index);
        }
    }

    /// True if this node does not answer any more.
    #[must_use]
    pub fn is_dead_node(&self, cluster: &str, node: &str) -> bool {
        self.dead_nodes.contains(cluster, node)
    }

    /// True if the address is known to be on a dead node.
    #[must_use]
    pub fn is_on_dead_node(&self, address: IpAddr) -> bool {
        !self.nodes.dead.is_empty()
            && self
                .node_of(address)
                .is_some_and(|index| self.nodes.dead.contains(&index))
    }

    /// The other node that has this address.
    pub(super) fn node_of(&self, address: IpAddr) -> Option<u32> {
        let entry = self.entry_of(address);
        entry.map(|(_, entry)| entry.node_index)
    }

    /// How many other nodes of a cluster are known.
    #[must_use]
    pub fn other_nodes_of(&self, cluster: &str) -> usize {
        let source = self.sources.find(cluster);
        let nodes = source.into_iter().flat_map(|of| self.nodes.of(of));
        nodes
            .filter(|(_, node)| node.index != Some(NODE_INDEX_LOCAL))
            .count()
    }

    /// Services whose backends are all on dead nodes. They get connections all the same: the probes may be wrong.
    pub fn services_on_dead_nodes(&self) -> impl Iterator<Item = &ServiceName> {
        self.services.on_dead_nodes()
    }
}

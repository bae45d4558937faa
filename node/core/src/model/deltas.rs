//! The changes of nodes between two snapshots, so that a task's work follows the changes instead of the size of the mesh.

use std::collections::BTreeSet;
use std::net::IpAddr;

use clustermesh_ebpf_abi::{NODE_INDEX_LOCAL, NodeValue};
use ipnetwork::IpNetwork;

use super::Model;
use super::nodes::{RemoteNode, routable};
use super::sources::OWN;
use crate::health::reachability::{NodeName, SMALL_MESH_NODES_MAX};
use crate::kernel::tables::ipcache_key;
use crate::shared::SharedMap;

/// New values by their keys; `None` for one that is gone.
pub type Delta<K, V> = Vec<(K, Option<V>)>;

impl Model {
    /// Whether the mesh has too many nodes for periodic work, or a metric series, for each of them.
    #[must_use]
    pub fn is_large_mesh(&self) -> bool {
        self.wanted.nodes.len() > SMALL_MESH_NODES_MAX
    }

    /// Whether both accept the same clusters, and number them alike.
    pub(super) fn has_sources_of(&self, other: &Self) -> bool {
        self.listings == other.listings && self.sources.accepted().eq(other.sources.accepted())
    }

    /// Returns the nodes whose record or path differs from `before`. `None` means that the caller must read all nodes, which in a
    /// small mesh it always does.
    #[must_use]
    pub fn changed_nodes(&self, before: &Self) -> Option<BTreeSet<NodeName>> {
        let [own, own_before] = [self, before].map(|of| of.nodes.get(OWN, &self.settings.node));
        // This node's record decides how it reaches all others, but its keys do not.
        let is_own_same = own == own_before
            || own
                .zip(own_before)
                .is_some_and(|(now, then)| now.record.is_same_but_for_keys(&then.record));
        let is_comparable = [self, before]
            .iter()
            .all(|of| of.is_large_mesh() && of.is_listed())
            && self.listings == before.listings
            && self.settings == before.settings
            && is_own_same;
        is_comparable.then(|| {
            let recorded = self
                .nodes
                .by_name
                .changed_since(&before.nodes.by_name)
                .into_iter();
            let recorded = recorded.map(|(source, name)| (self.sources.name(*source), &**name));
            let rerouted = self
                .wanted
                .nodes
                .changed_since(&before.wanted.nodes)
                .into_iter();
            let all = recorded.chain(rerouted.filter_map(|index| self.node_at(*index)));
            all.map(|(cluster, node)| NodeName {
                cluster: cluster.into(),
                node: node.into(),
            })
            .collect()
        })
    }

    pub(super) fn remote_node<'a>(
        &'a self,
        cluster: &'a str,
        name: &'a str,
    ) -> Option<RemoteNode<'a>> {
        let source = self.sources.find(cluster)?;
        let node = self.nodes.get(source, name)?;
        let index = node.index.filter(|index| *index != NODE_INDEX_LOCAL)?;
        Some(RemoteNode {
            source,
            cluster,
            name,
            record: &node.record,
            index,
        })
    }

    pub(super) fn remote_node_at(&self, index: u32) -> Option<RemoteNode<'_>> {
        let (cluster, name) = self.node_at(index)?;
        self.remote_node(cluster, name)
    }

    /// The changes of other nodes' health addresses, with true for those that have come. Without `before` all have. VMs do not count.
    #[must_use]
    pub fn health_addresses_since(&self, before: Option<&Self>) -> Vec<(IpAddr, bool)> {
        let none = SharedMap::new();
        let (new, old) = (
            &self.nodes.by_name,
            before.map_or(&none, |of| &of.nodes.by_name),
        );
        let mut changes = Vec::new();
        for name in new.changed_since(old) {
            for (node, is_added) in [(new.get(name), true), (old.get(name), false)] {
                if let Some(node) = node
                    && node.index.is_some_and(|index| index != NODE_INDEX_LOCAL)
                    && node.record.machine_key.is_none()
                {
                    changes.extend(node.record.health.iter().map(|ip| (*ip, is_added)));
                }
            }
        }
        changes
    }

    /// The changes of [`Self::remote_pod_cidrs`]; `None` if the caller must read all.
    #[must_use]
    pub fn remote_pod_cidrs_since(&self, before: &Self) -> Option<Delta<IpNetwork, u16>> {
        let cidrs = self.touched_pod_cidrs(before)?;
        let sizes = cidrs.into_iter().map(|cidr| (cidr, self.routed_mtu(cidr)));
        Some(
            sizes
                .filter(|(cidr, bytes)| before.routed_mtu(*cidr) != *bytes)
                .collect(),
        )
    }

    /// The pod CIDRs whose node or path may differ from `before`; `None` if all may.
    pub(super) fn touched_pod_cidrs(&self, before: &Self) -> Option<BTreeSet<IpNetwork>> {
        let both = [self, before];
        let names = self.changed_nodes(before)?;
        let nodes = names
            .iter()
            .flat_map(|name| both.map(|of| of.node_named(&name.cluster, &name.node)));
        let mut cidrs = BTreeSet::from_iter(
            nodes
                .flatten()
                .flat_map(|of| of.record.routed())
                .filter(routable),
        );
        for of in both {
            for name in &names {
                if let Some(node) = of.remote_node(&name.cluster, &name.node) {
                    cidrs.extend(of.single_pods(node).map(IpNetwork::from));
                }
            }
        }
        // Routes to single pods also change without their node.
        if both.iter().any(|of| !of.nodes.routed_by_pod.is_empty()) {
            cidrs.extend(
                self.changed_addresses(before)
                    .into_iter()
                    .map(IpNetwork::from),
            );
        }
        Some(cidrs)
    }

    /// The size that [`Self::remote_pod_cidrs`] has for a routable CIDR.
    fn routed_mtu(&self, cidr: IpNetwork) -> Option<u16> {
        self.nodes_behind(cidr)
            .map(|node| node.path_mtu_bytes)
            .min()
    }

    /// The nodes for which the host routes a CIDR into the mesh.
    pub(super) fn nodes_behind(&self, cidr: IpNetwork) -> impl Iterator<Item = &NodeValue> {
        let key = ipcache_key(cidr);
        let mut indexes = self.addresses.claiming_nodes(&key);
        indexes.extend(self.wanted.ipcache.get(&key).map(|of| of.node_index));
        indexes.into_iter().filter_map(move |index| {
            let node = self.remote_node_at(index)?;
            let pods = self.single_pods(node).map(IpNetwork::from);
            let is_routed =
                self.is_routed(node) && node.record.routed().chain(pods).any(|of| of == cidr);
            self.wanted.nodes.get(&index).filter(|_| is_routed)
        })
    }
}

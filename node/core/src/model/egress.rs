//! The records of egress gateways: policies, and the places of their gateways.

use std::net::IpAddr;
use std::sync::Arc;

use clustermesh_api::manifest::{PlannedGateway, StoredEgressGatewayPolicy};
use clustermesh_ebpf_abi::{NODE_GATEWAY, NODE_INDEX_LOCAL, NODE_WITHHELD};

use super::nodes::RemoteNode;
use super::sources::{OWN, SourceId};
use super::{ByNode, Model};
use crate::egress::{EgressPolicies, Place, Rank, Sight};
use crate::hashes::hash;
use crate::health::reachability::Target;
use crate::health::reachability::gateways::AvoidedGateways;
use crate::kernel::tables;
use crate::policy::{PolicyName, PolicyNode};
use crate::shared::Shared;

/// Limit of companions. They are asked as often as nodes with backends.
const COMPANIONS_MAX: usize = 50;

#[derive(Clone, Default)]
pub(super) struct Egress {
    policies: Shared<EgressPolicies>,
    /// How many policies name a node, by cluster and node.
    named: Shared<ByNode<usize>>,
    pub(super) doubts: AvoidedGateways,
    /// Since somebody last asked.
    pub(super) has_changed: bool,
}

impl Egress {
    pub(super) fn is_gateway(&self, cluster: &str, node: &str) -> bool {
        let of_cluster = self.named.get(cluster);
        of_cluster.is_some_and(|nodes| nodes.contains_key(node))
    }

    /// True if no other policy names the node.
    fn count(&mut self, gateway: &PlannedGateway) -> bool {
        let of_cluster = self.named.entry(gateway.cluster.as_str().into());
        let nodes = of_cluster.or_default();
        let count = nodes.entry(gateway.node.as_str().into()).or_default();
        *count += 1;
        *count == 1
    }

    /// True if no other policy names the node.
    fn discount(&mut self, gateway: &PlannedGateway) -> bool {
        let (cluster, node) = (gateway.cluster.as_str(), gateway.node.as_str());
        let Some(nodes) = self.named.get_mut(cluster) else {
            return false;
        };
        if let Some(count) = nodes.get_mut(node).filter(|count| **count > 1) {
            *count -= 1;
            return false;
        }
        nodes.remove(node);
        if nodes.is_empty() {
            self.named.remove(cluster);
        }
        true
    }
}

impl Model {
    pub(super) fn apply_egress_policy(
        &mut self,
        name: PolicyName,
        policy: Option<Arc<StoredEgressGatewayPolicy>>,
    ) {
        let after = policy.clone();
        let before = match policy {
            Some(policy) => self.egress.policies.insert(name, policy),
            None => self.egress.policies.remove(&name),
        };
        if before == after {
            return;
        }
        self.egress.has_changed = true;
        // Counting comes first, so that a node of both versions stays a gateway throughout.
        let new = after.iter().flat_map(|policy| &policy.status.gateways);
        let mut changed: Vec<_> = new.filter(|of| self.egress.count(of)).collect();
        let old = before.iter().flat_map(|policy| &policy.status.gateways);
        changed.extend(old.filter(|of| self.egress.discount(of)));
        for gateway in changed {
            if let Some(source) = self.sources.find(&gateway.cluster) {
                self.renew_nodes(|(of, name)| *of == source && **name == *gateway.node);
            }
        }
    }

    /// Policies for egress gateways.
    #[must_use]
    pub fn egress_policies(&self) -> &EgressPolicies {
        &self.egress.policies
    }

    /// True once after such a policy changed. Changes of identities' labels and of gateways' places do not count.
    pub fn take_egress_changed(&mut self) -> bool {
        std::mem::take(&mut self.egress.has_changed)
    }

    /// A gateway of a policy, as this node sees it.
    #[must_use]
    pub fn see_gateway(&self, policy: &PolicyName, gateway: &PlannedGateway) -> Sight {
        let node = self.node_named(&gateway.cluster, &gateway.node);
        let nowhere = Sight {
            place: Place::Nowhere,
            rank: Rank::Dead,
            order: 0,
        };
        let Some((node, index)) = node.and_then(|node| Some((node, node.index?))) else {
            return nowhere;
        };
        let says = node.record.egress.as_deref();
        let mut rank = if says.is_some_and(|says| says.fault_of(&policy.to_string()).is_some()) {
            Rank::Unable
        } else if says.is_some_and(|says| says.drains) {
            Rank::Doubtful
        } else {
            Rank::Good
        };
        let order = self.order_of_gateway(policy, gateway);
        if index == NODE_INDEX_LOCAL {
            let place = Place::Here;
            return Sight { place, rank, order };
        }
        let value = self.wanted.nodes.get(&index);
        if value.is_none_or(|value| value.flags & NODE_WITHHELD != 0) {
            return nowhere;
        }
        let AvoidedGateways { avoided, silent } = &self.egress.doubts;
        if self.nodes.dead.contains(&index) {
            rank = Rank::Dead;
        } else if silent.contains(&gateway.cluster, &gateway.node) {
            rank = rank.max(Rank::Silent);
        } else if avoided.contains(&gateway.cluster, &gateway.node) {
            rank = rank.max(Rank::Doubtful);
        }
        let place = Place::Node(index);
        Sight { place, rank, order }
    }

    /// Order of a gateway on this node. If the policy spreads its pods over its gateways, that differs from node to
    /// node. When a gateway dies, only the nodes that used it choose anew.
    fn order_of_gateway(&self, policy: &PolicyName, gateway: &PlannedGateway) -> u32 {
        let policy = self.egress.policies.get(policy);
        if !policy.is_some_and(|policy| policy.object.spec.spread) {
            return 0;
        }
        order_on(
            [&self.settings.cluster, &self.settings.node],
            [&gateway.cluster, &gateway.node],
        )
    }

    /// This node as selectors see it; `None` until its record is known.
    #[must_use]
    pub fn own_node(&self) -> Option<PolicyNode> {
        let (cluster, name) = (&self.settings.cluster, &self.settings.node);
        let node = self.nodes.get(OWN, name)?;
        Some(PolicyNode::new(cluster, name, &node.record, false, |_| {
            true
        }))
    }

    /// The node of a pod as selectors see it. It is this one if no other has the address.
    #[must_use]
    pub fn node_of_pod(&self, address: IpAddr) -> Option<PolicyNode> {
        let Some(index) = self.node_of(address) else {
            return self.own_node();
        };
        let node = self.remote_node_at(index)?;
        Some(PolicyNode::new(
            node.cluster,
            node.name,
            node.record,
            node.source != OWN,
            |_| true,
        ))
    }

    /// The first address of a node on the underlay.
    #[must_use]
    pub fn underlay_of(&self, cluster: &str, node: &str) -> Option<IpAddr> {
        let node = self.node_named(cluster, node)?;
        node.record.underlay.first().copied()
    }

    /// Returns names and indexes of the nodes by which this one notices that it is cut off: some others of its cluster. There
    /// are none unless it may have an address that gateways share.
    #[must_use]
    pub fn companions(&self) -> Vec<(&str, u32)> {
        let (cluster, own) = (&*self.settings.cluster, &*self.settings.node);
        let has_shared = self.egress.policies.values().any(|policy| {
            let mut gateways = policy.status.gateways.iter();
            !policy.object.spec.addresses.is_empty()
                && gateways.any(|gateway| gateway.cluster == cluster && gateway.node == own)
        });
        // A new store may lack the policy whose address this node keeps.
        if !has_shared && !self.is_distrusted() {
            return Vec::new();
        }
        let others = self.remote_nodes().take_while(|node| node.source == OWN);
        let mut found: Vec<_> = others.map(|node| (node.name, node.index)).collect();
        // Neighbours may have similar names, and share a fate.
        found.sort_unstable_by_key(|(name, _)| hash([*name]));
        found.truncate(COMPANIONS_MAX);
        found
    }

    /// Returns whether a node has this address on the underlay.
    #[must_use]
    pub fn is_underlay(&self, ip: IpAddr) -> bool {
        let mut nodes = self.nodes.by_name.values();
        nodes.any(|node| node.record.underlay.contains(&ip))
    }

    /// Other nodes that are gateways, to be asked whether they live.
    #[must_use]
    pub fn gateway_targets(&self) -> Vec<Target> {
        self.gateways()
            .filter_map(|node| self.reachability_target(node, true))
            .collect()
    }

    fn gateways(&self) -> impl Iterator<Item = RemoteNode<'_>> {
        let clusters = self.egress.named.iter();
        clusters.flat_map(move |(cluster, nodes)| {
            nodes
                .keys()
                .filter_map(move |node| self.remote_node(cluster, node))
        })
    }

    /// New connections are to avoid these gateways, and no others. True if that is news.
    pub fn set_gateway_doubts(&mut self, doubts: AvoidedGateways) -> bool {
        let is_news = self.egress.doubts != doubts;
        self.egress.doubts = doubts;
        is_news
    }

    /// True if pods have answers from outside by way of this node.
    pub(super) fn is_egress_gateway(&self, source: SourceId, name: &str) -> bool {
        !self.egress.named.is_empty() && self.egress.is_gateway(self.sources.name(source), name)
    }

    /// The same by the kernel's entries, while a new store may lack policies whose entries stay.
    pub(super) fn was_egress_gateway(&self, endpoint: IpAddr) -> bool {
        let held = self.actual.node_at(tables::address(endpoint));
        held.is_some_and(|(_, held)| held.flags & NODE_GATEWAY != 0) && self.is_distrusted()
    }

    /// Indexes of the other nodes that are gateways.
    pub(super) fn gateway_indexes(&self) -> impl Iterator<Item = u32> + '_ {
        self.gateways().map(|node| node.index)
    }
}

/// Order of a gateway on a node; each has cluster and name. Other nodes have another order.
fn order_on(node: [&str; 2], gateway: [&str; 2]) -> u32 {
    let mixed = hash(node.into_iter().chain(gateway));
    // Names that differ in the last letter only have hashes close to each other (the last steps of MurmurHash3).
    let mixed = (mixed ^ (mixed >> 16)).wrapping_mul(0x85eb_ca6b);
    let mixed = (mixed ^ (mixed >> 13)).wrapping_mul(0xc2b2_ae35);
    mixed ^ (mixed >> 16)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn a_quarter_of_the_nodes_move_when_one_of_four_gateways_dies() {
        let mut served: BTreeMap<&str, u32> = BTreeMap::new();
        for number in 0..10_000 {
            let node = format!("n{number}");
            let order = |gateway: &&str| order_on(["a", &node], ["a", gateway]);
            let first = ["gw1", "gw2", "gw3", "gw4"].into_iter().min_by_key(order);
            *served.entry(first.unwrap()).or_default() += 1;
        }
        assert!(served.values().all(|nodes| *nodes <= 2_600), "{served:?}");
    }
}

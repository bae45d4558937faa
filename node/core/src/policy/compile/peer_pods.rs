//! An `ipBlock` that means external addresses matches no pod of another cluster.
//!
//! People write `0.0.0.0/0`, or a range without their own pods, long before they connect a cluster. Connecting it must not open such
//! a rule to its pods. Any other block still matches every holder of an address.

use std::collections::BTreeSet;
use std::net::IpAddr;

use ipnetwork::IpNetwork;

use super::Rule;
use crate::policy::{PolicyNode, PolicyRecords};

/// Shortest prefix to which the pod ranges of peers are aggregated.
const AGGREGATE_BITS_MIN: u8 = 8;

pub(super) fn covers(outer: &IpNetwork, inner: &IpNetwork) -> bool {
    outer.prefix() <= inner.prefix() && outer.contains(inner.network())
}

impl PolicyRecords {
    pub(super) fn pod_ranges(&self, of_peers: bool) -> impl Iterator<Item = &IpNetwork> {
        let nodes = self.nodes.iter();
        let nodes = nodes.filter(move |node| node.is_of_peer() == of_peers);
        nodes.flat_map(PolicyNode::pod_ranges)
    }

    /// Whether a block of a `NetworkPolicy` leaves out the pods of peers.
    pub(in crate::policy) fn spares_peers(&self, whole: &IpNetwork, holes: &[IpNetwork]) -> bool {
        let has_own_pods = |hole: &IpNetwork| self.pod_ranges(false).any(|own| covers(hole, own));
        self.has_strict_peers && (whole.prefix() == 0 || holes.iter().any(has_own_pods))
    }

    /// Few ranges that have the pods of all peers, or else of this cluster, and nothing else of the mesh. One for each node would
    /// exceed the ranges of an identity.
    pub(super) fn aggregated_pod_ranges(&self, of_peers: bool) -> BTreeSet<IpNetwork> {
        let others: BTreeSet<IpAddr> = self.pod_ranges(!of_peers).map(IpNetwork::network).collect();
        let hosts = self.nodes.iter().flat_map(PolicyNode::network_addresses);
        let hosts: BTreeSet<IpAddr> = hosts.collect();
        let lacks = |range: &IpNetwork, all: &BTreeSet<IpAddr>| {
            let next = all.range(range.network()..).next();
            next.is_none_or(|ip| !range.contains(*ip))
        };
        let widest = |pods: &IpNetwork| {
            let mut wider = (AGGREGATE_BITS_MIN..pods.prefix()).filter_map(|bits| {
                let first = IpNetwork::new(pods.ip(), bits).ok()?.network();
                IpNetwork::new(first, bits).ok()
            });
            let found = wider.find(|range| lacks(range, &others) && lacks(range, &hosts));
            found.unwrap_or(*pods)
        };
        // Two clusters may take single addresses from one subnet of a VPC.
        let apart = self
            .pod_ranges(of_peers)
            .filter(|pods| !of_peers || lacks(pods, &others));
        apart.map(widest).collect()
    }

    /// Cuts the peers' aggregated ranges out of the rule's blocks for external addresses. Returns a rule for the external addresses
    /// in those ranges.
    pub(super) fn without_peer_pods(
        &self,
        rule: &mut Rule,
        of_peers: &BTreeSet<IpNetwork>,
    ) -> Option<Rule> {
        let mut outside = Rule {
            is_for_outside: true,
            ..rule.without_peers()
        };
        for (whole, holes) in &mut rule.blocks {
            if self.spares_peers(whole, holes) {
                let cut = Vec::from_iter(of_peers.iter().filter(|pods| covers(whole, pods)));
                let blocks = cut.iter().map(|pods| (**pods, holes.clone()));
                outside.blocks.extend(blocks);
                holes.extend(cut);
            }
        }
        outside.has_ranges().then_some(outside)
    }
}

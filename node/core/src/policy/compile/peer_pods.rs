//! An `ipBlock` that means external addresses matches no pod of another cluster.
//!
//! People write `0.0.0.0/0`, or a range without their own pods, long before they connect a cluster. Connecting it must not open such
//! a rule to its pods. Any other block still matches every holder of an address.

use std::collections::BTreeSet;

use ipnetwork::IpNetwork;

use super::Rule;
use crate::policy::PolicyRecords;

pub(super) fn covers(outer: &IpNetwork, inner: &IpNetwork) -> bool {
    outer.prefix() <= inner.prefix() && outer.contains(inner.network())
}

impl PolicyRecords {
    /// Whether a block of a `NetworkPolicy` leaves out the pods of peers.
    pub(in crate::policy) fn spares_peers(&self, whole: &IpNetwork, holes: &[IpNetwork]) -> bool {
        let has_own_pods = |hole: &IpNetwork| self.nodes.pod_ranges(false).has_within(hole);
        whole.prefix() == 0 || holes.iter().any(has_own_pods)
    }

    /// Few ranges that have the pods of all peers, or else of this cluster, and nothing else of the mesh. One for each node would
    /// exceed the ranges of an identity.
    pub(super) fn aggregated_pod_ranges(&self, of_peers: bool) -> BTreeSet<IpNetwork> {
        let (others, hosts) = (
            self.nodes.pod_ranges(!of_peers),
            self.nodes.network_addresses(),
        );
        let is_free = |range: &IpNetwork| !others.begins_in(range) && !hosts.begins_in(range);
        let ranges = self.nodes.pod_ranges(of_peers).widened(is_free).into_iter();
        // Two clusters may take single addresses from one subnet of a VPC.
        ranges
            .filter(|pods| !of_peers || !others.begins_in(pods))
            .collect()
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

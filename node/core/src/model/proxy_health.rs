//! The changes that outdate the proxy's pooled connections.

use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use ipnetwork::IpNetwork;

use super::Model;

impl Model {
    /// The addresses and pod CIDRs of dead nodes.
    #[must_use]
    pub fn dead_ranges(&self) -> BTreeSet<IpNetwork> {
        let mut ranges = BTreeSet::new();
        let dead = self.dead_nodes.iter();
        for node in dead.filter_map(|(cluster, node)| self.node_named(cluster, node)) {
            let hosts = node.record.underlay.iter().copied().map(IpNetwork::from);
            let claimed = hosts.chain(node.record.pod_cidrs.iter().copied());
            // Its record may claim a range that a live node has.
            let own = || node.record.underlay.iter().chain(&node.record.routers);
            ranges.extend(
                claimed.filter(|range| {
                    own().any(|ip| range.contains(*ip) && self.is_on_dead_node(*ip))
                }),
            );
        }
        if let Some(translation) = self.translated() {
            let others = Vec::from_iter(ranges.iter().flat_map(|of| translation.ranges_of(*of)));
            ranges.extend(others);
        }
        ranges
    }

    /// A number that changes with the egress policies, and with the ranks of their gateways.
    #[must_use]
    pub fn egress_digest(&self) -> u64 {
        let mut digest = 0;
        for (name, policy) in self.egress_policies() {
            let sights = Vec::from_iter(
                policy
                    .status
                    .gateways
                    .iter()
                    .map(|of| self.see_gateway(name, of)),
            );
            let mut hasher = DefaultHasher::new();
            format!("{name} {:?} {sights:?}", policy.object.spec).hash(&mut hasher);
            digest ^= hasher.finish();
        }
        digest
    }
}

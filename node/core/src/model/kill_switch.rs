//! The destinations that the [kill switch](crate::encryption::kill_switch) guards.

use std::collections::BTreeSet;
use std::net::IpAddr;

use clustermesh_ebpf_abi::{NODE_CLEAR_REFUSED, NODE_ENCRYPTED, NODE_WITHHELD, NodeValue};
use ipnetwork::IpNetwork;

use super::Model;
use super::nodes::routable;
use super::sources::OWN;
use crate::encryption::kill_switch::PodRanges;
use crate::kernel::tables::ip;

const fn must_encrypt(node: &NodeValue) -> bool {
    node.flags & (NODE_ENCRYPTED | NODE_WITHHELD) != 0
}

const fn is_private(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(v4) => {
            v4.is_private() || matches!(v4.octets(), [100, 64..128, ..] | [240..=255, ..])
        }
        IpAddr::V6(v6) => v6.is_unique_local(),
    }
}

impl Model {
    /// Those of [`Self::remote_pod_cidrs`] whose node must not be sent plaintext.
    #[must_use]
    pub fn encrypted_pod_cidrs(&self) -> BTreeSet<IpNetwork> {
        let mut cidrs = BTreeSet::new();
        for node in self.remote_nodes().filter(|node| self.is_routed(*node)) {
            if self.wanted.nodes.get(&node.index).is_some_and(must_encrypt) {
                cidrs.extend(node.record.routed().filter(routable));
                cidrs.extend(self.single_pods(node).map(IpNetwork::from));
            }
        }
        cidrs
    }

    /// The ranges of the clusters whose nodes must not be sent plaintext. One node speaks for each cluster.
    #[must_use]
    pub fn encrypted_pod_ranges(&self) -> PodRanges {
        let (mut all, mut clear, mut shared) = (BTreeSet::new(), Vec::new(), Vec::new());
        clear.extend(self.settings.underlay.iter().copied().map(IpNetwork::from));
        let own = self.nodes.get(OWN, &self.settings.node);
        clear.extend(own.into_iter().flat_map(|own| &own.record.pod_cidrs));
        for (source, _) in self.sources.accepted() {
            let mut nodes = self.nodes.of(source).map(|(_, node)| node);
            let Some(node) = nodes.find(|of| of.index.is_some() && of.record.machine_key.is_none())
            else {
                // Running flows outlast a peer's last node. No node's record confirms its ranges then, so public ones do not count.
                if self
                    .settings
                    .encryption
                    .covers(self.sources.name(source), source == OWN)
                {
                    let published = self.sources.pod_ranges(source).iter();
                    all.extend(
                        published.filter(|range| range.prefix() >= 8 && is_private(range.ip())),
                    );
                }
                continue;
            };
            let (cidrs, networks) = (&node.record.pod_cidrs, &node.record.pod_networks);
            let value = node.index.and_then(|index| self.wanted.nodes.get(&index));
            if !value.is_some_and(must_encrypt) {
                clear.extend(cidrs.iter().chain(networks));
                continue;
            }
            // The server has checked the node's ranges, but not those that the cluster publishes.
            let published = self.sources.pod_ranges(source).iter().filter(|range| {
                range.prefix() >= 8 && cidrs.iter().any(|cidr| range.contains(cidr.ip()))
            });
            all.extend(published.chain(networks));
            let underlay = node.record.underlay.iter().copied().map(IpNetwork::from);
            shared.extend(underlay.chain(networks.iter().copied()));
        }
        let without = |ranges: &BTreeSet<IpNetwork>, others: &[IpNetwork]| {
            let is_apart = |range: &IpNetwork| {
                !others
                    .iter()
                    .any(|of| of.contains(range.ip()) || range.contains(of.ip()))
            };
            BTreeSet::from_iter(ranges.iter().copied().filter(is_apart))
        };
        let foreign = without(&all, &clear);
        let dedicated = without(&foreign, &shared);
        PodRanges {
            all,
            foreign,
            dedicated,
        }
    }

    /// The changes of [`Self::encrypted_pod_cidrs`], with true for those that have come; `None` if the caller must read all.
    #[must_use]
    pub fn encrypted_pod_cidrs_since(&self, before: &Self) -> Option<Vec<(IpNetwork, bool)>> {
        let touched = self.touched_pod_cidrs(before)?.into_iter();
        let changes = touched.filter_map(|cidr| {
            let [is, was] = [self, before].map(|model| model.nodes_behind(cidr).any(must_encrypt));
            (is != was).then_some((cidr, is))
        });
        Some(changes.collect())
    }

    /// All addresses of the nodes whose plaintext is refused.
    #[must_use]
    pub fn encrypted_senders(&self) -> BTreeSet<IpAddr> {
        let is_refused = |node: &NodeValue| node.flags & NODE_CLEAR_REFUSED != 0;
        let all = self.wanted.node_addresses.iter();
        all.filter(|(_, of)| {
            self.wanted
                .nodes
                .get(&of.node_index)
                .is_some_and(is_refused)
        })
        .map(|(address, _)| ip(address))
        .collect()
    }

    /// The tunnel endpoints of the nodes that must not be sent plaintext.
    #[must_use]
    pub fn encrypted_endpoints(&self) -> BTreeSet<IpAddr> {
        let encrypted = self.wanted.nodes.values().filter(|node| must_encrypt(node));
        encrypted.map(|node| ip(&node.endpoint)).collect()
    }
}

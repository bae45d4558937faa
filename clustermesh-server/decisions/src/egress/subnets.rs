//! The subnets of nodes in a cloud that delivers a floating address only within its subnet, as AWS does.

use std::collections::BTreeMap;
use std::net::IpAddr;

use clustermesh_api::manifest::{EgressIpPoolSpec, ManifestKind, StoredCloudNode};
use ipnetwork::IpNetwork;

use crate::address::{covers, overlaps};
use crate::reader::Reader;

/// The subnet of each node of this cluster that has such a limit.
pub(super) struct Subnets(BTreeMap<String, IpNetwork>);

impl Subnets {
    pub(super) fn read(reader: &dyn Reader) -> Self {
        let records = reader.list(ManifestKind::CloudNode.prefix().as_bytes());
        let subnets = records.iter().filter_map(|kv| {
            let node = StoredCloudNode::decode(&kv.value).ok()?.object;
            Some((node.metadata.name, node.spec.floating_subnet?))
        });
        Self(subnets.collect())
    }

    /// Keeps only the nodes that can have the addresses, if one of them is in their subnet. Otherwise all stay: the addresses may
    /// come in another way, or else the cloud's refusal becomes an event on the gateway's Node.
    pub(super) fn narrow(&self, lists: &mut [&mut Vec<String>], addresses: &[IpAddr]) {
        for ip in addresses {
            let is_inside = |node: &String| self.0.get(node).map(|subnet| subnet.contains(*ip));
            let mut nodes = lists.iter().flat_map(|nodes| nodes.iter());
            if nodes.any(|node| is_inside(node) == Some(true)) {
                for nodes in lists.iter_mut() {
                    nodes.retain(|node| is_inside(node) != Some(false));
                }
            }
        }
    }

    /// The part of a pool that a node can have. `None` if the pool is only for the subnets of other nodes.
    pub(super) fn part_for(&self, node: &str, pool: &EgressIpPoolSpec) -> Option<EgressIpPoolSpec> {
        let reaches = |subnet: &IpNetwork| pool.cidrs.iter().any(|of| overlaps(*of, *subnet));
        let Some(subnet) = self.0.get(node) else {
            return Some(pool.clone());
        };
        if !reaches(subnet) {
            return (!self.0.values().any(reaches)).then(|| pool.clone());
        }
        let cidrs = pool.cidrs.iter().filter_map(|range| {
            if range.is_ipv6() || covers(*subnet, *range) {
                Some(*range)
            } else {
                covers(*range, *subnet).then_some(*subnet)
            }
        });
        Some(EgressIpPoolSpec {
            cidrs: cidrs.collect(),
        })
    }
}

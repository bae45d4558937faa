//! The pod CIDRs that are given out, by holder and as merged ranges.
//!
//! Without it, each machine that joins or leaves would read the blocks of all others.

use std::collections::{BTreeMap, BTreeSet};

use ipnetwork::IpNetwork;
use serde::{Deserialize, Serialize};

use crate::address::{Family, bounds};

/// Below it, each block has a record.
pub const POD_CIDRS: &str = "clustermesh.io/alloc/podcidrs/";

/// The value of a block's record.
#[derive(Debug, Serialize, Deserialize)]
pub struct Block {
    /// The node that has the block.
    pub node: String,
}

/// The block that a record's key names.
pub fn block_of(key: &[u8]) -> Option<IpNetwork> {
    let text = key.strip_prefix(POD_CIDRS.as_bytes())?;
    str::from_utf8(text).ok()?.parse().ok()
}

/// An index of the blocks' records. A damaged record keeps its block taken.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BlockIndex {
    holders: BTreeMap<IpNetwork, String>,
    by_holder: BTreeMap<String, BTreeSet<IpNetwork>>,
    /// By "is IPv6" and address: the blocks that begin there, less those that end just before. So neighbours merge, and the order of
    /// one transaction's changes does not matter.
    edges: BTreeMap<(bool, u128), i32>,
}

impl BlockIndex {
    /// Takes one change of the store; `None` means deleted. Other keys are ignored.
    pub fn apply(&mut self, key: &[u8], value: Option<&[u8]>) {
        let Some(cidr) = block_of(key) else {
            return;
        };
        if let Some(old) = self.holders.remove(&cidr) {
            self.count(cidr, -1);
            if let Some(held) = self.by_holder.get_mut(&old) {
                held.remove(&cidr);
                if held.is_empty() {
                    self.by_holder.remove(&old);
                }
            }
        }
        if let Some(value) = value {
            let node = serde_json::from_slice::<Block>(value).map(|block| block.node);
            let node = node.unwrap_or_default();
            self.count(cidr, 1);
            self.by_holder.entry(node.clone()).or_default().insert(cidr);
            self.holders.insert(cidr, node);
        }
    }

    fn count(&mut self, cidr: IpNetwork, change: i32) {
        let (first, last) = bounds(cidr);
        for (address, change) in [(first, change), (last.saturating_add(1), -change)] {
            let place = (cidr.is_ipv6(), address);
            let edge = self.edges.entry(place).or_default();
            *edge += change;
            if *edge == 0 {
                self.edges.remove(&place);
            }
        }
    }

    /// The blocks of a node.
    pub fn held_by(&self, node: &str) -> BTreeSet<IpNetwork> {
        self.by_holder.get(node).cloned().unwrap_or_default()
    }

    /// First and last address of each taken range, the highest first.
    pub fn taken(&self, family: Family) -> impl Iterator<Item = (u128, u128)> {
        let is_v6 = family == Family::IPv6;
        let (mut depth, mut end) = (0_i32, 0_u128);
        let edges = self.edges.range((is_v6, 0)..=(is_v6, u128::MAX)).rev();
        edges.filter_map(move |(&(_, address), change)| {
            if depth == 0 {
                end = address.saturating_sub(1);
            }
            depth -= change;
            (depth == 0).then_some((address, end))
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::address::canonical;

    proptest! {
        #[test]
        fn the_merged_ranges_cover_exactly_the_blocks(
            changes in prop::collection::vec((any::<u8>(), 26..31_u8, any::<bool>()), 0..40),
        ) {
            let (mut index, mut blocks) = (BlockIndex::default(), BTreeSet::new());
            for (host, bits, is_put) in changes {
                let cidr = canonical(IpNetwork::new([10, 0, 0, host].into(), bits).unwrap());
                index.apply(format!("{POD_CIDRS}{cidr}").as_bytes(), is_put.then_some(&b"damaged"[..]));
                blocks.remove(&cidr);
                blocks.extend(is_put.then_some(cidr));
            }
            let all = |(first, last): (u128, u128)| first..=last;
            let expected = BTreeSet::from_iter(blocks.into_iter().map(bounds).flat_map(all));
            let found = index.taken(Family::IPv4).flat_map(|range| all(range).rev());
            prop_assert!(found.eq(expected.into_iter().rev()));
            prop_assert_eq!(index.taken(Family::IPv6).count(), 0);
        }
    }
}

//! Places the pod ranges of one peer: at their real addresses, or in the pool.
//!
//! The pool has no room for many ranges as large as Cilium's default of 10.0.0.0/8. So only their blocks with nodes are mapped.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::ops::Deref;

use clustermesh_api::stand_in::{Aliases, POOL_DEFAULT, StandIns};
use clustermesh_keyspace::address::{bounds, overlaps};
use ipnetwork::{IpNetwork, Ipv4Network};

use super::{Need, RANGES_MAX};
use crate::settings::AgreedRanges;

/// One peer gets at most a /8 of mapped addresses, which is a quarter of the default pool.
const MAPPED_ADDRESSES_MAX: u64 = 1 << 24;
/// A block holds 256 nodes with the default mask. Each new one makes both clusters copy each other again, so it is no smaller.
const BLOCK_BITS: u8 = 16;

pub(super) struct Space<'a> {
    /// The peer's real ranges.
    pub(super) ranges: &'a [Ipv4Network],
    /// Its agents translate these only as a whole.
    pub(super) pod_networks: &'a [IpNetwork],
    pub(super) pool: Option<Ipv4Network>,
    /// The peer is in another network, so any host of ours may have an address of its pods.
    pub(super) is_separate: bool,
    pub(super) terms: AgreedRanges,
    /// Our own ranges. They displace an earlier choice.
    pub(super) reserved: Vec<IpNetwork>,
    /// Only new choices avoid these, so that no node's claim can move a peer.
    pub(super) used: &'a dyn Deref<Target = Vec<IpNetwork>>,
    /// A new range there is mapped. The operator's pool may lie within them.
    pub(super) local: Vec<IpNetwork>,
    pub(super) retired: &'a [Ipv4Network],
    pub(super) fixed: StandIns,
}

pub(super) fn is_free(range: Ipv4Network, taken: &[IpNetwork]) -> bool {
    !taken.iter().any(|other| overlaps(*other, range.into()))
}

impl Space<'_> {
    /// Keeps what it can of `before`, and gives each other range its addresses or its first block.
    /// Fails with the range for which there is no room.
    pub(super) fn place(&self, before: &Aliases) -> Result<StandIns, Ipv4Network> {
        let mut chosen = before.ranges.clone();
        chosen.0.retain(|range, mapped| {
            let is_in_pool = self.pool.is_none_or(|pool| pool.is_supernet_of(*mapped));
            let is_block = range != mapped && self.around(*range).is_some();
            let is_real = self.ranges.iter().any(|real| real.overlaps(*mapped));
            (self.ranges.contains(range) || is_block)
                && is_free(*mapped, &self.reserved)
                && (range == mapped || (is_in_pool && !is_real))
        });
        for &range in self.ranges {
            let accepts = self.terms.accepts(range.into());
            let is_placed = chosen.0.keys().any(|part| range.is_supernet_of(*part));
            let is_settled = is_placed && before.accepted.contains(&range);
            if accepts == Some(true) && !is_settled && self.is_usable(range, &chosen) {
                chosen.0.retain(|part, _| !range.is_supernet_of(*part));
                chosen.0.insert(range, range);
            } else if is_placed {
                // It stays where it is.
            } else if let IpNetwork::V4(first) = self.fixed.network(range.into())
                && !self.is_separate
                && (first != range || accepts.is_none())
                && self.is_usable(first, &chosen)
            {
                chosen.0.insert(range, first);
            } else {
                // Servers give out pod CIDRs from the start of a range.
                let first = self.block_around(range.network().into(), &chosen);
                self.map(first.unwrap_or(range), &mut chosen).ok_or(range)?;
            }
        }
        Ok(chosen)
    }

    /// Maps the blocks that `needs` name, until there is no room. `present` has the pod CIDRs of the peer's copied nodes.
    pub(super) fn grow(
        &self,
        chosen: &mut StandIns,
        needs: &BTreeSet<Need>,
        present: &[IpNetwork],
    ) {
        let wanted = Vec::from_iter(needs.iter().filter_map(|need| match need {
            Need::Block(pod_cidr) => Some(*pod_cidr),
            Need::Spare(_) => None,
        }));
        for &pod_cidr in &wanted {
            let Some(block) = self.block_around(pod_cidr, chosen) else {
                continue;
            };
            if self.map(block, chosen).is_some() {
                continue;
            }
            // Kubernetes gives out pod CIDRs in a circle, so replaced nodes leave empty blocks behind.
            let empty = chosen.0.iter().find(|(real, mapped)| {
                real.prefix() == block.prefix()
                    && !self.ranges.contains(real)
                    && is_free(**mapped, present)
                    && !wanted.iter().any(|cidr| cidr.overlaps(**real))
            });
            let Some((&real, &mapped)) = empty else {
                return;
            };
            chosen.0.remove(&real);
            chosen.0.insert(block, mapped);
        }
    }

    /// The ranges of which `chosen` has only blocks.
    pub(super) fn in_blocks(&self, chosen: &StandIns) -> BTreeSet<Ipv4Network> {
        let ranges = self.ranges.iter().copied();
        ranges
            .filter(|range| !chosen.0.contains_key(range))
            .collect()
    }

    /// The range that holds `part`, if that can be mapped in blocks.
    fn around(&self, part: Ipv4Network) -> Option<Ipv4Network> {
        let mut ranges = self.ranges.iter().copied();
        ranges.find(|range| range.is_supernet_of(part) && is_free(*range, self.pod_networks))
    }

    /// The block for a pod CIDR that has none. It is smaller beside a range that was mapped before the peer widened it.
    fn block_around(&self, pod_cidr: Ipv4Network, chosen: &StandIns) -> Option<Ipv4Network> {
        let bits = BLOCK_BITS.max(self.around(pod_cidr)?.prefix());
        (bits.min(pod_cidr.prefix())..=pod_cidr.prefix())
            .filter_map(|bits| {
                let first = Ipv4Network::new_checked(pod_cidr.ip(), bits)?.network();
                Ipv4Network::new_checked(first, bits)
            })
            .find(|block| !chosen.0.keys().any(|other| other.overlaps(*block)))
    }

    fn taken(&self, chosen: &StandIns) -> Vec<IpNetwork> {
        let mut taken = [self.used.deref().as_slice(), &self.reserved].concat();
        taken.extend(chosen.0.values().map(|mapped| IpNetwork::V4(*mapped)));
        taken
    }

    /// Whether pods can have these addresses outside the pool.
    fn is_usable(&self, candidate: Ipv4Network, chosen: &StandIns) -> bool {
        // Tunnel addresses lie in 240.0.0.0/4.
        candidate.broadcast().octets()[0] < 240
            && !self.pool.unwrap_or(POOL_DEFAULT).overlaps(candidate)
            && is_free(candidate, &self.local)
            && is_free(candidate, &self.taken(chosen))
    }

    /// Gives `range` addresses of the pool: some that were never used, else those that were retired longest ago.
    fn map(&self, range: Ipv4Network, chosen: &mut StandIns) -> Option<()> {
        let ranges = chosen.changed().0.into_keys().chain([range]);
        let addresses: u64 = ranges.map(|part| 1_u64 << (32 - part.prefix())).sum();
        if addresses > MAPPED_ADDRESSES_MAX || chosen.0.len() >= RANGES_MAX {
            return None;
        }
        let mut taken = self.taken(chosen);
        // Copies are rewritten again when the peer is listed, so no mapped address may also be a real one.
        taken.extend(self.ranges.iter().map(|real| IpNetwork::V4(*real)));
        let reusing = |oldest: usize| {
            let recent = self.retired.iter().skip(oldest);
            let all = recent
                .map(|range| IpNetwork::V4(*range))
                .chain(taken.iter().copied());
            first_free(self.pool.unwrap_or(POOL_DEFAULT), range.prefix(), all)
        };
        let counts = Vec::from_iter(0..self.retired.len());
        let mapped = reusing(counts.partition_point(|oldest| reusing(*oldest).is_none()))?;
        chosen.0.insert(range, mapped);
        Some(())
    }
}

fn first_free(
    pool: Ipv4Network,
    bits: u8,
    taken: impl Iterator<Item = IpNetwork>,
) -> Option<Ipv4Network> {
    let size = 1_u128 << (32 - bits);
    let (start, end) = bounds(pool.into());
    let taken: BTreeSet<_> = taken.filter(IpNetwork::is_ipv4).map(bounds).collect();
    let mut next = start.next_multiple_of(size);
    for (first, last) in taken {
        if first < next + size && last >= next {
            next = (last + 1).next_multiple_of(size);
        }
    }
    let address = u32::try_from(next)
        .ok()
        .filter(|_| next + size - 1 <= end)?;
    Ipv4Network::new_checked(Ipv4Addr::from_bits(address), bits)
}

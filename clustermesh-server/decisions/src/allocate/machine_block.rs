//! The blocks of machines. A machine runs no pods, so 64 machines share the space of one node's block.
//!
//! They fill a range from its end, because Kubernetes gives its nodes blocks from the first on.

use clustermesh_api::ledger::Owner;
use ipnetwork::IpNetwork;

use super::{keys, reserved};
use crate::address::{Family, bounds, canonical, covers, family_bits, from_number, overlaps};
use crate::block_index::block_of;
use crate::draft::Draft;
use crate::reader::Reader;
use crate::settings::ClusterSettings;

/// A smaller share would let one node displace thousands of machines from an IPv6 block, in one transaction.
const SHARE_BITS: u8 = 6;
/// Room for the network, router and health addresses.
const HOST_BITS_MIN: u8 = 2;

/// Prefix length of a new machine's block, bits.
pub(super) fn mask(settings: &ClusterSettings, family: Family) -> u8 {
    let share = settings.node_mask(family).saturating_add(SHARE_BITS);
    share.min(family_bits(family) - HOST_BITS_MIN)
}

/// The node-sized block in which a block begins.
pub(super) fn enclosing(settings: &ClusterSettings, cidr: IpNetwork) -> IpNetwork {
    let mask = settings.node_mask(Family::of(cidr.ip()));
    IpNetwork::new(cidr.ip(), mask).map_or(cidr, canonical)
}

/// The machine-sized blocks within a node's block.
pub(super) fn parts(
    settings: &ClusterSettings,
    cidr: IpNetwork,
) -> impl Iterator<Item = IpNetwork> {
    let family = Family::of(cidr.ip());
    let (mask, (first, last)) = (mask(settings, family), bounds(cidr));
    let size = 1_u128.checked_shl(u32::from(family_bits(family) - mask));
    std::iter::successors(Some(first), move |at| at.checked_add(size?))
        .take_while(move |at| *at <= last)
        .map_while(move |at| IpNetwork::new(from_number(family, at)?, mask).ok())
}

/// Chooses a free block: one that the machine has `held`, else the highest. Blocks that the same transaction frees count as taken.
pub(super) fn choose(
    draft: &mut Draft<'_>,
    settings: &ClusterSettings,
    node: &str,
    held: &[IpNetwork],
    family: Family,
) -> Option<IpNetwork> {
    let (index, mask) = (draft.blocks(), mask(settings, family));
    let mut planned = Vec::new();
    draft.uncommitted(keys::POD_CIDRS.as_bytes(), &mut |key, _| {
        planned.extend(block_of(key));
    });
    let is_planned = |cidr: IpNetwork| planned.iter().any(|other| overlaps(*other, cidr));
    let is_usable = |cidr: IpNetwork| {
        let (first, last) = bounds(cidr);
        // Releases up to 0.2.0 gave a machine a whole node's block.
        [mask, settings.node_mask(family)].contains(&cidr.prefix())
            && cidr == canonical(cidr)
            && settings.pod_cidrs(family).any(|range| covers(range, cidr))
            && !is_planned(cidr)
            && index
                .taken(family)
                .all(|(from, to)| from > last || to < first)
    };
    let mut held = held.iter().map(|cidr| canonical(*cidr));
    if let Some(cidr) = held.find(|cidr| is_usable(*cidr)) {
        return Some(cidr);
    }
    draft.note_allocation();
    reserved::choose::<IpNetwork>(&*draft, Owner::Node(node), is_usable, |is_reserved| {
        let is_free = |cidr: IpNetwork| {
            !is_planned(cidr) && !is_reserved(cidr) && !is_reserved(enclosing(settings, cidr))
        };
        let mut ranges = settings.pod_cidrs(family);
        ranges.find_map(|range| last_free(range, mask, index.taken(family), is_free))
    })
}

/// The highest block of a range that `is_free` and outside all `taken` ranges. Those come highest first.
fn last_free(
    range: IpNetwork,
    mask: u8,
    taken: impl Iterator<Item = (u128, u128)>,
    is_free: impl Fn(IpNetwork) -> bool,
) -> Option<IpNetwork> {
    let (family, (first, last)) = (Family::of(range.ip()), bounds(range));
    let size = 1_u128.checked_shl(u32::from(family_bits(family) - mask))?;
    let mut taken = taken.peekable();
    let mut start = last.checked_sub(size - 1)?;
    while start >= first {
        let end = start + (size - 1);
        while taken.next_if(|(from, _)| *from > end).is_some() {}
        let cidr = IpNetwork::new(from_number(family, start)?, mask).ok()?;
        let above = match taken.peek() {
            // Blocks are aligned to their size.
            Some(&(from, to)) if to >= start => from - from % size,
            _ if is_free(cidr) => return Some(cidr),
            _ => start,
        };
        start = above.checked_sub(size)?;
    }
    None
}

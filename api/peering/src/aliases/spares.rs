//! Gives spare tunnel addresses to the nodes of a peer whose derived ones are taken.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};

use clustermesh_api::stand_in::{Aliases, SPARE_TUNNEL_ADDRESSES, SPARES_PER_PEER_MAX, Spares};
use clustermesh_keyspace::address::overlaps;
use ipnetwork::IpNetwork;

use super::Need;
use super::space::is_free;

/// Those of all peers. They take up to a third of the largest record.
const SPARES_MAX: usize = 16_384;

/// Meets `needs` until there is no room. `present` has the addresses of the peer's copied nodes, and `used` those of all other nodes.
pub(super) fn grow(
    spares: &mut Spares,
    needs: &BTreeSet<Need>,
    present: &[IpNetwork],
    others: &BTreeMap<String, Aliases>,
    used: &[IpNetwork],
    next: &mut u32,
) {
    let wanted = BTreeSet::from_iter(needs.iter().filter_map(|need| match need {
        Need::Spare(real) => Some(*real),
        Need::Block(_) => None,
    }));
    if wanted.is_empty() {
        return;
    }
    // VMs draw their addresses at random, and a peer can claim any.
    let used = used.iter().copied();
    let used = Vec::from_iter(used.filter(|range| overlaps(*range, SPARE_TUNNEL_ADDRESSES.into())));
    let present = BTreeSet::from_iter(present.iter().map(IpNetwork::ip));
    spares.retain(|real, spare| {
        present.contains(&IpAddr::V4(*spare))
            || (wanted.contains(real) && is_free((*spare).into(), &used))
    });
    let of_others = others.values().flat_map(|other| other.spares.values());
    let given = BTreeSet::from_iter(of_others.chain(spares.values()).copied());
    let room = SPARES_PER_PEER_MAX
        .saturating_sub(spares.len())
        .min(SPARES_MAX.saturating_sub(given.len()));
    let (first, size) = (
        SPARE_TUNNEL_ADDRESSES.network().to_bits(),
        SPARE_TUNNEL_ADDRESSES.size(),
    );
    let start = *next % size;
    let free = (start..start + size)
        .map(|place| Ipv4Addr::from_bits(first + place % size))
        .filter(|spare| !given.contains(spare) && !present.contains(&IpAddr::V4(*spare)))
        .filter(|spare| is_free((*spare).into(), &used));
    let waiting = Vec::from_iter(wanted.into_iter().filter(|real| !spares.contains_key(real)));
    for (real, spare) in waiting.into_iter().take(room).zip(free) {
        spares.insert(real, spare);
        *next = spare.to_bits() - first + 1;
    }
}

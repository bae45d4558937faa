//! Nodes take pod CIDRs from machines. Kubernetes hands out blocks of the same range, and knows nothing of machines.
//!
//! A machine runs no pods, so another block serves it as well. It stays a member, and gets one with its next session.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use clustermesh_api::records::{Node, Session, SessionState};
use ipnetwork::IpNetwork;

use super::machine_block::enclosing;
use crate::address::{Family, covers, overlaps};
use crate::draft::Draft;
use crate::holders::clear_endpoints;
use crate::keys;
use crate::members::{guard_machine, member};
use crate::reader::Reader;
use crate::settings::ClusterSettings;

/// The order in which machines lose their blocks in a full range. Times are in ms since 1970.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Rank {
    AwaySince(i64),
    /// The newest member has had its address for the shortest time.
    Connected {
        joined: Reverse<i64>,
    },
}

/// `None` for a node.
fn rank(reader: &dyn Reader, holder: &str) -> Option<Rank> {
    let joined = Reverse(member(reader, holder)?.joined_unix_ms);
    let session = reader.get(&keys::session(holder));
    let session = session.and_then(|kv| Session::decode(&kv.value).ok());
    let lost = session.filter(|session| session.state == SessionState::Stale);
    Some(lost.map_or(Rank::Connected { joined }, |lost| {
        Rank::AwaySince(lost.since_unix_ms)
    }))
}

/// Chooses a block for a node when none is free: the one with the fewest connected machines. `given` are all blocks with their holders.
pub(super) fn choose(
    reader: &dyn Reader,
    settings: &ClusterSettings,
    family: Family,
    given: &[(IpNetwork, String)],
) -> Option<IpNetwork> {
    let mut candidates: Vec<(Rank, IpNetwork)> = given
        .iter()
        .filter(|(cidr, _)| Family::of(cidr.ip()) == family)
        .filter_map(|(cidr, holder)| Some((rank(reader, holder)?, enclosing(settings, *cidr))))
        .collect();
    let mut connected = BTreeMap::<IpNetwork, usize>::new();
    for (rank, block) in &candidates {
        *connected.entry(*block).or_default() +=
            usize::from(matches!(rank, Rank::Connected { .. }));
    }
    candidates.sort_unstable_by_key(|&(rank, block)| (connected.get(&block).copied(), rank, block));
    candidates
        .into_iter()
        .map(|(_, block)| block)
        .find(|block| {
            let mut rivals = given.iter().filter(|(cidr, _)| overlaps(*cidr, *block));
            settings
                .pod_cidrs(family)
                .any(|range| covers(range, *block))
                && rivals.all(|(_, holder)| member(reader, holder).is_some())
        })
}

/// Takes all blocks that overlap `wanted` from the machines that hold them.
pub(super) fn vacate(
    draft: &mut Draft<'_>,
    settings: &ClusterSettings,
    wanted: IpNetwork,
    given: &[(IpNetwork, String)],
) {
    for (cidr, holder) in given {
        if !overlaps(*cidr, wanted) || member(draft, holder).is_none() {
            continue;
        }
        guard_machine(draft, holder);
        draft.guard(super::keys::pod_cidr(*cidr));
        draft.delete(super::keys::pod_cidr(*cidr));
        clear_endpoints(draft, holder, usize::MAX);
        // The rest of the record stays, so that nodes keep their WireGuard sessions with the machine.
        let key = keys::node(&settings.name, holder);
        draft.guard(key.clone());
        if let Some(mut record) = draft.get(&key).and_then(|kv| Node::decode(&kv.value).ok()) {
            record
                .ip_addresses
                .retain(|address| !cidr.contains(address.ip));
            match Family::of(cidr.ip()) {
                Family::IPv4 => (record.ipv4_alloc_cidr, record.ipv4_health_ip) = (None, None),
                Family::IPv6 => (record.ipv6_alloc_cidr, record.ipv6_health_ip) = (None, None),
            }
            draft.put(key, record.encode());
        }
    }
}

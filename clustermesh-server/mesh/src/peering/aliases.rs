//! Chooses the id and the pod ranges under which this cluster knows a peer with `allow_overlap`.
//!
//! The choices are stored in this cluster's own configuration record. So they survive a change of leader, and the peer reads them there.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use clustermesh_api::keys::{Kind, STORED_SERVICES_PREFIX};
use clustermesh_api::manifest::StoredService;
use clustermesh_api::records::{AddressType, Addressing, ClusterConfig, Node, Relayed};
use clustermesh_api::stand_in::{Aliases, POOL_DEFAULT, StandIns};
use clustermesh_api::v1::PeerStatus;
use clustermesh_conditions::Condition;
use clustermesh_conditions::catalogue::settings::POD_CIDR_TAKEN;
use ipnetwork::{IpNetwork, Ipv4Network};

use super::config::{ConfigRefused, Peer};
use super::pools;
use super::relay::{self, config_key, config_of, local_networks};
use crate::address::{bounds, canonical, covers, overlaps};
use crate::settings::{AgreedRanges, ClusterSettings, MAX_CIDRS_PER_CLUSTER};
use crate::{Draft, Reader};

/// One peer gets at most a /8 of mapped addresses, which is a quarter of the default pool.
const MAPPED_ADDRESSES_MAX: u64 = 1 << 24;

/// This cluster's facts for its configuration record, with the stored choices for the peers that it still has.
#[must_use]
pub fn published(reader: &dyn Reader, settings: &ClusterSettings) -> Option<Addressing> {
    // Any peer may give our nodes tunnel addresses. It then tells them from pods by our ranges.
    if settings.overlapping_peers.is_empty() && settings.peer_ranges.is_empty() {
        return None;
    }
    let stored = config_of(reader, &settings.name).and_then(|own| own.extension?.addressing);
    let mut aliases = stored.unwrap_or_default().aliases;
    aliases.retain(|peer, _| settings.overlapping_peers.contains(peer));
    let entry = |peer: &String| Some((peer.clone(), relay::entry(reader, settings, peer)?));
    Some(Addressing {
        pod_cidrs: settings.pod_cidrs.clone(),
        pod_networks: settings.pod_networks.clone(),
        aliases,
        relays: Some(settings.relayed_peers.iter().filter_map(entry).collect()),
    })
}

/// The stored choice for a peer.
#[must_use]
pub fn stored(reader: &dyn Reader, settings: &ClusterSettings, peer: &str) -> Option<Aliases> {
    published(reader, settings)?.aliases.remove(peer)
}

/// Stores a choice for the peer whose configuration is `theirs`. An earlier one stays as far as it can.
/// `ids` are those that peers have here. Returns `None` unless both clusters allow it and can map.
///
/// # Errors
/// The pool has no room.
pub fn choose(
    draft: &mut Draft<'_>,
    settings: &ClusterSettings,
    peer: &str,
    theirs: &ClusterConfig,
    ids: &BTreeMap<u32, String>,
) -> Result<Option<Aliases>, ConfigRefused> {
    let is_allowed =
        settings.overlapping_peers.contains(peer) && theirs.allows_overlap(&settings.name);
    let (true, Some(facts), Some(mut own), Some(mut ours)) = (
        is_allowed,
        theirs.addressing(),
        config_of(draft, &settings.name),
        published(draft, settings),
    ) else {
        return Ok(None);
    };
    let before = ours.aliases.remove(peer);
    let mut taken_ids = BTreeSet::from([settings.id]);
    taken_ids.extend(
        ids.iter()
            .filter(|(_, holder)| *holder != peer)
            .map(|(id, _)| *id),
    );
    taken_ids.extend(ours.aliases.values().map(|other| other.id));
    let kept = before
        .iter()
        .filter(|of| of.real_id == theirs.id)
        .map(|of| of.id);
    // From the top, because operators number their clusters from 1.
    let mut candidates = kept
        .chain([theirs.id])
        .chain((1..=settings.split.max_cluster_id()).rev());
    let id = candidates
        .find(|id| !taken_ids.contains(id))
        .unwrap_or(theirs.id);

    let relayed = relay::entry(draft, settings, peer);
    // A connection from before 0.2.0 has the fixed range without a stored choice, and keeps it. New ones avoid it, because VPNs and
    // carriers use 100.64.0.0/10.
    let copy = config_of(draft, peer);
    let is_inherited = before.is_none() && copy.is_some_and(|copy| copy.has_stand_ins());
    let both = settings.pod_cidrs.iter().chain(&facts.pod_cidrs).copied();
    let fixed = StandIns::fixed(both, settings.id, theirs.id).ok();
    let fixed = fixed.filter(|_| {
        is_inherited && id == theirs.id && settings.mapped_pool.is_none() && relayed.is_none()
    });
    let reserved = [
        &settings.pod_cidrs[..],
        &settings.service_cidrs,
        &settings.pod_networks,
    ]
    .concat();
    let claimed = [&facts.pod_cidrs[..], &facts.pod_networks].concat();
    let real = agreed(settings, peer, &claimed);
    let terms = settings.peer_ranges.get(peer).cloned().unwrap_or_default();
    let mut accepted: BTreeSet<_> = real.iter().copied().collect();
    accepted.retain(|range| terms.accepts((*range).into()) == Some(true));
    let mut before = before.unwrap_or_default();
    let mut local = local_networks(draft, settings);
    let needs_check = before.unchecked || !accepted.is_subset(&before.accepted);
    let unchecked = needs_check && local.is_empty();
    if needs_check {
        local.extend(vips(draft));
    }
    withdraw(&mut before, &terms, &local);
    let mut used = used(draft, settings, peer, &ours.aliases);
    // An upgrade changes no address.
    if !is_inherited {
        used.extend(pools::networks(draft));
    }
    let space = Space {
        pool: settings.mapped_pool,
        is_separate: relayed == Some(Relayed::Separate),
        terms,
        used,
        local,
        reserved,
        before,
        fixed: fixed.unwrap_or_default(),
    };
    let ranges = space
        .place(&real)
        .map_err(|range| ConfigRefused::PoolFull {
            peer: peer.to_owned(),
            range,
        })?;
    let chosen = Aliases {
        real_id: theirs.id,
        id,
        ranges,
        unchecked,
        accepted,
    };
    ours.aliases.insert(peer.to_owned(), chosen.clone());
    own.set_addressing(Some(ours));
    draft.guard(config_key(&settings.name));
    draft.put(config_key(&settings.name), own.encode());
    Ok(Some(chosen))
}

/// On Kubernetes, the settings lack the Service CIDR.
fn vips(reader: &dyn Reader) -> Vec<IpNetwork> {
    let services = reader.list(STORED_SERVICES_PREFIX.as_bytes()).into_iter();
    services
        .filter_map(|kv| StoredService::decode(&kv.value).ok())
        .flat_map(|service| service.status.cluster_ips)
        .map(IpNetwork::from)
        .collect()
}

/// Forgets the earlier choice for ranges that may no longer have their real addresses.
fn withdraw(before: &mut Aliases, terms: &AgreedRanges, local: &[IpNetwork]) {
    before.ranges.0.retain(|range, mapped| {
        let was_accepted = before.accepted.contains(range);
        let collides = was_accepted && before.unchecked && !is_free(*range, local);
        let is_allowed = terms.accepts((*range).into()).unwrap_or(!was_accepted);
        range != mapped || (is_allowed && !collides)
    });
}

/// Writes the peer's mapped ranges into its status.
pub fn report(peer: &Peer, status: &mut PeerStatus) {
    let ranges = || peer.rewriting.iter().flat_map(|how| &how.pods.0);
    status.mapped_pod_cidrs = ranges()
        .map(|(real, mapped)| (real.to_string(), mapped.to_string()))
        .collect();
    status.taken_pod_cidrs = ranges()
        .filter(|(real, _)| peer.ranges.accepts((**real).into()) == Some(true))
        .map(|(real, _)| real.to_string())
        .collect();
}

/// Names the ranges that are mapped although the operator has accepted them.
#[must_use]
pub fn condition(peer: &PeerStatus) -> Option<Condition> {
    (!peer.taken_pod_cidrs.is_empty()).then(|| {
        let ranges = peer.taken_pod_cidrs.join(", ");
        let cause = format!(
            "its pods in {ranges} have mapped addresses, because the real ones were in use here"
        );
        POD_CIDR_TAKEN.raise(format!("peer {}", peer.cluster), cause)
    })
}

/// The parts of the peer's IPv4 ranges that our operator has agreed to. Its word alone reserves nothing beyond them.
fn agreed(settings: &ClusterSettings, peer: &str, claimed: &[IpNetwork]) -> Vec<Ipv4Network> {
    let limits = settings
        .peer_ranges
        .get(peer)
        .map_or(&[][..], |of| &of.pod_cidrs);
    let mut ranges: Vec<Ipv4Network> = Vec::new();
    for &claim in claimed.iter().take(MAX_CIDRS_PER_CLUSTER) {
        let is_whole = limits.is_empty() || limits.iter().any(|limit| covers(*limit, claim));
        let parts = limits.iter().copied().filter(|limit| covers(claim, *limit));
        for part in is_whole.then_some(claim).into_iter().chain(parts) {
            if let IpNetwork::V4(part) = canonical(part)
                && !ranges.iter().any(|other| other.overlaps(part))
            {
                ranges.push(part);
            }
        }
    }
    ranges
}

/// The addresses of our nodes and of other peers.
fn used(
    reader: &dyn Reader,
    settings: &ClusterSettings,
    peer: &str,
    others: &BTreeMap<String, Aliases>,
) -> Vec<IpNetwork> {
    let mut used = settings.machine_networks.clone();
    used.extend(
        others
            .values()
            .flat_map(|of| of.ranges.0.values())
            .map(|range| IpNetwork::V4(*range)),
    );
    let mut prefixes = vec![Kind::Nodes.state_prefix(&settings.name)];
    for (other, agreed) in settings
        .peer_ranges
        .iter()
        .filter(|(other, _)| *other != peer)
    {
        prefixes.push(Kind::Nodes.cache_prefix(other));
        if !others.contains_key(other) {
            // A range that will be mapped must not displace an accepted one, whichever peer answers first.
            let is_mapped_by_default = settings.overlapping_peers.contains(other)
                && relay::entry(reader, settings, other) == Some(Relayed::Separate);
            let may_stay =
                |range: &&IpNetwork| agreed.accepts(**range).unwrap_or(!is_mapped_by_default);
            used.extend(agreed.pod_cidrs.iter().filter(may_stay));
        }
    }
    for kv in prefixes
        .iter()
        .flat_map(|prefix| reader.list(prefix.as_bytes()))
    {
        let node = Node::decode(&kv.value).unwrap_or_default();
        used.extend(
            node.addresses_of(&AddressType::InternalIP)
                .map(IpNetwork::from),
        );
        used.extend(
            node.pod_cidrs()
                .chain(node.pod_networks())
                .map(|cidr| cidr.0),
        );
    }
    used
}

struct Space {
    pool: Option<Ipv4Network>,
    /// The peer is in another network, so any host of ours may have an address of its pods.
    is_separate: bool,
    terms: AgreedRanges,
    /// Our own ranges. They displace an earlier choice.
    reserved: Vec<IpNetwork>,
    /// Only new choices avoid these, so that no node's claim can move a peer.
    used: Vec<IpNetwork>,
    /// A new range there is mapped. The operator's pool may lie within them.
    local: Vec<IpNetwork>,
    before: Aliases,
    fixed: StandIns,
}

fn is_free(range: Ipv4Network, taken: &[IpNetwork]) -> bool {
    !taken.iter().any(|other| overlaps(*other, range.into()))
}

impl Space {
    /// Fails with the range for which there is no room.
    fn place(mut self, ranges: &[Ipv4Network]) -> Result<StandIns, Ipv4Network> {
        // Copies are rewritten again when the peer is listed, so no mapped address may also be a real one.
        let real: Vec<IpNetwork> = ranges.iter().map(|range| (*range).into()).collect();
        let mut chosen = self.before.ranges.0;
        chosen.retain(|range, mapped| {
            let is_in_pool = self.pool.is_none_or(|pool| pool.is_supernet_of(*mapped));
            ranges.contains(range)
                && is_free(*mapped, &self.reserved)
                && (range == mapped || (is_in_pool && is_free(*mapped, &real)))
        });
        self.used.extend(self.reserved);
        let mut addresses = 0;
        for &range in ranges {
            let mut taken = self.used.clone();
            taken.extend(chosen.values().map(|mapped| IpNetwork::V4(*mapped)));
            let pool = self.pool.unwrap_or(POOL_DEFAULT);
            // Tunnel addresses lie in 240.0.0.0/4.
            let is_usable = |candidate: Ipv4Network| {
                is_free(candidate, &taken)
                    && is_free(candidate, &self.local)
                    && !pool.overlaps(candidate)
                    && candidate.broadcast().octets()[0] < 240
            };
            let accepts = self.terms.accepts(range.into());
            let is_settled = chosen.contains_key(&range) && self.before.accepted.contains(&range);
            let mapped = match (chosen.get(&range), self.fixed.network(range.into())) {
                _ if accepts == Some(true) && !is_settled && is_usable(range) => range,
                (Some(kept), _) => *kept,
                (None, IpNetwork::V4(first))
                    if !self.is_separate
                        && (first != range || accepts.is_none())
                        && is_usable(first) =>
                {
                    first
                }
                (None, _) => {
                    taken.extend(&real);
                    first_free(pool, range.prefix(), &taken).ok_or(range)?
                }
            };
            addresses += u64::from(mapped != range) << (32 - range.prefix());
            if addresses > MAPPED_ADDRESSES_MAX {
                return Err(range);
            }
            chosen.insert(range, mapped);
        }
        Ok(StandIns(chosen))
    }
}

fn first_free(pool: Ipv4Network, bits: u8, taken: &[IpNetwork]) -> Option<Ipv4Network> {
    let size = 1_u128 << (32 - bits);
    let (start, end) = bounds(pool.into());
    let taken: BTreeSet<_> = taken
        .iter()
        .filter(|of| of.is_ipv4())
        .map(|of| bounds(*of))
        .collect();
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

#[cfg(test)]
mod tests;

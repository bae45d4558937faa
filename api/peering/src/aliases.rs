//! Chooses the id, the pod ranges and the spare tunnel addresses under which this cluster knows a peer with `allow_overlap`.
//!
//! The choices are stored in this cluster's own configuration record. So they survive a change of leader, and the peer reads them there.
//! They grow on demand: the copy refuses a node that lacks addresses, and its [`Need`] goes into the next choice.

mod space;
mod spares;

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use clustermesh_api::keys::{Kind, STORED_SERVICES_PREFIX};
use clustermesh_api::manifest::StoredService;
use clustermesh_api::records::{AddressType, Addressing, ClusterConfig, Node, Relayed};
use clustermesh_api::stand_in::{Aliases, Retired, StandIns};
use clustermesh_conditions::Condition;
use clustermesh_conditions::catalogue::settings::POD_CIDR_TAKEN;
use clustermesh_keyspace::address::{canonical, covers};
use clustermesh_keyspace::{Draft, Reader};
use clustermesh_rpc::v1::PeerStatus;
use ipnetwork::{IpNetwork, Ipv4Network};

use super::config::{ConfigRefused, Peer};
use super::pools;
use super::relay::{self, config_key, config_of, local_networks};
use crate::settings::{AgreedRanges, ClusterSettings, MAX_CIDRS_PER_CLUSTER};
use space::{Space, is_free};

/// The mapped ranges of one peer: the 256 blocks of a /8, and all other ranges that it can have.
pub(super) const RANGES_MAX: usize = 256 + MAX_CIDRS_PER_CLUSTER;
/// As many as the default pool has blocks. Older ones count as never used.
const RETIRED_RANGES_MAX: usize = 1_024;

/// The addresses that a node of a peer lacks here.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Need {
    /// A mapped block around this pod CIDR.
    Block(Ipv4Network),
    /// A spare tunnel address for this real one.
    Spare(Ipv4Addr),
}

fn addressing_of(reader: &dyn Reader, cluster: &str) -> Option<Addressing> {
    Some(*config_of(reader, cluster)?.extension?.addressing?)
}

/// This cluster's facts for its configuration record, with the stored choices for the peers that it still has.
#[must_use]
pub fn published(reader: &dyn Reader, settings: &ClusterSettings) -> Option<Addressing> {
    let Addressing {
        mut aliases,
        mut retired,
        relays,
        ..
    } = addressing_of(reader, &settings.name).unwrap_or_default();
    aliases.retain(|peer, chosen| {
        // Replicas get new settings one by one, so a choice also stays while a copy depends on it.
        let stays = settings.overlapping_peers.contains(peer)
            || config_of(reader, peer).is_some_and(|copy| copy.has_stand_ins());
        if !stays {
            note_change(&mut retired, chosen, &Aliases::default());
        }
        stays
    });
    // Any peer may give our nodes tunnel addresses. It then tells them from pods by our ranges.
    let has_peers = !settings.overlapping_peers.is_empty() || !settings.peer_ranges.is_empty();
    if !has_peers && aliases.is_empty() && retired == Retired::default() {
        return None;
    }
    let entry = |peer: &String| {
        let stored = relays.get(peer).copied();
        let entry = stored.unwrap_or_else(|| relay::by_copy(reader, settings, peer));
        (peer.clone(), entry)
    };
    Some(Addressing {
        pod_cidrs: settings.pod_cidrs.clone(),
        pod_networks: settings.pod_networks.clone(),
        aliases,
        relays: settings.relayed_peers.iter().map(entry).collect(),
        retired,
    })
}

/// The stored choice for a peer.
#[must_use]
pub fn stored(reader: &dyn Reader, settings: &ClusterSettings, peer: &str) -> Option<Aliases> {
    let peer = settings.overlapping_peers.get(peer)?;
    addressing_of(reader, &settings.name)?.aliases.remove(peer)
}

/// Gives up the choice for a former peer of `cluster`. A later peer of that name gets a new one.
pub fn retire(draft: &mut Draft<'_>, cluster: &str, peer: &str) {
    draft.guard(config_key(cluster));
    if let Some(mut ours) = addressing_of(draft, cluster)
        && let Some(chosen) = ours.aliases.remove(peer)
        && let Some(mut own) = config_of(draft, cluster)
    {
        note_change(&mut ours.retired, &chosen, &Aliases::default());
        own.set_addressing(Some(ours));
        draft.put(config_key(cluster), own.encode());
    }
}

/// Retires the parts of `before` that `after` lacks. The parts of `after` are no longer retired.
fn note_change(retired: &mut Retired, before: &Aliases, after: &Aliases) {
    retired.ids.retain(|id| ![before.id, after.id].contains(id));
    if before.id != after.id && before.id != 0 {
        retired.ids.push(before.id);
    }
    retired
        .ranges
        .extend(before.ranges.changed().0.into_values());
    let in_use = || after.ranges.0.values();
    retired
        .ranges
        .retain(|range| !in_use().any(|mapped| mapped.overlaps(*range)));
    let excess = retired.ranges.len().saturating_sub(RETIRED_RANGES_MAX);
    retired.ranges.drain(..excess);
}

/// Stores a choice for the peer whose configuration is `theirs`. An earlier one stays as far as it can, and `needs` are met as far as
/// there is room. `ids` are those that peers have here. Returns `None` unless both clusters allow it and can map.
///
/// # Errors
/// No id is free, or the pool has no room for a new range.
pub fn choose(
    draft: &mut Draft<'_>,
    settings: &ClusterSettings,
    peer: &str,
    theirs: &ClusterConfig,
    ids: &BTreeMap<u32, String>,
    needs: &BTreeSet<Need>,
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
    let chooser = Chooser {
        reader: &*draft,
        settings,
        peer,
        real_id: theirs.id,
        facts,
        ours: &ours,
        before: before.as_ref(),
    };
    let mut next_spare = ours.retired.next_spare;
    let chosen = chooser.aliases(chooser.id(ids)?, needs, &mut next_spare)?;
    ours.retired.next_spare = next_spare;
    note_change(&mut ours.retired, &before.unwrap_or_default(), &chosen);
    ours.aliases.insert(peer.to_owned(), chosen.clone());
    own.set_addressing(Some(ours));
    draft.guard(config_key(&settings.name));
    draft.put(config_key(&settings.name), own.encode());
    Ok(Some(chosen))
}

struct Chooser<'a> {
    reader: &'a dyn Reader,
    settings: &'a ClusterSettings,
    peer: &'a str,
    real_id: u32,
    /// Those of the peer.
    facts: &'a Addressing,
    /// Without the choice for this peer.
    ours: &'a Addressing,
    before: Option<&'a Aliases>,
}

impl Chooser<'_> {
    fn relayed(&self, peer: &str) -> Option<Relayed> {
        self.ours.relays.get(peer).copied()
    }

    fn id(&self, ids: &BTreeMap<u32, String>) -> Result<u32, ConfigRefused> {
        let mut taken = BTreeSet::from([self.settings.id]);
        let others = ids.iter().filter(|(_, holder)| *holder != self.peer);
        taken.extend(others.map(|(id, _)| *id));
        taken.extend(self.ours.aliases.values().map(|other| other.id));
        let retired = &self.ours.retired.ids;
        let kept = self.before.filter(|kept| kept.real_id == self.real_id);
        // Another id would cost a peer in our network its native routing.
        let is_routed = self.relayed(self.peer) != Some(Relayed::Separate);
        let real = Some(self.real_id).filter(|id| is_routed || !retired.contains(id));
        let clusters = self.settings.split.max_cluster_id();
        // From the top, because operators number their clusters from 1.
        let unused = (1..=clusters).rev().filter(|id| !retired.contains(id));
        (kept.map(|kept| kept.id).into_iter())
            .chain(real)
            .chain(unused)
            .chain(retired.iter().copied())
            .find(|id| (1..=clusters).contains(id) && !taken.contains(id))
            .ok_or_else(|| ConfigRefused::MeshFull {
                peer: self.peer.to_owned(),
                clusters,
            })
    }

    fn aliases(
        &self,
        id: u32,
        needs: &BTreeSet<Need>,
        next_spare: &mut u32,
    ) -> Result<Aliases, ConfigRefused> {
        let Self {
            reader,
            settings,
            peer,
            facts,
            ..
        } = *self;
        let relayed = self.relayed(peer);
        // A connection from before 0.2.0 has the fixed range without a stored choice, and keeps it. New ones avoid it, because VPNs and
        // carriers use 100.64.0.0/10.
        let is_inherited = self.before.is_none()
            && config_of(reader, peer).is_some_and(|copy| copy.has_stand_ins());
        let both = settings.pod_cidrs.iter().chain(&facts.pod_cidrs).copied();
        let fixed = StandIns::fixed(both, settings.id, self.real_id).ok();
        let fixed = fixed.filter(|_| {
            is_inherited
                && id == self.real_id
                && settings.mapped_pool.is_none()
                && relayed.is_none()
        });
        let claimed = [&facts.pod_cidrs[..], &facts.pod_networks].concat();
        let real = agreed(settings, peer, &claimed);
        let terms = settings.peer_ranges.get(peer).cloned().unwrap_or_default();
        let mut accepted: BTreeSet<_> = real.iter().copied().collect();
        accepted.retain(|range| terms.accepts((*range).into()) == Some(true));
        let mut before = self.before.cloned().unwrap_or_default();
        let mut local = local_networks(reader, settings);
        let needs_check = before.unchecked || !accepted.is_subset(&before.accepted);
        let unchecked = needs_check && local.is_empty();
        if needs_check {
            local.extend(vips(reader));
        }
        withdraw(&mut before, &terms, &local);
        // This reads all nodes of the mesh, and a new leader repeats the choice for every peer.
        let used = LazyCell::new(|| {
            let mut used = self.used();
            // An upgrade changes no address.
            if !is_inherited {
                used.extend(pools::networks(reader));
            }
            used
        });
        let space = Space {
            ranges: &real,
            pod_networks: &facts.pod_networks,
            pool: settings.mapped_pool,
            is_separate: relayed == Some(Relayed::Separate),
            terms,
            reserved: [
                &settings.pod_cidrs[..],
                &settings.service_cidrs,
                &settings.pod_networks,
            ]
            .concat(),
            used: &used,
            local,
            retired: &self.ours.retired.ranges,
            fixed: fixed.unwrap_or_default(),
        };
        let mut ranges = space
            .place(&before)
            .map_err(|range| ConfigRefused::PoolFull {
                peer: peer.to_owned(),
                range,
            })?;
        let mut spares = before.spares;
        if !needs.is_empty() {
            let present = addresses_below(reader, &Kind::Nodes.cache_prefix(peer));
            space.grow(&mut ranges, needs, &present);
            let others = &self.ours.aliases;
            spares::grow(&mut spares, needs, &present, others, &used, next_spare);
        }
        Ok(Aliases {
            real_id: self.real_id,
            id,
            in_blocks: space.in_blocks(&ranges),
            ranges,
            spares,
            unchecked,
            accepted,
        })
    }

    /// The addresses of our nodes and of other peers.
    fn used(&self) -> Vec<IpNetwork> {
        let (settings, others) = (self.settings, &self.ours.aliases);
        let mut used = settings.machine_networks.clone();
        let mapped = others.values().flat_map(|other| other.ranges.0.values());
        used.extend(mapped.map(|range| IpNetwork::V4(*range)));
        let own_nodes = Kind::Nodes.state_prefix(&settings.name);
        used.extend(addresses_below(self.reader, &own_nodes));
        for (other, agreed) in &settings.peer_ranges {
            if other == self.peer {
                continue;
            }
            used.extend(addresses_below(
                self.reader,
                &Kind::Nodes.cache_prefix(other),
            ));
            if !others.contains_key(other) {
                // A range that will be mapped must not displace an accepted one, whichever peer answers first.
                let is_mapped_by_default = settings.overlapping_peers.contains(other)
                    && self.relayed(other) == Some(Relayed::Separate);
                let may_stay =
                    |range: &&IpNetwork| agreed.accepts(**range).unwrap_or(!is_mapped_by_default);
                used.extend(agreed.pod_cidrs.iter().filter(may_stay));
            }
        }
        used
    }
}

/// The addresses and pod ranges of the nodes whose records have this prefix.
fn addresses_below(reader: &dyn Reader, prefix: &str) -> Vec<IpNetwork> {
    let mut found = Vec::new();
    for kv in reader.list(prefix.as_bytes()) {
        let node = Node::decode(&kv.value).unwrap_or_default();
        let own = node.addresses_of(&AddressType::InternalIP);
        found.extend(own.map(IpNetwork::from));
        let pods = node.pod_cidrs().chain(node.pod_networks());
        found.extend(pods.map(|cidr| cidr.0));
    }
    found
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

#[cfg(test)]
mod tests;

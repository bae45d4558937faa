//! The copies that a VM keeps current while its own servers are down.
//!
//! They continue those of the servers, by the same checks and mappings. The VM chooses nothing: a peer whose addressing changes
//! must wait for the servers.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use clustermesh_api::keys::{CLUSTER_CONFIG_PREFIX, Kind, RecordKey};
use clustermesh_api::records::{AddressType, ClusterConfig, IpIdentityPair, Node};
use clustermesh_keyspace::reader::{MapReader, Reader};

use super::access::{self, PeerAccess};
use super::aliases;
use super::config::{ConfigRefused, Overlap, Peer, accept_config, copied_config};
use super::copy::{PeerChange, PeerCopyState};
use super::imports;
use super::owners::CidrOwners;
use super::refusal::Refusal;
use super::relay::{self, config_key, config_of};
use super::switchback::{Handover, Position, cluster_of};
use crate::settings::{ClusterSettings, Tie};

/// All that a peer exports, at one revision.
#[derive(Clone, Debug, Default)]
pub struct Export {
    /// That revision.
    pub position: Position,
    /// The value of its configuration.
    pub config: Option<Bytes>,
    /// The records that say which kinds are complete.
    pub canaries: Vec<(Bytes, Bytes)>,
    /// Those below `cilium/state/`.
    pub records: Vec<(Bytes, Bytes)>,
}

/// Why a VM takes nothing from a peer.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ExportRefused {
    /// The servers would refuse it too.
    #[error(transparent)]
    Config(#[from] ConfigRefused),
    /// The copy was made for another configuration.
    #[error(
        "the id, addressing or export mode of peer {0} has changed, and only this cluster's servers can accept that"
    )]
    Reconfigured(String),
}

/// The copies of all peers.
#[derive(Debug)]
pub struct DelegateCopies {
    /// The records that the agent has.
    records: MapReader,
    access: BTreeMap<String, PeerAccess>,
    owners: CidrOwners,
    /// In a large mesh: the identities of the pods whose addresses the agent holds.
    pods: Option<BTreeSet<u32>>,
    /// The peers whose last listing was accepted.
    states: BTreeMap<String, PeerCopyState>,
    positions: BTreeMap<String, Position>,
}

impl DelegateCopies {
    /// Starts from the agent's records. Returns `None` if they describe no peer.
    pub fn new(
        cached: impl IntoIterator<Item = (Bytes, Bytes)>,
        pods: Option<BTreeSet<u32>>,
    ) -> Option<Self> {
        let mut records = MapReader::new();
        for (key, value) in cached {
            let is_below = |prefix: &str| key.starts_with(prefix.as_bytes());
            if is_below(access::PREFIX) || is_below(imports::PREFIX) || cluster_of(&key).is_some() {
                records.put(key, value);
            }
        }
        let mut access = access::all(&records);
        access.retain(|peer, _| config_of(&records, peer).is_some());
        let own = &access.values().next()?.settings;
        let mut owners = CidrOwners::new(own);
        for kv in records.list(Kind::Nodes.state_prefix(&own.name).as_bytes()) {
            if let Ok(node) = Node::decode(&kv.value) {
                let addresses = Vec::from_iter(node.addresses_of(&AddressType::InternalIP));
                owners.set_own_node(&node.name, &addresses);
            }
        }
        // All peers keep their ranges, also those that never answer.
        for kv in records.list(CLUSTER_CONFIG_PREFIX.as_bytes()) {
            let name = cluster_of(&kv.key).unwrap_or_default();
            let settings = access.get(&name).map_or(own, |terms| &terms.settings);
            if let Ok(peer) = accept(&records, settings, &name, Some(&kv.value[..])) {
                drop(PeerCopyState::restore(peer, &mut owners, &records));
            }
        }
        Some(Self {
            records,
            access,
            owners,
            pods,
            states: BTreeMap::new(),
            positions: BTreeMap::new(),
        })
    }

    /// The peers, by name.
    #[must_use]
    pub const fn access(&self) -> &BTreeMap<String, PeerAccess> {
        &self.access
    }

    /// Takes a listing, and returns the changes of the agent's records.
    ///
    /// # Errors
    /// The peer's configuration is refused. Its events then count for nothing until a listing is accepted.
    pub fn list(&mut self, name: &str, export: Export) -> Result<Vec<PeerChange>, ExportRefused> {
        let accepted = self.accept_unchanged(name, export.config.as_deref());
        let (peer, config) = accepted.inspect_err(|_| drop(self.states.remove(name)))?;
        let quota = self.access.get(name).map(|terms| terms.quota);
        let (state, mut changes) = PeerCopyState::restore(peer, &mut self.owners, &self.records);
        let mut state = state.with_quota(quota.unwrap_or_default());
        changes.push(PeerChange {
            key: config_key(name).into(),
            value: Some(config),
        });
        let mut changes = self.store(state.peer(), changes);
        let canaries = export.canaries.into_iter();
        let canaries = Vec::from_iter(canaries.map(|(key, value)| (key, Some(value))));
        let taken = state.ingest(&mut self.owners, &canaries);
        changes.extend(self.store(state.peer(), taken.changes));
        state.begin_listing();
        for kind in Kind::ALL {
            let prefix = state.peer().source_prefix(kind);
            let records = export.records.iter();
            let of_kind = records.filter(|(key, _)| key.starts_with(prefix.as_bytes()));
            let listing = Vec::from_iter(of_kind.cloned());
            // The time only dates a canary, which no agent reads.
            let taken = state.replace(&mut self.owners, kind, &listing, &self.records, 0);
            changes.extend(self.store(state.peer(), taken.changes));
        }
        self.states.insert(name.to_owned(), state);
        self.positions.insert(name.to_owned(), export.position);
        Ok(changes)
    }

    /// Takes the events up to `revision` that follow an accepted listing, and returns the changes of the agent's records.
    pub fn ingest(
        &mut self,
        name: &str,
        events: &[(Bytes, Option<Bytes>)],
        revision: i64,
    ) -> Vec<PeerChange> {
        let Some((state, position)) = self.states.get_mut(name).zip(self.positions.get_mut(name))
        else {
            return Vec::new();
        };
        position.revision = position.revision.max(revision);
        let (taken, peer) = (state.ingest(&mut self.owners, events), state.peer().clone());
        self.store(&peer, taken.changes)
    }

    /// One of the peer's records that are refused now.
    #[must_use]
    pub fn refusal(&self, name: &str) -> Option<&Refusal> {
        let (_, refusal) = self.states.get(name)?.refused().next()?;
        Some(refusal)
    }

    /// Makes the agent keep these copies until those of its servers are as new.
    pub fn hand_over(self, handover: &mut Handover) {
        let mut by_peer: BTreeMap<String, BTreeMap<Bytes, Bytes>> = BTreeMap::new();
        for kv in self.records.list(b"") {
            if let Some(peer) = cluster_of(&kv.key) {
                by_peer.entry(peer).or_default().insert(kv.key, kv.value);
            }
        }
        for (peer, position) in self.positions {
            let records = by_peer.remove(&peer).unwrap_or_default();
            handover.hold(peer, position, records);
        }
    }

    /// Returns the peer and the copy of its configuration.
    fn accept_unchanged(
        &self,
        name: &str,
        value: Option<&[u8]>,
    ) -> Result<(Peer, Bytes), ExportRefused> {
        let changed = || ExportRefused::Reconfigured(name.to_owned());
        let terms = self.access.get(name).ok_or_else(changed)?;
        let stored = config_of(&self.records, name).ok_or_else(changed)?;
        let peer = accept(&self.records, &terms.settings, name, value)?;
        let tie = |peer: &str| self.access.get(peer)?.settings.tie(peer);
        let may_evacuate = |cluster: &str| {
            terms.follow_evacuations
                && (cluster == terms.settings.name || Tie::lets_evacuate(tie(name), tie(cluster)))
        };
        let copied = copied_config(&peer, value.unwrap_or_default(), may_evacuate)?;
        let next = ClusterConfig::decode(&copied).map_err(|_| changed())?;
        let is_same = !peer.cached
            && stored.id == peer.cluster_id
            && stored.rewritten() == peer.rewriting.as_ref()
            && stored.has_stand_ins() == (peer.overlap == Overlap::Allowed)
            && stored.capabilities.endpoint_slices_export_mode
                == next.capabilities.endpoint_slices_export_mode;
        is_same.then_some((peer, copied)).ok_or_else(changed)
    }

    /// Applies changes, and returns those that make a difference to the agent.
    fn store(&mut self, peer: &Peer, mut changes: Vec<PeerChange>) -> Vec<PeerChange> {
        changes.retain_mut(|PeerChange { key, value }| {
            value.take_if(|value| !self.is_for_agent(peer, key, value));
            let is_new = self.records.get(key).map(|kv| kv.value) != *value;
            if is_new {
                // A clone would keep the whole listing in memory.
                let own = value.as_deref().map(Bytes::copy_from_slice);
                self.records.apply([(key.clone(), own)]);
            }
            is_new
        });
        changes
    }

    /// Leaves out the same records as a server's stream.
    fn is_for_agent(&self, peer: &Peer, key: &[u8], value: &[u8]) -> bool {
        match (RecordKey::parse(key), &self.pods) {
            (Ok(RecordKey::Service { .. }), _) => !peer.endpoint_slices,
            (Ok(RecordKey::Ip { .. }), Some(held)) => {
                IpIdentityPair::decode(value).is_ok_and(|pair| {
                    let in_pod_cidr = pair.extension.as_ref().is_some_and(|holder| {
                        let is_pod = !holder.node.is_empty() && holder.node != pair.k8s_pod_name;
                        is_pod && !holder.outside_pod_cidr
                    });
                    !in_pod_cidr || held.contains(&pair.id)
                })
            }
            _ => true,
        }
    }
}

/// Judges a configuration by the choices that the servers have stored.
fn accept(
    reader: &dyn Reader,
    settings: &ClusterSettings,
    name: &str,
    value: Option<&[u8]>,
) -> Result<Peer, ConfigRefused> {
    let chosen = aliases::stored(reader, settings, name);
    let relayed = relay::entry(reader, settings, name);
    // The caller refuses any other id than that of the copy.
    let taken = BTreeMap::new();
    accept_config(settings, name, value, &taken, chosen.as_ref(), relayed)
}

#[cfg(test)]
mod tests;

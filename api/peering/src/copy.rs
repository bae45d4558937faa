//! The copy of one peer: its events and listings in, changes of our cache out.

mod refused;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;

use bytes::Bytes;
use clustermesh_api::keys::{KeyError, Kind, RecordKey};
use clustermesh_api::records::Timestamp;
use clustermesh_keyspace::keys;
use clustermesh_keyspace::reader::Reader;

use super::config::Peer;
use super::imports::Imports;
use super::owners::CidrOwners;
use super::pins::Pins;
use super::refusal::Refusal;
use super::rules::{Rules, Taken};
use super::stand_in::Rewriter;
use super::usage::{CopyQuota, StoreShare, Usage};
use refused::{Kept, tell};

pub use refused::{MAX_REFUSED_BYTES, MAX_REFUSED_RECORDS};

/// One key of our store to write; `None` deletes it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerChange {
    /// Full key, under `cilium/cache/` or `cilium/synced/`.
    pub key: Bytes,
    /// New value.
    pub value: Option<Bytes>,
}

impl PeerChange {
    /// The change that writes a value.
    #[must_use]
    pub fn put((key, value): (Bytes, Bytes)) -> Self {
        Self {
            key,
            value: Some(value),
        }
    }
}

/// Outcome of a batch of a peer's events.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Ingested {
    /// To be written in one step with the cursor.
    pub changes: Vec<PeerChange>,
    /// Kinds whose initial list became complete at the peer: list them and call [`PeerCopyState::replace`].
    pub completed: Vec<Kind>,
    /// Keys refused in this batch that were not refused before, for the log.
    pub refused: Vec<Refusal>,
}

/// State of one peer's copy, without the records. A replica loses it with leadership; [`PeerCopyState::restore`]
/// rebuilds it.
#[derive(Clone, Debug)]
pub struct PeerCopyState {
    rules: Rules,
    refused: BTreeMap<RecordKey, Kept>,
    refused_bytes: usize,
    /// Set when refused records had no room here, or an earlier leader refused some. The value is
    /// `CidrOwners::releases` at that time.
    forgotten_at: Option<u64>,
    /// Since then a change came that may make one of those records acceptable.
    forgotten_wanted: bool,
    /// `CidrOwners::releases` when all refused records were last checked.
    looked_at: u64,
    canaries: BTreeMap<Kind, Bytes>,
    usage: Usage,
    /// Records were refused because there was no room for them.
    quota_reached: bool,
    /// `CidrOwners::seizures` when the copy was last checked.
    seized_at: u64,
    /// Whether `refused` covers all records, not only those since the last restore.
    refused_known: bool,
    lacks_allowed: bool,
}

impl PeerCopyState {
    /// A peer of which nothing is copied yet.
    #[must_use]
    pub fn new(peer: Peer) -> Self {
        Self {
            rules: Rules::new(peer),
            refused: BTreeMap::new(),
            refused_bytes: 0,
            forgotten_at: None,
            forgotten_wanted: false,
            looked_at: 0,
            canaries: BTreeMap::new(),
            usage: Usage::default(),
            quota_reached: false,
            seized_at: 0,
            refused_known: true,
            lacks_allowed: false,
        }
    }

    /// Other bounds than [`CopyQuota::default`].
    #[must_use]
    pub fn with_quota(mut self, quota: CopyQuota) -> Self {
        self.usage.set_quota(quota);
        self
    }

    /// Bounds the growth of the copy from now on.
    pub fn set_share(&mut self, share: StoreShare) {
        self.usage.set_share(share);
    }

    /// Continues with a copy that is already in the store. The changes delete nodes that are no longer acceptable
    /// because our settings changed, and empty the excluded Services. Call it again when a ServiceImportPolicy changes.
    #[must_use]
    pub fn restore(
        peer: Peer,
        owners: &mut CidrOwners,
        reader: &dyn Reader,
    ) -> (Self, Vec<PeerChange>) {
        owners.reserve(&peer.cluster, super::stand_in::reserved(&peer));
        let mut state = Self::new(peer);
        state.rules.pins = Pins::stored(reader, &state.peer().cluster);
        let (mut changes, mut marked) = (Vec::new(), Vec::new());
        for kv in reader.list(Kind::Nodes.cache_prefix(&state.peer().cluster).as_bytes()) {
            let accepted = RecordKey::parse(&kv.key)
                .map_err(|error| Refusal::Malformed(error.to_string()))
                .and_then(|key| Ok((state.rules.accept(owners, &key, &kv.value)?, key)));
            let Ok((Taken { instead, left_out }, key)) = accepted else {
                changes.push(PeerChange {
                    key: kv.key,
                    value: None,
                });
                continue;
            };
            if let Some(refusal @ Refusal::AddressNotAccepted { .. }) = left_out
                && let Some(source) = state.peer().source_key(&key)
            {
                state.keep_refused(source, &kv.value, refusal, instead.clone());
            }
            // The operator may have accepted other addresses since the copy was made.
            let instead = instead.filter(|value| *value != kv.value);
            marked.extend(instead.map(|value| PeerChange::put((kv.key, value))));
        }
        state.looked_at = owners.releases();
        state.forgotten_at = Some(state.looked_at);
        // Only a new listing shows which records depended on those nodes, and which are refused now.
        state.forgotten_wanted = !changes.is_empty();
        state.seized_at = owners.seizures();
        for kind in Kind::ALL {
            let prefix = kind.cache_prefix(&state.peer().cluster);
            reader.scan(prefix.as_bytes(), &mut |kv| {
                state.usage.set(&kv.key, kv.value.len());
                state.refused_known = false;
                ControlFlow::Continue(())
            });
        }
        for PeerChange { key, .. } in &changes {
            state.usage.remove(key);
        }
        changes.extend(marked);
        let imports = Imports::of(reader, &state.peer().cluster, state.peer().tie);
        let review = imports.review(reader, &state.peer().cluster, "");
        changes.extend(review.placeholders.into_iter().map(PeerChange::put));
        state.lacks_allowed = review.lacks_allowed;
        state.rules.imports = imports;
        (state, changes)
    }

    /// The peer as its configuration describes it.
    #[must_use]
    pub fn peer(&self) -> &Peer {
        &self.rules.peer
    }

    /// The ranges in which the peer was first seen.
    #[must_use]
    pub const fn pins(&self) -> &Pins {
        &self.rules.pins
    }

    /// Call this once more pins are stored. They apply to the records that follow.
    pub fn set_pins(&mut self, pins: Pins) {
        self.rules.pins = pins;
    }

    /// Whether [`PeerCopyState::refused_counts`] covers all records. After a restart it does so only from the next
    /// listing on.
    #[must_use]
    pub const fn refused_known(&self) -> bool {
        self.refused_known
    }

    /// True when Services are allowed that were excluded when they were copied. Only a listing brings their backends back.
    #[must_use]
    pub const fn lacks_allowed(&self) -> bool {
        self.lacks_allowed
    }

    /// True when one of our own nodes got an address that was accepted for a peer's node. Then call
    /// [`PeerCopyState::restore`] again.
    #[must_use]
    pub fn is_outdated(&self, owners: &CidrOwners) -> bool {
        self.seized_at != owners.seizures()
    }

    /// True when refused records that are not kept here may have become acceptable, because a range became free or a
    /// node of the peer changed. Only a new listing of the peer shows whether they are.
    #[must_use]
    pub fn needs_relist(&self, owners: &CidrOwners) -> bool {
        self.forgotten_at
            .is_some_and(|then| self.forgotten_wanted || then != owners.releases())
    }

    /// Call this when changes that this state returned were not stored. No later event repeats those records, so a new
    /// listing is needed.
    pub fn changes_lost(&mut self) {
        self.forgotten_at.get_or_insert(self.looked_at);
        self.forgotten_wanted = true;
    }

    /// Call this before reading all canaries of the peer's store. Canaries of an earlier store say nothing about it.
    pub fn begin_canaries(&mut self) {
        self.canaries.clear();
    }

    /// Kinds whose initial list is complete at the peer, as its canaries say.
    pub fn completed(&self) -> impl Iterator<Item = Kind> + '_ {
        Kind::ALL.into_iter().filter(|kind| self.is_complete(*kind))
    }

    fn is_complete(&self, kind: Kind) -> bool {
        !self.peer().synced_canaries
            || !self.peer().exports(kind)
            || self.canaries.contains_key(&kind)
    }

    /// Takes live events of the peer, in order; `None` deletes. Deletions apply at once, because the owner itself
    /// deleted the record.
    pub fn ingest(
        &mut self,
        owners: &mut CidrOwners,
        events: &[(Bytes, Option<Bytes>)],
    ) -> Ingested {
        let with_stand_ins: Vec<(Bytes, Option<Bytes>)>;
        let events = match Rewriter::of(self.peer()) {
            Some(all) => {
                let known = |(key, value): &(Bytes, Option<Bytes>)| all.event(key, value.as_ref());
                with_stand_ins = events.iter().map(known).collect();
                &with_stand_ins[..]
            }
            None => events,
        };
        let mut outcome = Ingested::default();
        let mut latest: BTreeMap<RecordKey, Option<&Bytes>> = BTreeMap::new();
        for (key, value) in events {
            match RecordKey::parse(key) {
                Ok(key) => {
                    latest.insert(key, value.as_ref());
                }
                // Ignores unknown kinds, which newer versions may publish.
                Err(KeyError::UnknownKind(_)) => {}
                Err(error) if value.is_some() => {
                    outcome.refused.push(Refusal::Malformed(error.to_string()))
                }
                Err(_) => {}
            }
        }
        let mut changes = BTreeMap::new();
        // Nodes own the addresses that other kinds refer to, so they come first. Releases come before claims.
        let mut ordered: Vec<_> = latest.into_iter().collect();
        ordered.sort_by_key(|(key, value)| (rank(key), value.is_some()));
        let mut nodes_changed = false;
        for (key, value) in ordered {
            if key.kind() == Some(Kind::Nodes) {
                nodes_changed = true;
                // A deletion counts as a release.
                self.forgotten_wanted |= self.forgotten_at.is_some() && value.is_some();
            }
            if let RecordKey::Synced {
                cluster,
                tree,
                kind,
            } = &key
            {
                if *cluster == self.peer().cluster && *tree == self.peer().source_tree() {
                    let kind = *kind;
                    match value {
                        Some(value) => {
                            if self.canaries.insert(kind, value.clone()).is_none() {
                                outcome.completed.push(kind);
                            }
                        }
                        None => drop(self.canaries.remove(&kind)),
                    }
                }
                continue;
            }
            self.take(owners, key, value, &mut changes, &mut outcome.refused);
        }
        if nodes_changed || owners.releases() != self.looked_at || self.has_new_room() {
            self.look_again(owners, &mut changes);
        }
        outcome.changes = into_changes(changes);
        outcome
    }

    /// Takes a complete listing of one kind at one revision and returns the differences to our cache in `reader`. The
    /// reader must include all earlier changes. Absent records are deleted, and our canary is written, only once the
    /// peer's own list is complete. Call it for each kind in the order of [`Kind::ALL`].
    pub fn replace(
        &mut self,
        owners: &mut CidrOwners,
        kind: Kind,
        listing: &[(Bytes, Bytes)],
        reader: &dyn Reader,
        now_unix_ms: i64,
    ) -> Ingested {
        let with_stand_ins: Vec<(Bytes, Bytes)>;
        let listing = match Rewriter::of(self.peer()) {
            Some(all) => {
                let known = |(key, value): &(Bytes, Bytes)| {
                    let (key, known) = all.event(key, Some(value));
                    (key, known.unwrap_or_else(|| value.clone()))
                };
                with_stand_ins = listing.iter().map(known).collect();
                &with_stand_ins[..]
            }
            None => listing,
        };
        let complete = self.is_complete(kind);
        let mut outcome = Ingested::default();
        let mut listed = BTreeMap::new();
        for (key, value) in listing {
            match RecordKey::parse(key) {
                Ok(key) if key.kind() == Some(kind) => {
                    listed.insert(key, value);
                }
                Ok(_) | Err(KeyError::UnknownKind(_)) => {}
                Err(error) => outcome.refused.push(Refusal::Malformed(error.to_string())),
            }
        }
        let existing = reader.list(kind.cache_prefix(&self.peer().cluster).as_bytes());
        let mut changes: BTreeMap<Bytes, Option<Bytes>> = BTreeMap::new();
        if complete {
            // Handles deleted records first, so that new ones can take their ranges.
            for kv in &existing {
                let source = RecordKey::parse(&kv.key)
                    .ok()
                    .and_then(|key| self.peer().source_key(&key));
                if source
                    .as_ref()
                    .is_none_or(|source| !listed.contains_key(source))
                {
                    changes.insert(kv.key.clone(), None);
                    if let Some(source) = source {
                        self.take(owners, source, None, &mut changes, &mut outcome.refused);
                    }
                }
            }
            let gone: Vec<_> = self
                .refused
                .keys()
                .filter(|key| key.kind() == Some(kind) && !listed.contains_key(*key))
                .cloned()
                .collect();
            for key in gone {
                self.forget_refused(&key);
            }
        }
        for (key, value) in listed {
            self.take(owners, key, Some(value), &mut changes, &mut outcome.refused);
        }
        if kind == Kind::Nodes || owners.releases() != self.looked_at {
            self.look_again(owners, &mut changes);
        }
        let stored: BTreeMap<_, _> = existing.into_iter().map(|kv| (kv.key, kv.value)).collect();
        changes.retain(|key, value| {
            let other_kind =
                !key.starts_with(kind.cache_prefix(&self.rules.peer.cluster).as_bytes());
            other_kind || stored.get(key) != value.as_ref()
        });
        if complete {
            let key = keys::bytes(&self.peer().own_canary(kind));
            let canary = self.canaries.get(&kind).cloned();
            let value = canary.unwrap_or_else(|| Timestamp::from_unix_ms(now_unix_ms).encode());
            if reader.get(&key).is_none() {
                changes.insert(key, Some(value));
            }
        }
        outcome.changes = into_changes(changes);
        outcome
    }

    /// Call this before taking the listings of all kinds. They find all refused records again.
    pub fn begin_listing(&mut self) {
        self.forgotten_at = None;
        self.forgotten_wanted = false;
        self.refused_known = true;
        self.lacks_allowed = false;
    }

    /// Whether records that were refused for lack of room may have it now.
    fn has_new_room(&mut self) -> bool {
        let freed = self.usage.take_freed() && self.quota_reached;
        if freed && self.forgotten_at.is_some() && self.usage.has_much_room() {
            self.forgotten_wanted = true;
            self.quota_reached = false;
        }
        freed
    }

    /// Checks the record against the rules and the quota.
    fn judge(
        &mut self,
        owners: &mut CidrOwners,
        key: &RecordKey,
        copy: &[u8],
        value: &Bytes,
    ) -> Result<Taken, Refusal> {
        // The quota is checked first, because a node that is not copied must own nothing.
        if !self.usage.fits(copy, value.len()) {
            self.quota_reached = true;
            let CopyQuota {
                records_max,
                bytes_max,
            } = self.usage.quota();
            return Err(Refusal::Quota {
                object: key.to_string(),
                cluster: self.peer().cluster.clone(),
                records_max,
                bytes_max,
            });
        }
        if self.usage.exceeds_share(copy, value.len()) {
            self.quota_reached = true;
            return Err(Refusal::StoreShare(key.to_string()));
        }
        let taken = self.rules.accept(owners, key, value)?;
        self.usage.set(copy, value.len());
        Ok(taken)
    }

    fn take(
        &mut self,
        owners: &mut CidrOwners,
        key: RecordKey,
        value: Option<&Bytes>,
        changes: &mut BTreeMap<Bytes, Option<Bytes>>,
        refused: &mut Vec<Refusal>,
    ) {
        let Some(copy) = self.peer().cache_key(&key) else {
            return;
        };
        let copy = keys::bytes(&copy);
        let known = self.forget_refused(&key);
        let Some(value) = value else {
            if let RecordKey::Node { name, .. } = &key {
                self.rules.release_node(owners, name);
            }
            self.usage.remove(&copy);
            changes.insert(copy, None);
            return;
        };
        match self.judge(owners, &key, &copy, value) {
            Ok(Taken { instead, left_out }) => {
                let copied = instead.unwrap_or_else(|| value.clone());
                changes.insert(copy, Some(copied.clone()));
                if let Some(refusal) = left_out {
                    tell(known.as_ref(), &refusal, refused);
                    self.keep_refused(key, value, refusal, Some(copied));
                }
            }
            Err(refusal) => {
                if let RecordKey::Node { name, .. } = &key {
                    // The node gave up the addresses of its earlier record, and its new ones are refused.
                    self.rules.release_node(owners, name);
                }
                // The peer has replaced the accepted record, so its copy is outdated.
                self.usage.remove(&copy);
                changes.insert(copy, None);
                tell(known.as_ref(), &refusal, refused);
                self.keep_refused(key, value, refusal, None);
            }
        }
    }
}

/// Nodes come first, then the kinds that refer to them.
fn rank(key: &RecordKey) -> u8 {
    match key.kind() {
        Some(Kind::Nodes) => 0,
        _ => 1,
    }
}

fn into_changes(changes: BTreeMap<Bytes, Option<Bytes>>) -> Vec<PeerChange> {
    changes
        .into_iter()
        .map(|(key, value)| PeerChange { key, value })
        .collect()
}

/// Deletes the copy of a cluster that is no longer a peer. Canaries go first, so that no reader takes the shrinking
/// copy for complete.
#[must_use]
pub fn forget(cluster: &str, owners: &mut CidrOwners, reader: &dyn Reader) -> Vec<PeerChange> {
    owners.release_cluster(cluster);
    let mut seen = BTreeSet::new();
    let prefixes = Kind::ALL.into_iter().map(|kind| kind.cache_prefix(cluster));
    let synced = format!("{}{cluster}/", clustermesh_api::keys::SYNCED_PREFIX);
    let config = keys::bytes(&RecordKey::ClusterConfig {
        cluster: cluster.to_owned(),
    });
    let mut changes = Vec::new();
    for prefix in std::iter::once(synced).chain(prefixes) {
        for kv in reader.list(prefix.as_bytes()) {
            if seen.insert(kv.key.clone()) {
                changes.push(PeerChange {
                    key: kv.key,
                    value: None,
                });
            }
        }
    }
    if reader.get(&config).is_some() {
        changes.push(PeerChange {
            key: config,
            value: None,
        });
    }
    changes
}

#[cfg(test)]
mod tests;

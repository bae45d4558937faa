//! Refused records of a peer. They are kept, because a later change may make them acceptable.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use clustermesh_api::keys::RecordKey;
use clustermesh_keyspace::keys;

use super::{PeerChange, PeerCopyState, into_changes, rank};
use crate::aliases::Need;
use crate::owners::CidrOwners;
use crate::refusal::Refusal;
use crate::rules::Taken;

/// Most refused records of one peer that are kept to be checked again.
pub const MAX_REFUSED_RECORDS: usize = 10_000;
/// Most bytes of refused values of one peer that are kept.
pub const MAX_REFUSED_BYTES: usize = 16 * 1024 * 1024;

#[derive(Clone, Debug)]
pub(super) struct Kept {
    value: Bytes,
    refusal: Refusal,
    /// The part of it that is copied nevertheless.
    rest: Option<Bytes>,
}

impl PeerCopyState {
    /// Refused records, by the key in the peer's store.
    pub fn refused(&self) -> impl Iterator<Item = (&RecordKey, &Refusal)> {
        self.refused.iter().map(|(key, kept)| (key, &kept.refusal))
    }

    /// Whether the record was refused, or a part of it. `key` has the address by which this cluster knows the pod.
    #[must_use]
    pub fn is_refused(&self, key: &RecordKey) -> bool {
        self.refused.contains_key(key)
    }

    /// The addresses that refused nodes wait for. Pass them to [`choose`](crate::aliases::choose).
    #[must_use]
    pub fn needs(&self) -> BTreeSet<Need> {
        let needs = self.refused().filter_map(|(_, refusal)| match refusal {
            Refusal::Unmapped { pod_cidr, .. } => Some(Need::Block(*pod_cidr)),
            Refusal::TunnelAddressTaken { real, .. } => Some(Need::Spare(*real)),
            _ => None,
        });
        needs.collect()
    }

    /// Refused records by reason, for status and metrics.
    #[must_use]
    pub fn refused_counts(&self) -> BTreeMap<&'static str, u64> {
        let mut counts = BTreeMap::new();
        for kept in self.refused.values() {
            *counts.entry(kept.refusal.reason()).or_default() += 1;
        }
        counts
    }

    /// Checks the refused records again, after another peer's copy changed.
    pub fn reconsider(&mut self, owners: &mut CidrOwners) -> Vec<PeerChange> {
        if owners.releases() == self.looked_at {
            return Vec::new();
        }
        let mut changes = BTreeMap::new();
        self.look_again(owners, &mut changes);
        into_changes(changes)
    }

    pub(super) fn look_again(
        &mut self,
        owners: &mut CidrOwners,
        changes: &mut BTreeMap<Bytes, Option<Bytes>>,
    ) {
        let mut candidates: Vec<_> = self.refused.keys().cloned().collect();
        candidates.sort_by_key(rank);
        for key in candidates {
            let Some(value) = self.refused.get(&key).map(|kept| kept.value.clone()) else {
                continue;
            };
            let Some(copy) = self.peer().cache_key(&key) else {
                continue;
            };
            let copy = keys::bytes(&copy);
            match self.judge(owners, &key, &copy, &value) {
                Ok(Taken {
                    instead,
                    left_out: None,
                }) => {
                    self.forget_refused(&key);
                    changes.insert(copy, Some(instead.unwrap_or(value)));
                }
                Ok(Taken {
                    instead,
                    left_out: Some(refusal),
                }) => self.refuse_again(&key, refusal, instead, copy, changes),
                Err(refusal) => {
                    if let RecordKey::Node { name, .. } = &key {
                        // A node that was copied in part has owned its ranges until now.
                        self.rules.release_node(owners, name);
                    }
                    self.usage.remove(&copy);
                    self.refuse_again(&key, refusal, None, copy, changes);
                }
            }
        }
        self.looked_at = owners.releases();
    }

    /// Keeps a record refused, perhaps for a new reason. Only `rest` of it is copied now.
    fn refuse_again(
        &mut self,
        key: &RecordKey,
        refusal: Refusal,
        rest: Option<Bytes>,
        copy: Bytes,
        changes: &mut BTreeMap<Bytes, Option<Bytes>>,
    ) {
        if let Some(kept) = self.refused.get_mut(key) {
            kept.refusal = refusal;
            if kept.rest != rest {
                kept.rest.clone_from(&rest);
                changes.insert(copy, rest);
            }
        }
    }

    pub(super) fn keep_refused(
        &mut self,
        key: RecordKey,
        value: &Bytes,
        refusal: Refusal,
        rest: Option<Bytes>,
    ) {
        let bytes = self.refused_bytes + value.len();
        if self.refused.len() >= MAX_REFUSED_RECORDS || bytes > MAX_REFUSED_BYTES {
            self.forgotten_at = Some(self.looked_at);
            return;
        }
        self.refused_bytes = bytes;
        self.refused.insert(
            key,
            Kept {
                value: value.clone(),
                refusal,
                rest,
            },
        );
    }

    pub(super) fn forget_refused(&mut self, key: &RecordKey) -> Option<Refusal> {
        let kept = self.refused.remove(key)?;
        self.refused_bytes -= kept.value.len();
        Some(kept.refusal)
    }
}

/// Adds a refusal to `refused` unless it is known already.
pub(super) fn tell(known: Option<&Refusal>, refusal: &Refusal, refused: &mut Vec<Refusal>) {
    if known.is_none_or(|known| known.reason() != refusal.reason()) {
        refused.push(refusal.clone());
    }
}

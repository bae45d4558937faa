//! Claims of a key: the own cluster's go first, then the earliest.

use std::ops::RangeInclusive;

use super::sources::{OWN, SourceId};
use crate::shared::SharedMap;

/// One claim of a key.
pub(super) trait Claim: Copy + PartialEq {
    /// Cluster that makes it.
    fn source(&self) -> SourceId;
    /// Same claimant, whatever the value.
    fn same_claimant(&self, other: &Self) -> bool;
    /// Smaller goes first among the claims of one cluster.
    fn rank(&self) -> u8 {
        0
    }
}

#[derive(Clone)]
pub(super) struct Claims<K, C> {
    /// The claim with precedence. Almost all keys have no other.
    first: SharedMap<K, C>,
    /// All claims of the keys that have several.
    contested: SharedMap<K, Vec<C>>,
}

impl<K, C> Default for Claims<K, C> {
    fn default() -> Self {
        Self {
            first: SharedMap::new(),
            contested: SharedMap::new(),
        }
    }
}

impl<K: Copy + Ord, C: Claim> Claims<K, C> {
    /// Adds a claim or renews the claimant's; gives the claim that was replaced.
    pub(super) fn insert(&mut self, key: K, claim: C) -> Option<C> {
        let mut claims = self.of(&key).to_vec();
        let held = claims.iter_mut().find(|held| held.same_claimant(&claim));
        let replaced = held.map(|held| std::mem::replace(held, claim));
        if replaced.is_none() {
            let place = claims.iter().position(|held| {
                let own_first = claim.source() == OWN && held.source() != OWN;
                own_first || (claim.source() == held.source() && claim.rank() < held.rank())
            });
            claims.insert(place.unwrap_or(claims.len()), claim);
        }
        if replaced != Some(claim) {
            self.set(key, claims);
        }
        replaced
    }

    /// Removes the claimant's claim and gives it.
    pub(super) fn remove(&mut self, key: &K, claimant: &C) -> Option<C> {
        let mut claims = self.of(key).to_vec();
        let place = claims.iter().position(|c| c.same_claimant(claimant))?;
        let removed = claims.remove(place);
        self.set(*key, claims);
        Some(removed)
    }

    fn set(&mut self, key: K, claims: Vec<C>) {
        match claims.first() {
            Some(first) => self.first.insert(key, *first),
            None => self.first.remove(&key),
        };
        if claims.len() > 1 {
            self.contested.insert(key, claims);
        } else {
            self.contested.remove(&key);
        }
    }

    /// All claims of a key, the one with precedence first.
    pub(super) fn of(&self, key: &K) -> &[C] {
        match self.contested.get(key) {
            Some(all) => all,
            None => self.first.get(key).map_or(&[], std::slice::from_ref),
        }
    }

    /// The claimed keys among these.
    pub(super) fn keys_in(&self, keys: RangeInclusive<K>) -> impl Iterator<Item = &K> {
        self.first.range(keys).map(|(key, _)| key)
    }

    /// All keys that a source claims.
    pub(super) fn keys_of(&self, source: SourceId) -> Vec<K> {
        let found = self.first.iter().filter(|(key, first)| {
            let others = self.contested.get(*key).into_iter().flatten();
            others.chain([*first]).any(|claim| claim.source() == source)
        });
        found.map(|(key, _)| *key).collect()
    }
}

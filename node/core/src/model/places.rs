//! A bounded number of places that the smallest keys have, whatever the order in which they came.

use std::cmp::Reverse;

use crate::shared::SharedMap;

/// Keys with a place, and those that wait for one: every key that waits is greater than all that have a place.
#[derive(Clone)]
pub(super) struct Places<K> {
    placed: SharedMap<Reverse<K>, ()>,
    waiting: SharedMap<K, ()>,
}

impl<K> Default for Places<K> {
    fn default() -> Self {
        Self {
            placed: SharedMap::new(),
            waiting: SharedMap::new(),
        }
    }
}

impl<K: Ord + Copy> Places<K> {
    /// Adds a key. Returns the key that no longer has a place, which may be the new one.
    pub(super) fn insert(&mut self, key: K, places_max: usize) -> Option<K> {
        if self.has_place(&key) || self.waiting.contains_key(&key) {
            return None;
        }
        self.placed.insert(Reverse(key), ());
        if self.placed.len() <= places_max {
            return None;
        }
        let last = *self.placed.keys().next()?;
        self.placed.remove(&last);
        self.waiting.insert(last.0, ());
        Some(last.0)
    }

    /// Removes a key. Returns the waiting key that gets its place.
    pub(super) fn remove(&mut self, key: &K) -> Option<K> {
        if self.placed.remove(&Reverse(*key)).is_none() {
            self.waiting.remove(key);
            return None;
        }
        let next = self.waiting().next()?;
        self.waiting.remove(&next);
        self.placed.insert(Reverse(next), ());
        Some(next)
    }

    /// True if the key has a place.
    pub(super) fn has_place(&self, key: &K) -> bool {
        self.placed.contains_key(&Reverse(*key))
    }

    /// Keys without a place, the first in line first.
    pub(super) fn waiting(&self) -> impl Iterator<Item = K> + '_ {
        self.waiting.keys().copied()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn the_smallest_keys_have_the_places(ops in prop::collection::vec((any::<bool>(), 0_u8..20), 0..80)) {
            let mut places = Places::default();
            let mut all = BTreeSet::new();
            let mut shown = BTreeSet::new();
            for (add, key) in ops {
                if add {
                    all.insert(key);
                    let left_out = places.insert(key, 5);
                    shown.insert(key);
                    left_out.iter().for_each(|key| { shown.remove(key); });
                } else {
                    all.remove(&key);
                    shown.remove(&key);
                    shown.extend(places.remove(&key));
                }
                let smallest: BTreeSet<u8> = all.iter().take(5).copied().collect();
                prop_assert_eq!(&BTreeSet::from_iter(places.placed.keys().map(|key| key.0)), &smallest);
                // The calls' results add up to the state, except for repeated insertions of a waiting key.
                shown.retain(|key| places.has_place(key));
                prop_assert_eq!(&shown, &smallest);
                prop_assert_eq!(places.waiting().collect::<BTreeSet<_>>(), &all - &smallest);
            }
        }
    }
}

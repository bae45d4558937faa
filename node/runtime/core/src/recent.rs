//! A map within a budget of bytes.

use std::collections::HashMap;
use std::hash::Hash;

/// Keeps the entries that were inserted last. When the newer generation has half of `BYTES`, it replaces the older one.
#[derive(Debug)]
pub(crate) struct Recent<K, V, const BYTES: usize> {
    /// Each value with its cost.
    newer: HashMap<K, (V, usize)>,
    older: HashMap<K, (V, usize)>,
    newer_bytes: usize,
}

impl<K, V, const BYTES: usize> Default for Recent<K, V, BYTES> {
    fn default() -> Self {
        Self {
            newer: HashMap::new(),
            older: HashMap::new(),
            newer_bytes: 0,
        }
    }
}

impl<K: Hash + Eq, V, const BYTES: usize> Recent<K, V, BYTES> {
    pub fn get(&self, key: &K) -> Option<&V> {
        let found = self.newer.get(key).or_else(|| self.older.get(key));
        found.map(|(value, _)| value)
    }

    pub fn insert(&mut self, key: K, value: V, heap_bytes: usize) {
        let cost = size_of::<(K, V, usize)>() + heap_bytes;
        if self.newer_bytes + cost > BYTES / 2 {
            // The cleared table keeps its size, so it need not grow again.
            std::mem::swap(&mut self.older, &mut self.newer);
            self.newer.clear();
            self.newer_bytes = 0;
        }
        self.older.remove(&key);
        let replaced = self.newer.insert(key, (value, cost));
        self.newer_bytes = self.newer_bytes + cost - replaced.map_or(0, |(_, cost)| cost);
    }

    pub fn remove(&mut self, key: &K) {
        self.older.remove(key);
        self.newer_bytes -= self.newer.remove(key).map_or(0, |(_, cost)| cost);
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn it_stays_within_its_budget_and_returns_no_outdated_value(steps in any::<Vec<(u8, Option<u8>)>>()) {
            let (mut recent, mut model) = (Recent::<u8, u8, 2_000>::default(), [None; 32]);
            for (key, value) in steps {
                let key = key % 32;
                match value {
                    Some(value) => recent.insert(key, value, value.into()),
                    None => recent.remove(&key),
                }
                model[usize::from(key)] = value;
                prop_assert_eq!(recent.get(&key).copied(), value);
                let mut all = recent.newer.iter().chain(&recent.older);
                prop_assert!(all.clone().map(|(_, (_, cost))| cost).sum::<usize>() <= 2_000);
                prop_assert!(all.all(|(key, (value, _))| model[usize::from(*key)] == Some(*value)));
            }
        }
    }
}

//! Copy-on-write containers. A clone costs one reference count, so the model can publish a snapshot after each round.

use std::borrow::Borrow;
use std::collections::{HashMap, hash_map};
use std::fmt;
use std::hash::{Hash, Hasher};
use std::ops::{Deref, DerefMut, Index};
use std::sync::Arc;

/// Entries of a leaf: a full table of 64 slots. The first write after a clone copies one leaf.
const LEAF_ENTRIES_MAX: usize = 56;
const LEVEL_BITS: u32 = 3;
const FANOUT: usize = 1 << LEVEL_BITS;
/// Leaves at this depth grow instead of splitting. They have keyed hashes, so chosen keys cannot slow lookups down.
const DEPTH_MAX: u32 = 8;

/// A value that clones share. Any mutable access copies it whole, unless it has only one owner.
#[derive(Clone, Debug, Default, PartialOrd, Ord)]
pub struct Shared<T>(Arc<T>);

impl<T> Shared<T> {
    /// Wraps a value.
    pub fn new(value: T) -> Self {
        Self(Arc::new(value))
    }
}

impl<T: PartialEq> PartialEq for Shared<T> {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0) || *self.0 == *other.0
    }
}

impl<T: Eq> Eq for Shared<T> {}

impl<T> Deref for Shared<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0
    }
}

impl<T: Clone> DerefMut for Shared<T> {
    fn deref_mut(&mut self) -> &mut T {
        Arc::make_mut(&mut self.0)
    }
}

impl<I, T: FromIterator<I>> FromIterator<I> for Shared<T> {
    fn from_iter<A: IntoIterator<Item = I>>(items: A) -> Self {
        Self::new(T::from_iter(items))
    }
}

impl<I, T: FromIterator<I>, const N: usize> From<[I; N]> for Shared<T> {
    fn from(items: [I; N]) -> Self {
        Self::from_iter(items)
    }
}

/// A hash map whose clones share all parts that neither has changed.
///
/// It is a trie of small flat tables. Those take about as much memory as one large table, which matters for a million addresses.
#[derive(Clone)]
pub struct SharedMap<K, V> {
    root: Arc<Trie<K, V>>,
    len: usize,
}

#[derive(Clone)]
enum Trie<K, V> {
    Leaf(HashMap<K, V>),
    Branch([Arc<Self>; FANOUT]),
}

/// The path of a key through the trie (FxHash). It is the same in all maps, so that any two can be compared branch by branch.
struct Route(u64);

impl Route {
    fn of(key: &(impl Hash + ?Sized)) -> Self {
        let mut route = Self(0);
        key.hash(&mut route);
        route
    }

    fn at(&self, depth: u32) -> usize {
        usize::from((self.0 << (depth * LEVEL_BITS)).to_be_bytes()[0] >> (u8::BITS - LEVEL_BITS))
    }
}

impl Hasher for Route {
    fn write(&mut self, mut bytes: &[u8]) {
        while let [first, rest @ ..] = bytes {
            self.0 =
                (self.0.rotate_left(5) ^ u64::from(*first)).wrapping_mul(0x517c_c1b7_2722_0a95);
            bytes = rest;
        }
    }

    fn finish(&self) -> u64 {
        self.0
    }
}

impl<K: Clone + Eq + Hash, V: Clone> Trie<K, V> {
    /// Returns the leaf of a route, which no clone shares and which has capacity for another entry.
    fn leaf_mut(&mut self, route: &Route, depth: u32) -> &mut HashMap<K, V> {
        if let Self::Leaf(entries) = self
            && entries.len() >= LEAF_ENTRIES_MAX
            && depth < DEPTH_MAX
        {
            let mut parts: [HashMap<K, V>; FANOUT] = Default::default();
            for (key, value) in entries.drain() {
                parts[Route::of(&key).at(depth)].insert(key, value);
            }
            *self = Self::Branch(parts.map(|part| Arc::new(Self::Leaf(part))));
        }
        match self {
            Self::Leaf(entries) => entries,
            Self::Branch(children) => {
                Arc::make_mut(&mut children[route.at(depth)]).leaf_mut(route, depth + 1)
            }
        }
    }
}

impl<K, V> SharedMap<K, V> {
    /// Creates an empty map.
    #[must_use]
    pub fn new() -> Self {
        Self {
            root: Arc::new(Trie::Leaf(HashMap::new())),
            len: 0,
        }
    }

    /// Returns the number of entries.
    #[must_use]
    pub const fn len(&self) -> usize {
        self.len
    }

    /// Returns whether there is no entry.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Removes all entries.
    pub fn clear(&mut self) {
        *self = Self::new();
    }

    /// Returns the entries, in no order.
    #[must_use]
    pub fn iter(&self) -> Iter<'_, K, V> {
        Iter::below(&self.root)
    }

    /// Returns the keys, in no order.
    pub fn keys<'a>(&'a self) -> Projected<'a, K, V, K> {
        self.iter().map(|(key, _): (&'a K, &'a V)| key)
    }

    /// Returns the values, in no order.
    pub fn values<'a>(&'a self) -> Projected<'a, K, V, V> {
        self.iter().map(|(_, value): (&'a K, &'a V)| value)
    }
}

impl<K: Eq + Hash, V> SharedMap<K, V> {
    /// Returns the value of a key.
    pub fn get<Q: Eq + Hash + ?Sized>(&self, key: &Q) -> Option<&V>
    where
        K: Borrow<Q>,
    {
        let (mut trie, mut depth, mut route) = (&*self.root, 0, None);
        loop {
            match trie {
                Trie::Leaf(entries) => return entries.get(key),
                Trie::Branch(children) => {
                    trie = &children[route.get_or_insert_with(|| Route::of(key)).at(depth)]
                }
            }
            depth += 1;
        }
    }

    /// Returns whether a key has a value.
    pub fn contains_key<Q: Eq + Hash + ?Sized>(&self, key: &Q) -> bool
    where
        K: Borrow<Q>,
    {
        self.get(key).is_some()
    }

    /// Returns the keys that were added, changed or removed, each once. It skips all parts that both maps share.
    #[must_use]
    pub fn changed_since<'a>(&'a self, before: &'a Self) -> Vec<&'a K>
    where
        V: PartialEq,
    {
        let (mut changed, mut pending) = (Vec::new(), vec![(&self.root, &before.root)]);
        while let Some((new, old)) = pending.pop() {
            match (&**new, &**old) {
                _ if Arc::ptr_eq(new, old) => {}
                (Trie::Branch(new), Trie::Branch(old)) => pending.extend(new.iter().zip(old)),
                (new, old) => {
                    let written =
                        Iter::below(new).filter(|(key, value)| before.get(*key) != Some(*value));
                    let removed = Iter::below(old).filter(|(key, _)| !self.contains_key(*key));
                    changed.extend(written.chain(removed).map(|(key, _)| key));
                }
            }
        }
        changed
    }
}

impl<K: Clone + Eq + Hash, V: Clone> SharedMap<K, V> {
    fn leaf_mut(&mut self, key: &K) -> &mut HashMap<K, V> {
        Arc::make_mut(&mut self.root).leaf_mut(&Route::of(key), 0)
    }

    /// Sets the value of a key, and returns the earlier one.
    pub fn insert(&mut self, key: K, value: V) -> Option<V> {
        let before = self.leaf_mut(&key).insert(key, value);
        self.len += usize::from(before.is_none());
        before
    }

    /// Removes a key, and returns its value.
    pub fn remove(&mut self, key: &K) -> Option<V> {
        self.get(key)?;
        self.len -= 1;
        self.leaf_mut(key).remove(key)
    }

    /// Returns the value of a key for a change.
    pub fn get_mut(&mut self, key: &K) -> Option<&mut V> {
        self.get(key)?;
        self.leaf_mut(key).get_mut(key)
    }

    /// The same, after inserting a missing value.
    pub fn get_or_insert_with(&mut self, key: K, value: impl FnOnce() -> V) -> &mut V {
        let leaf = Arc::make_mut(&mut self.root).leaf_mut(&Route::of(&key), 0);
        leaf.entry(key).or_insert_with(|| {
            self.len += 1;
            value()
        })
    }
}

/// The entries of a [`SharedMap`].
#[derive(Clone)]
pub struct Iter<'a, K, V> {
    leaf: hash_map::Iter<'a, K, V>,
    pending: Vec<&'a Trie<K, V>>,
}

/// The keys or the values of a [`SharedMap`].
pub type Projected<'a, K, V, T> = std::iter::Map<Iter<'a, K, V>, fn((&'a K, &'a V)) -> &'a T>;

impl<'a, K, V> Iter<'a, K, V> {
    fn below(trie: &'a Trie<K, V>) -> Self {
        Self {
            leaf: hash_map::Iter::default(),
            pending: vec![trie],
        }
    }
}

impl<'a, K, V> Iterator for Iter<'a, K, V> {
    type Item = (&'a K, &'a V);

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            if let Some(entry) = self.leaf.next() {
                return Some(entry);
            }
            match self.pending.pop()? {
                Trie::Leaf(entries) => self.leaf = entries.iter(),
                Trie::Branch(children) => {
                    self.pending.extend(children.iter().map(|child| &**child))
                }
            }
        }
    }
}

impl<'a, K, V> IntoIterator for &'a SharedMap<K, V> {
    type Item = (&'a K, &'a V);
    type IntoIter = Iter<'a, K, V>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter()
    }
}

impl<K, V> Default for SharedMap<K, V> {
    fn default() -> Self {
        Self::new()
    }
}

impl<K: fmt::Debug, V: fmt::Debug> fmt::Debug for SharedMap<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self).finish()
    }
}

impl<K: Eq + Hash, V: PartialEq> PartialEq for SharedMap<K, V> {
    fn eq(&self, other: &Self) -> bool {
        self.len == other.len && self.changed_since(other).is_empty()
    }
}

impl<K: Eq + Hash, V: Eq> Eq for SharedMap<K, V> {}

impl<K: Eq + Hash, V> Index<&K> for SharedMap<K, V> {
    type Output = V;

    #[expect(clippy::expect_used, reason = "indexing panics, as that of any map")]
    fn index(&self, key: &K) -> &V {
        self.get(key).expect("the map has the key")
    }
}

impl<K: Clone + Eq + Hash, V: Clone> Extend<(K, V)> for SharedMap<K, V> {
    fn extend<A: IntoIterator<Item = (K, V)>>(&mut self, entries: A) {
        for (key, value) in entries {
            self.insert(key, value);
        }
    }
}

impl<K: Clone + Eq + Hash, V: Clone> FromIterator<(K, V)> for SharedMap<K, V> {
    fn from_iter<A: IntoIterator<Item = (K, V)>>(entries: A) -> Self {
        let mut map = Self::new();
        map.extend(entries);
        map
    }
}

impl<K: Clone + Eq + Hash, V: Clone, const N: usize> From<[(K, V); N]> for SharedMap<K, V> {
    fn from(entries: [(K, V); N]) -> Self {
        Self::from_iter(entries)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(24))]
        #[test]
        fn clones_keep_their_contents_and_name_what_has_changed(
            batches in prop::collection::vec(prop::collection::vec((0..1_500_u16, 0..5_u8), 0..400), 1..8),
        ) {
            let (mut map, mut plain) = (SharedMap::new(), BTreeMap::new());
            for batch in batches {
                let (before, plain_before) = (map.clone(), plain.clone());
                for (key, value) in batch {
                    match value {
                        0 => prop_assert_eq!(map.remove(&key), plain.remove(&key)),
                        1 => prop_assert_eq!(map.get_or_insert_with(key, || 1), plain.entry(key).or_insert(1)),
                        _ => prop_assert_eq!(map.insert(key, value), plain.insert(key, value)),
                    }
                }
                for (map, plain) in [(&map, &plain), (&before, &plain_before)] {
                    prop_assert_eq!(map.len(), plain.len());
                    prop_assert_eq!(BTreeMap::from_iter(map), BTreeMap::from_iter(plain));
                }
                let mut changed = Vec::from_iter(map.changed_since(&before).into_iter().copied());
                changed.sort_unstable();
                prop_assert_eq!(changed, Vec::from_iter((0..1_500).filter(|key| plain.get(key) != plain_before.get(key))));
            }
        }
    }

    #[test]
    fn a_write_after_a_clone_copies_one_leaf() {
        let value = Arc::new(());
        let mut map: SharedMap<_, _> = (0..20_000_u32)
            .map(|key| (key.to_be_bytes(), Arc::clone(&value)))
            .collect();
        let (_snapshot, copies) = (map.clone(), Arc::strong_count(&value));
        map.insert([0; 4], Arc::default());
        assert!(Arc::strong_count(&value) - copies <= LEAF_ENTRIES_MAX);
    }
}

//! A copy-on-write B+ tree.
//!
//! Its nodes have almost no spare capacity, unlike those of `BTreeMap` and `imbl`: these maps are most of a large agent's memory.
//! Removals delete empty nodes, and merge none.

use std::borrow::Borrow;
use std::cmp::Ordering;
use std::fmt;
use std::ops::{Index, RangeInclusive};
use std::sync::Arc;

/// Entries of a leaf, and children of a branch. The first write after a clone copies one node of each level.
const WIDTH_MAX: usize = 64;
/// A full leaf grows by so many entries.
const GROWTH: usize = 4;

/// An ordered map whose clones share all parts that neither has changed.
#[derive(Clone)]
pub struct SharedMap<K, V> {
    root: Arc<Tree<K, V>>,
    len: usize,
}

#[derive(Clone)]
enum Tree<K, V> {
    /// Only the root can be empty.
    Leaf(Vec<(K, V)>),
    /// Each key separates two children: it is above all keys of the one before, and not above any of the next.
    Branch(Vec<K>, Vec<Arc<Self>>),
}

fn child_for<K: Borrow<Q>, Q: Ord + ?Sized>(bounds: &[K], key: &Q) -> usize {
    bounds.partition_point(|bound| bound.borrow() <= key)
}

fn search<K: Borrow<Q>, V, Q: Ord + ?Sized>(entries: &[(K, V)], key: &Q) -> Result<usize, usize> {
    entries.binary_search_by(|(held, _)| held.borrow().cmp(key))
}

impl<K, V> Tree<K, V> {
    const fn width(&self) -> usize {
        match self {
            Self::Leaf(entries) => entries.len(),
            Self::Branch(_, children) => children.len(),
        }
    }

    fn height(&self) -> usize {
        match self {
            Self::Leaf(_) => 0,
            Self::Branch(_, children) => 1 + children[0].height(),
        }
    }
}

impl<K: Clone + Ord, V: Clone> Tree<K, V> {
    /// Returns the upper half of a full node, and the key that separates it.
    fn split(&mut self) -> (K, Self) {
        const HALF: usize = WIDTH_MAX / 2;
        match self {
            Self::Leaf(entries) => {
                let upper = entries.split_off(HALF);
                entries.shrink_to_fit();
                (upper[0].0.clone(), Self::Leaf(upper))
            }
            Self::Branch(bounds, children) => {
                let upper = Self::Branch(bounds.split_off(HALF), children.split_off(HALF));
                (bounds.remove(HALF - 1), upper)
            }
        }
    }

    /// Returns the leaf of a key, which no clone shares. It splits the full nodes below this one on its way.
    fn leaf_mut(&mut self, key: &K) -> &mut Vec<(K, V)> {
        match self {
            Self::Leaf(entries) => entries,
            Self::Branch(bounds, children) => {
                let mut place = child_for(bounds, key);
                if children[place].width() >= WIDTH_MAX {
                    let (bound, upper) = Arc::make_mut(&mut children[place]).split();
                    children.insert(place + 1, Arc::new(upper));
                    bounds.insert(place, bound);
                    place += usize::from(bounds[place] <= *key);
                }
                Arc::make_mut(&mut children[place]).leaf_mut(key)
            }
        }
    }

    fn remove(&mut self, key: &K) -> Option<V> {
        match self {
            Self::Leaf(entries) => {
                let place = search(entries, key).ok()?;
                Some(entries.remove(place).1)
            }
            Self::Branch(bounds, children) => {
                let place = child_for(bounds, key);
                let value = Arc::make_mut(&mut children[place]).remove(key);
                if children[place].width() == 0 {
                    children.remove(place);
                    if !bounds.is_empty() {
                        bounds.remove(place.saturating_sub(1));
                    }
                }
                value
            }
        }
    }
}

impl<K, V> SharedMap<K, V> {
    /// Creates an empty map.
    #[must_use]
    pub fn new() -> Self {
        Self {
            root: Arc::new(Tree::Leaf(Vec::new())),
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

    /// Returns the entries, in the order of their keys.
    #[must_use]
    pub fn iter(&self) -> Iter<'_, K, V> {
        Iter {
            leaf: &[],
            pending: vec![std::slice::from_ref(&self.root)],
        }
    }

    /// Returns the keys, in order.
    pub fn keys<'a>(&'a self) -> Projected<'a, K, V, K> {
        self.iter().map(|(key, _): (&'a K, &'a V)| key)
    }

    /// Returns the values, in the order of their keys.
    pub fn values<'a>(&'a self) -> Projected<'a, K, V, V> {
        self.iter().map(|(_, value): (&'a K, &'a V)| value)
    }
}

impl<K: Ord, V> SharedMap<K, V> {
    /// Returns the value of a key.
    pub fn get<Q: Ord + ?Sized>(&self, key: &Q) -> Option<&V>
    where
        K: Borrow<Q>,
    {
        let mut tree = &*self.root;
        loop {
            match tree {
                Tree::Leaf(entries) => return Some(&entries[search(entries, key).ok()?].1),
                Tree::Branch(bounds, children) => tree = &children[child_for(bounds, key)],
            }
        }
    }

    /// Returns whether a key has a value.
    pub fn contains_key<Q: Ord + ?Sized>(&self, key: &Q) -> bool
    where
        K: Borrow<Q>,
    {
        self.get(key).is_some()
    }

    /// Returns the entries from this key on.
    pub fn iter_from(&self, first: &K) -> Iter<'_, K, V> {
        let (mut tree, mut pending) = (&*self.root, Vec::new());
        loop {
            match tree {
                Tree::Leaf(entries) => {
                    let leaf = &entries[entries.partition_point(|(key, _)| key < first)..];
                    return Iter { leaf, pending };
                }
                Tree::Branch(bounds, children) => {
                    let place = child_for(bounds, first);
                    pending.push(&children[place + 1..]);
                    tree = &children[place];
                }
            }
        }
    }

    /// Returns the entries with these keys.
    pub fn range(&self, keys: RangeInclusive<K>) -> impl Iterator<Item = (&K, &V)> {
        self.iter_from(keys.start())
            .take_while(move |(key, _)| *key <= keys.end())
    }
}

impl<K: Ord, V: PartialEq> SharedMap<K, V> {
    /// Returns the keys that were added, changed or removed, in order. It skips all parts that both maps share.
    #[must_use]
    pub fn changed_since<'a>(&'a self, before: &'a Self) -> Vec<&'a K> {
        let (mut new, mut old) = (self.iter(), before.iter());
        std::iter::from_fn(|| new.next_difference(&mut old)).collect()
    }

    /// Frees this map's own memory if the other one has the same entries.
    pub fn share_with(&mut self, other: &Self) {
        if self == other {
            self.root = Arc::clone(&other.root);
        }
    }
}

fn insert_at<T>(leaf: &mut Vec<T>, place: usize, entry: T) {
    if leaf.len() == leaf.capacity() {
        leaf.reserve_exact(GROWTH);
    }
    leaf.insert(place, entry);
}

impl<K: Clone + Ord, V: Clone> SharedMap<K, V> {
    /// Returns the leaf of a key, and the map's length.
    fn leaf_mut(&mut self, key: &K) -> (&mut Vec<(K, V)>, &mut usize) {
        if self.root.width() >= WIDTH_MAX {
            self.root = Arc::new(Tree::Branch(Vec::new(), vec![Arc::clone(&self.root)]));
        }
        (Arc::make_mut(&mut self.root).leaf_mut(key), &mut self.len)
    }

    /// Sets the value of a key, and returns the earlier one.
    pub fn insert(&mut self, key: K, value: V) -> Option<V> {
        let (leaf, len) = self.leaf_mut(&key);
        match search(leaf, &key) {
            Ok(place) => Some(std::mem::replace(&mut leaf[place].1, value)),
            Err(place) => {
                *len += 1;
                insert_at(leaf, place, (key, value));
                None
            }
        }
    }

    /// Sets the value of a key, and returns whether that is a change. Otherwise the map goes on sharing its memory.
    pub fn set(&mut self, key: K, value: V) -> bool
    where
        V: PartialEq,
    {
        let is_new = self.get(&key) != Some(&value);
        if is_new {
            self.insert(key, value);
        }
        is_new
    }

    /// Removes a key, and returns its value.
    pub fn remove(&mut self, key: &K) -> Option<V> {
        self.get(key)?;
        self.len -= 1;
        let value = Arc::make_mut(&mut self.root).remove(key);
        while let Tree::Branch(_, children) = &*self.root
            && let [only] = &children[..]
        {
            self.root = Arc::clone(only);
        }
        value
    }

    /// Returns the value of a key for a change.
    pub fn get_mut(&mut self, key: &K) -> Option<&mut V> {
        self.get(key)?;
        let (leaf, _) = self.leaf_mut(key);
        let place = search(leaf, key).ok()?;
        Some(&mut leaf[place].1)
    }

    /// The same, after inserting a missing value.
    pub fn get_or_insert_with(&mut self, key: K, value: impl FnOnce() -> V) -> &mut V {
        let (leaf, len) = self.leaf_mut(&key);
        let place = search(leaf, &key).unwrap_or_else(|place| {
            *len += 1;
            insert_at(leaf, place, (key, value()));
            place
        });
        &mut leaf[place].1
    }
}

impl<K: Clone + Ord> SharedMap<K, u32> {
    /// Counts a key once more, or once less; it goes at zero. Returns whether it has come or gone.
    pub fn count(&mut self, key: K, is_added: bool) -> bool {
        let before = self.get(&key).copied().unwrap_or(0);
        match if is_added {
            before + 1
        } else {
            before.saturating_sub(1)
        } {
            0 => self.remove(&key).is_some(),
            count => self.insert(key, count).is_none(),
        }
    }
}

/// The entries of a [`SharedMap`].
#[derive(Clone)]
pub struct Iter<'a, K, V> {
    leaf: &'a [(K, V)],
    /// The later nodes of each level, the lowest level last.
    pending: Vec<&'a [Arc<Tree<K, V>>]>,
}

/// The keys or the values of a [`SharedMap`].
pub type Projected<'a, K, V, T> = std::iter::Map<Iter<'a, K, V>, fn((&'a K, &'a V)) -> &'a T>;

impl<'a, K, V> Iter<'a, K, V> {
    /// Returns the next node, once the present leaf has ended.
    fn next_node(&mut self) -> Option<&'a Tree<K, V>> {
        while self.leaf.is_empty() {
            let level: &'a [_] = self.pending.last()?;
            match level.first() {
                Some(node) => return Some(node),
                None => _ = self.pending.pop(),
            }
        }
        None
    }

    fn skip_node(&mut self) {
        if let Some(level) = self.pending.last_mut() {
            level.split_off_first();
        }
    }

    fn enter(&mut self, next: &'a Tree<K, V>) {
        self.skip_node();
        match next {
            Tree::Leaf(entries) => self.leaf = entries,
            Tree::Branch(_, children) => self.pending.push(children),
        }
    }

    /// Advances both to the next key at which they differ. After a difference they meet again at the end of the next shared leaf.
    fn next_difference(&mut self, other: &mut Self) -> Option<&'a K>
    where
        K: Ord,
        V: PartialEq,
    {
        loop {
            match (self.next_node(), other.next_node()) {
                (Some(one), Some(two)) if std::ptr::eq(one, two) => {
                    self.skip_node();
                    other.skip_node();
                }
                (Some(one), two) if two.is_none_or(|two| one.height() >= two.height()) => {
                    self.enter(one)
                }
                (_, Some(two)) => other.enter(two),
                _ => {
                    let differing = match (self.leaf.first(), other.leaf.first()) {
                        (Some(one), Some(two)) => match one.0.cmp(&two.0) {
                            Ordering::Less => self.next(),
                            Ordering::Greater => other.next(),
                            Ordering::Equal => {
                                self.next().and(other.next()).filter(|_| one.1 != two.1)
                            }
                        },
                        _ => Some(self.next().or_else(|| other.next())?),
                    };
                    if let Some((key, _)) = differing {
                        return Some(key);
                    }
                }
            }
        }
    }
}

impl<'a, K, V> Iterator for Iter<'a, K, V> {
    type Item = (&'a K, &'a V);

    fn next(&mut self) -> Option<Self::Item> {
        while let Some(node) = self.next_node() {
            self.enter(node);
        }
        self.leaf.split_off_first().map(|(key, value)| (key, value))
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

impl<K: Ord, V: PartialEq> PartialEq for SharedMap<K, V> {
    fn eq(&self, other: &Self) -> bool {
        self.len == other.len && self.iter().next_difference(&mut other.iter()).is_none()
    }
}

impl<K: Ord, V: Eq> Eq for SharedMap<K, V> {}

impl<K: Ord, V> Index<&K> for SharedMap<K, V> {
    type Output = V;

    #[expect(clippy::expect_used, reason = "indexing panics, as that of any map")]
    fn index(&self, key: &K) -> &V {
        self.get(key).expect("the map has the key")
    }
}

impl<K: Clone + Ord, V: Clone> Extend<(K, V)> for SharedMap<K, V> {
    fn extend<A: IntoIterator<Item = (K, V)>>(&mut self, entries: A) {
        for (key, value) in entries {
            self.insert(key, value);
        }
    }
}

impl<K: Clone + Ord, V: Clone> FromIterator<(K, V)> for SharedMap<K, V> {
    fn from_iter<A: IntoIterator<Item = (K, V)>>(entries: A) -> Self {
        let mut map = Self::new();
        map.extend(entries);
        map
    }
}

impl<K: Clone + Ord, V: Clone, const N: usize> From<[(K, V); N]> for SharedMap<K, V> {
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
            batches in prop::collection::vec(prop::collection::vec((0..6_000_u16, 0..5_u8), 0..1_600), 1..8),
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
                    prop_assert!(map.iter().eq(plain) && map.range(300..=700).eq(plain.range(300..=700)));
                }
                let changed = Vec::from_iter(map.changed_since(&before).into_iter().copied());
                prop_assert_eq!(changed, Vec::from_iter((0..6_000).filter(|key| plain.get(key) != plain_before.get(key))));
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
        assert!(Arc::strong_count(&value) - copies <= WIDTH_MAX);
    }

    #[test]
    fn a_map_shrinks_to_nothing_from_any_end() {
        for step in [1, 7, 2_999] {
            let mut map: SharedMap<_, _> = (0..3_000).map(|key| (key, ())).collect();
            for key in (0..3_000).map(|place| place * step % 3_000) {
                let before = map.clone();
                assert_eq!(map.remove(&key), Some(()));
                assert_eq!(map.changed_since(&before), [&key]);
            }
            assert_eq!(map.iter().count(), 0);
            assert!(map.insert(1, ()).is_none() && map.contains_key(&1));
        }
    }

    #[test]
    fn a_comparison_reads_only_the_leaves_around_a_change() {
        // These values differ from themselves, so the result names each entry that was read.
        let mut map: SharedMap<_, _> = (0..20_000).map(|key| (key * 100, f32::NAN)).collect();
        let before = map.clone();
        map.extend((501..599).map(|key| (key, 0.0)));
        for key in 9_000..9_100 {
            map.remove(&(key * 100));
        }
        assert!(map.changed_since(&before).len() < 200 + 4 * WIDTH_MAX);
    }
}

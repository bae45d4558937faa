//! The ordered index of keys. Its leaves have a limited size and count their live keys, so counting a range costs by
//! leaves, not by keys. They are filled more densely than a `BTreeMap`'s nodes. A key is stored in its versions only.

use std::ops::{Bound, Range};

use bytes::Bytes;
use memchr::memchr_iter;
use smallvec::SmallVec;

use crate::version::Version;

/// Versions of one key in order, at least one. Most keys have exactly one.
pub(crate) type Versions = SmallVec<Version, 2>;

/// Keys of one leaf. A fuller leaf is split.
#[cfg(not(test))]
const MAX_LEAF_KEYS: usize = 128;
/// Small in tests, so that leaves are split and removed.
#[cfg(test)]
const MAX_LEAF_KEYS: usize = 4;

/// Position of a key, whether it exists or not.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Place {
    leaf: usize,
    entry: usize,
}

/// Keys that are next to each other.
#[derive(Debug, Default)]
struct Leaf {
    entries: Vec<Versions>,
    /// One byte for each key, from its content. A search compares these first. So it looks at few keys, which are
    /// spread over the memory.
    marks: Vec<u8>,
    /// Number of live keys.
    live: u32,
}

/// All keys with their versions, in order.
#[derive(Debug, Default)]
pub(crate) struct Index {
    /// No leaf is empty.
    leaves: Vec<Leaf>,
    /// For each leaf a lower bound of its keys. The first leaf's counts as the lowest of all.
    lowest: Vec<Bytes>,
    len: usize,
    /// Expected position of the next key, because keys often arrive in order.
    next: Option<Place>,
}

/// Whether the newest version of a key is a value.
fn lives(versions: &Versions) -> bool {
    versions
        .last()
        .is_some_and(|version| !version.is_tombstone())
}

/// The key that has these versions.
pub(crate) fn key_of(versions: &[Version]) -> &[u8] {
    versions.first().map_or(&[], Version::key)
}

/// One byte from a key's content. Neighbouring keys seldom get the same one, however similar they are, because each
/// eight bytes change all higher bits.
fn mark(key: &[u8]) -> u8 {
    const ODD: u64 = 0x9E37_79B9_7F4A_7C15;
    let (words, rest) = key.as_chunks();
    let mut last = [0; 8];
    for (to, from) in last.iter_mut().zip(rest) {
        *to = *from;
    }
    let mixed = words.iter().chain([&last]).fold(0_u64, |mixed, word| {
        (mixed.rotate_left(32) ^ u64::from_le_bytes(*word)).wrapping_mul(ODD)
    });
    mixed.to_be_bytes()[0]
}

impl Leaf {
    fn with_room() -> Self {
        Self {
            entries: Vec::with_capacity(MAX_LEAF_KEYS),
            marks: Vec::with_capacity(MAX_LEAF_KEYS),
            live: 0,
        }
    }

    /// `at` is at most the number of entries.
    fn insert(&mut self, at: usize, versions: Versions) {
        self.live += u32::from(lives(&versions));
        self.marks.insert(at, mark(key_of(&versions)));
        self.entries.insert(at, versions);
    }

    /// Removes and returns all keys from `at` on.
    fn split_off(&mut self, at: usize) -> Self {
        let mut upper = Self::with_room();
        upper.entries.extend(self.entries.drain(at..));
        upper.marks.extend(self.marks.drain(at..));
        upper.live = upper
            .entries
            .iter()
            .map(|entry| u32::from(lives(entry)))
            .sum();
        self.live -= upper.live;
        upper
    }

    fn position(&self, key: &[u8]) -> Option<usize> {
        memchr_iter(mark(key), &self.marks).find(|at| {
            self.entries
                .get(*at)
                .is_some_and(|entry| key_of(entry) == key)
        })
    }
}

impl Index {
    /// Adds a key that is greater than all existing ones.
    pub(crate) fn push_last(&mut self, versions: Versions) {
        self.len += 1;
        match self.leaves.last_mut() {
            Some(leaf) if leaf.entries.len() < MAX_LEAF_KEYS => {
                leaf.insert(leaf.entries.len(), versions);
            }
            _ => {
                self.lowest.push(Bytes::copy_from_slice(key_of(&versions)));
                let mut leaf = Leaf::with_room();
                leaf.insert(0, versions);
                self.leaves.push(leaf);
            }
        }
    }

    /// Number of keys, including deleted ones.
    #[cfg(test)]
    pub(crate) const fn len(&self) -> usize {
        self.len
    }

    pub(crate) fn get(&self, key: &[u8]) -> Option<&Versions> {
        let leaf = self.leaves.get(self.leaf_of(key))?;
        leaf.entries.get(leaf.position(key)?)
    }

    /// Changes a key's versions and removes the key if none are left. Returns `None` if there is no such key.
    pub(crate) fn update<T>(
        &mut self,
        key: &[u8],
        change: impl FnOnce(&mut Versions) -> T,
    ) -> Option<T> {
        let number = self.leaf_of(key);
        let leaf = self.leaves.get_mut(number)?;
        let at = leaf.position(key)?;
        let versions = leaf.entries.get_mut(at)?;
        leaf.live -= u32::from(lives(versions));
        let changed = change(versions);
        leaf.live += u32::from(lives(versions));
        if versions.is_empty() {
            leaf.entries.remove(at);
            leaf.marks.remove(at);
            self.len -= 1;
            if leaf.entries.is_empty() {
                self.leaves.remove(number);
                self.lowest.remove(number);
            }
        }
        Some(changed)
    }

    /// Adds a key that does not exist yet.
    pub(crate) fn insert(&mut self, versions: Versions) {
        let key = key_of(&versions);
        let (Ok(place) | Err(place)) = self.find(key);
        let place = self.make_room(place, key);
        let Some(leaf) = self.leaves.get_mut(place.leaf) else {
            return;
        };
        leaf.insert(place.entry, versions);
        self.len += 1;
        self.next = Some(Place {
            entry: place.entry + 1,
            ..place
        });
    }

    /// Position for a new key, after splitting its leaf if that was full.
    fn make_room(&mut self, place: Place, key: &[u8]) -> Place {
        let (number, at, upper) = match self.leaves.get_mut(place.leaf) {
            Some(leaf) if leaf.entries.len() < MAX_LEAF_KEYS => return place,
            Some(leaf) => {
                // Keys in order fill the lower half. If it were split in the middle, every leaf behind would stay half
                // empty.
                let keys = leaf.entries.len();
                let goes_on = self.next == Some(place) || place.entry == keys;
                let at = if goes_on { place.entry } else { keys / 2 };
                (place.leaf + 1, at, leaf.split_off(at))
            }
            None => (0, 0, Leaf::with_room()),
        };
        let lowest = upper.entries.first().map_or(key, |entry| key_of(entry));
        self.lowest.insert(number, Bytes::copy_from_slice(lowest));
        let is_new = upper.entries.is_empty();
        self.leaves.insert(number, upper);
        if is_new || place.entry > at {
            return Place {
                leaf: number,
                entry: place.entry - at,
            };
        }
        place
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Versions> {
        self.leaves.iter().flat_map(|leaf| &leaf.entries)
    }

    /// Keys within bounds, in order.
    pub(crate) fn range<'a>(
        &'a self,
        bounds: (Bound<&[u8]>, Bound<&[u8]>),
    ) -> impl Iterator<Item = &'a Versions> + use<'a> {
        let Range { start, end } = self.places(bounds);
        self.leaves_of(start, end).flat_map(|(_, entries)| entries)
    }

    /// Number of live keys within bounds.
    pub(crate) fn count_live(&self, bounds: (Bound<&[u8]>, Bound<&[u8]>)) -> usize {
        let Range { start, end } = self.places(bounds);
        self.leaves_of(start, end)
            .map(|(leaf, entries)| {
                if entries.len() == leaf.entries.len() {
                    return usize::try_from(leaf.live).unwrap_or(usize::MAX);
                }
                entries.iter().filter(|versions| lives(versions)).count()
            })
            .sum()
    }

    /// Each leaf between two positions, with its entries between them.
    fn leaves_of(&self, start: Place, end: Place) -> impl Iterator<Item = (&Leaf, &[Versions])> {
        let last = end.leaf.saturating_add(1).min(self.leaves.len());
        let numbers = start.leaf..last.max(start.leaf);
        numbers.filter_map(move |number| {
            let leaf = self.leaves.get(number)?;
            let from = if number == start.leaf { start.entry } else { 0 };
            let to = if number == end.leaf {
                end.entry
            } else {
                leaf.entries.len()
            };
            Some((leaf, leaf.entries.get(from..to).unwrap_or_default()))
        })
    }

    fn places(&self, (start, end): (Bound<&[u8]>, Bound<&[u8]>)) -> Range<Place> {
        let nowhere = Place {
            leaf: self.leaves.len(),
            entry: 0,
        };
        let after = |place: Place| Place {
            entry: place.entry + 1,
            ..place
        };
        let start = match start {
            Bound::Unbounded => Place { leaf: 0, entry: 0 },
            Bound::Included(key) => self.find(key).unwrap_or_else(|place| place),
            Bound::Excluded(key) => self.find(key).map_or_else(|place| place, after),
        };
        let end = match end {
            Bound::Unbounded => nowhere,
            Bound::Included(key) => self.find(key).map_or_else(|place| place, after),
            Bound::Excluded(key) => self.find(key).unwrap_or_else(|place| place),
        };
        start..end.max(start)
    }

    /// Number of the leaf for a key, whether the key exists or not.
    fn leaf_of(&self, key: &[u8]) -> usize {
        let above = self.lowest.partition_point(|lowest| lowest <= key);
        above.saturating_sub(1)
    }

    /// Position of a key, or the position where it would be.
    fn find(&self, key: &[u8]) -> Result<Place, Place> {
        let leaf = self.leaf_of(key);
        let entries = self.leaves.get(leaf).map_or(&[][..], |leaf| &leaf.entries);
        entries
            .binary_search_by(|entry| key_of(entry).cmp(key))
            .map(|entry| Place { leaf, entry })
            .map_err(|entry| Place { leaf, entry })
    }

    /// Checks the invariants between leaves. Walks over everything.
    ///
    /// # Errors
    /// A text that names what is broken.
    pub(crate) fn check(&self) -> Result<(), String> {
        if self.leaves.len() != self.lowest.len() {
            return Err("leaves of the index are described wrong".to_owned());
        }
        let mut all = 0;
        for (number, (leaf, lowest)) in self.leaves.iter().zip(&self.lowest).enumerate() {
            let keys = || leaf.entries.iter().map(|versions| key_of(versions));
            if number > 0 && keys().next().is_none_or(|key| key < lowest) {
                return Err(format!("a leaf of the index has keys below {lowest:?}"));
            }
            if leaf.entries.is_empty() || leaf.entries.len() > MAX_LEAF_KEYS {
                return Err(format!(
                    "a leaf of the index has {} keys",
                    leaf.entries.len()
                ));
            }
            if !keys().map(mark).eq(leaf.marks.iter().copied()) {
                return Err("a leaf's marks are not those of its keys".to_owned());
            }
            let counted = leaf
                .entries
                .iter()
                .filter(|versions| lives(versions))
                .count();
            if usize::try_from(leaf.live) != Ok(counted) {
                return Err(format!(
                    "a leaf counts {} keys that live, it has {counted}",
                    leaf.live
                ));
            }
            all += leaf.entries.len();
        }
        if all != self.len {
            return Err(format!("the index counts {} keys, it has {all}", self.len));
        }
        if !self.iter().is_sorted_by(|a, b| key_of(a) < key_of(b)) {
            return Err("keys of the index are out of order".to_owned());
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;

//! A map for keys of several texts, in which a look-up allocates nothing.

use std::collections::HashMap;

/// For tables that each flow reads. Its hash resists chosen keys less than the standard one. So it needs a low limit, unless
/// the keys come from records.
pub type FastMap<K, V> = HashMap<K, V, foldhash::fast::RandomState>;

/// Ends each text of a key. UTF-8 never has this byte.
const END: u8 = 0xff;

/// Values by some texts and some numbers. Its user must limit their count.
#[derive(Debug)]
pub struct ByLabels<V> {
    index: Index,
    values: Vec<V>,
}

/// It is not generic, so it is compiled with this crate's optimisations.
#[derive(Debug, Default)]
struct Index {
    /// The key that was looked up last.
    key: Vec<u8>,
    places: FastMap<Box<[u8]>, usize>,
}

impl Index {
    fn find(&mut self, texts: &[&str], numbers: [u16; 4]) -> Option<usize> {
        self.key.clear();
        let numbers = numbers.map(u16::to_le_bytes);
        self.key.extend_from_slice(numbers.as_flattened());
        for text in texts {
            self.key.extend_from_slice(text.as_bytes());
            self.key.push(END);
        }
        self.places.get(self.key.as_slice()).copied()
    }

    fn add_last(&mut self) -> usize {
        let place = self.places.len();
        self.places.insert(self.key.as_slice().into(), place);
        place
    }
}

impl<V> Default for ByLabels<V> {
    fn default() -> Self {
        Self {
            index: Index::default(),
            values: Vec::new(),
        }
    }
}

impl<V> ByLabels<V> {
    /// Returns the value of a key.
    pub fn get_mut(&mut self, texts: &[&str], numbers: [u16; 4]) -> Option<&mut V> {
        self.values.get_mut(self.index.find(texts, numbers)?)
    }

    /// Returns the value of a key. `new` makes it if there is none.
    pub fn get_or_insert_with(
        &mut self,
        texts: &[&str],
        numbers: [u16; 4],
        new: impl FnOnce() -> V,
    ) -> &mut V {
        let place = self.index.find(texts, numbers).unwrap_or_else(|| {
            self.values.push(new());
            self.index.add_last()
        });
        &mut self.values[place]
    }

    /// Returns the number of values.
    #[must_use]
    pub fn count(&self) -> usize {
        self.values.len()
    }

    /// Removes all values, and returns them.
    pub fn take(&mut self) -> Vec<V> {
        self.index.places.clear();
        std::mem::take(&mut self.values)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_differ_by_their_numbers_and_by_where_texts_end() {
        let keys: [(&[&str], u16); 5] = [
            (&["ab", "c"], 0),
            (&["a", "bc"], 0),
            (&["abc", ""], 0),
            (&["abc"], 0),
            (&["abc"], 256),
        ];
        let mut map = ByLabels::default();
        for _ in 0..2 {
            assert_eq!(map.get_mut(&["abc"], [0; 4]), None);
            for (texts, number) in keys.repeat(2) {
                *map.get_or_insert_with(texts, [0, 0, 0, number], || 0) += 1;
            }
            assert_eq!(map.take(), [2; 5]);
        }
    }
}

//! The policies of a pod at one point.
//!
//! Each selector has one bit. Its conditions each have that bit in one plane of [`Hits`]. A look-up of a value in the LPM
//! trie `PATHS` returns all conditions that it matches at once. So the cost of a call does not depend on the number of policies.

use crate::fetch::Fetch;

/// 64-bit words in a set of selectors.
pub const WORDS: usize = 4;
/// Limit of selectors in a table.
pub const SELECTORS_MAX: usize = 64 * WORDS;
/// Limit of conditions in a selector.
pub const PLANES: usize = 10;
/// Limit of values that a table compares or shows.
pub const FETCHES_MAX: usize = 64;
/// Limit of texts among them. They must fit into a record.
pub const TEXTS_MAX: usize = 12;
/// One bit for each selector of a table. The selectors of a hook are neighbours within one word.
pub type Selectors = [u64; WORDS];
/// The conditions of which a value matches.
pub type Hits = [Selectors; PLANES];

/// Bytes of a key in `PATHS`, after the prefix length: the plan, the point in 32 bits, the index of the fetch, and the value.
/// A text has a final NUL.
pub const KEY_BYTES: usize = 256;
/// Place of the value in a key.
pub const KEY_TEXT: usize = 13;
/// Added to the index: the text is reversed, so that a postfix is a prefix.
pub const REVERSED: u8 = 128;
/// Added to the index: an ancestor is unknown. This key has no value, and has the hits by which its conditions fail closed.
pub const UNKNOWN: u8 = 64;

/// A value of `TABLES`. It has no padding.
#[repr(C)]
#[derive(Clone, Copy, Debug)]
pub struct Table {
    /// Conditions that hold without a hit: negated and unused ones.
    pub inverted: Hits,
    /// The first selector of each hook.
    pub firsts: Selectors,
    /// The last selector of each hook.
    pub lasts: Selectors,
    /// The selectors that send a signal or deny.
    pub enforcing: Selectors,
    /// The selectors whose matches have an effect.
    pub recorded: Selectors,
    /// One bit for each fetch that is looked up as it is.
    pub compared: u64,
    /// The same for those that are looked up in reverse.
    pub reversed: u64,
    /// The same for those that records carry.
    pub shown: u64,
    /// The same for those on which a rate limit depends.
    pub hashed: u64,
    /// The values.
    pub fetches: [Fetch; FETCHES_MAX],
    /// By selector.
    pub actions: [Action; SELECTORS_MAX],
}

/// The bits of [`Action::tracking`] that are a position.
pub const POSITION: u8 = 15;
/// Makes the process the socket's owner in `SOCKETS`.
pub const TRACK: u8 = 16;
/// Deletes the socket from `SOCKETS`.
pub const UNTRACK: u8 = 32;
/// User space does not want to know the match.
pub const SILENT: u8 = 64;

/// The consequences of a match.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default)]
pub struct Action {
    /// The fetches that make an event differ from an earlier one.
    pub distinct: u64,
    /// Time for which an equal event is not repeated; 0 for none.
    pub quiet_seconds: u32,
    /// The positive error number at a gate; 0 for none.
    pub error: u8,
    /// [`TRACK`] or [`UNTRACK`] with the position of a `sock` among the arguments, and perhaps [`SILENT`]; 0 for none.
    pub tracking: u8,
    /// 0 for none.
    pub signal: u8,
    /// The rate limit ignores so many low bits of the PID and the thread's ID: 0, 32, or 63 for all.
    pub scope_shift: u8,
}

impl Default for Table {
    fn default() -> Self {
        Self {
            inverted: Hits::default(),
            firsts: [0; WORDS],
            lasts: [0; WORDS],
            enforcing: [0; WORDS],
            recorded: [0; WORDS],
            compared: 0,
            reversed: 0,
            shown: 0,
            hashed: 0,
            fetches: [Fetch::default(); FETCHES_MAX],
            actions: [Action::default(); SELECTORS_MAX],
        }
    }
}

impl Table {
    /// Returns the first matching selector of each hook in this word.
    #[inline(always)]
    #[must_use]
    pub fn first_matches(&self, hits: &Hits, word: usize) -> u64 {
        let holds = |plane: usize| hits[plane][word] ^ self.inverted[plane][word];
        let matched = (0..PLANES).fold(u64::MAX, |all, plane| all & holds(plane));
        // The subtraction clears the lowest bit of each hook. Its last bit is set, so nothing is borrowed from the next.
        let closed = matched | self.lasts[word];
        matched & !closed.wrapping_sub(self.firsts[word])
    }
}

//! The newest entries, kept in memory, and the log's bounds.

use std::{
    cmp::{max_by_key, min_by_key},
    collections::VecDeque,
    ops::Range,
};

use bytes::Bytes;
use openraft::{EntryPayload, entry::RaftEntry};

use crate::{
    codec::entry_size_bytes,
    types::{Entry, LogId, Vote},
};

/// Bytes of newest entries kept in memory. Followers and apply read these.
pub(super) const TAIL_BYTES: usize = 16 << 20;
/// Without this limit, the heartbeats of an idle cluster would fill the tail for a month.
const TAIL_ENTRIES: usize = 2_048;
/// A follower's entry is a slice of a receive buffer, which it keeps alive. Smaller entries than this are copied.
const COPIED_BYTES_MAX: usize = 4 << 10;

/// Ends of a log are compared by index alone. A snapshot from the leader may end later but in an earlier term. While a
/// log is read back, terms may belong to entries that were truncated later.
pub(super) fn index(id: &Option<LogId>) -> Option<u64> {
    id.map(|id| id.index)
}

/// Newest entries of a log, in order and without holes.
#[derive(Debug, Clone, Default)]
pub(super) struct Tail {
    pub(super) vote: Option<Vote>,
    pub(super) committed: Option<LogId>,
    pub(super) purged: Option<LogId>,
    /// The last entry's id, or `purged` when there is none.
    pub(super) last: Option<LogId>,
    /// First index of the log, here or on disk.
    pub(super) begin: u64,
    entries: VecDeque<Entry>,
    pub(super) bytes: usize,
    /// First index of a record that was cut off when the previous process ended.
    pub(super) torn: Option<u64>,
}

impl Tail {
    /// First index held here; one past the last if nothing is held.
    pub(super) fn first_index(&self) -> u64 {
        self.entries
            .front()
            .map_or_else(|| self.next_index(), |entry| entry.log_id.index)
    }

    /// The index that the next entry gets.
    pub(super) fn next_index(&self) -> u64 {
        self.last.map_or(0, |last| last.index + 1)
    }

    pub(super) fn push(&mut self, mut entry: Entry) {
        if let EntryPayload::Normal(command) = &mut entry.payload
            && command.batch.len() < COPIED_BYTES_MAX
        {
            command.batch = Bytes::copy_from_slice(&command.batch);
        }
        if self.last.is_none() {
            self.begin = entry.log_id.index;
        }
        self.last = Some(entry.log_id());
        self.bytes += entry_size_bytes(&entry);
        self.entries.push_back(entry);
    }

    /// Drops entries after `keep`.
    pub(super) fn truncate_after(&mut self, keep: Option<LogId>) {
        while let Some(entry) = self
            .entries
            .pop_back_if(|entry| Some(entry.log_id.index) > keep.map(|k| k.index))
        {
            self.bytes = self.bytes.saturating_sub(entry_size_bytes(&entry));
        }
        self.last = max_by_key(self.purged, min_by_key(keep, self.last, index), index);
    }

    /// Forgets all entries. The next one gets `index`.
    pub(super) fn restart(&mut self, index: u64) {
        self.entries.clear();
        self.bytes = 0;
        self.begin = index;
        self.last = index
            .checked_sub(1)
            .map(|last| LogId::new_term_index(0, last));
    }

    /// Drops entries up to `upto`, inclusive.
    pub(super) fn purge(&mut self, upto: LogId) {
        self.purged = self.purged.max(Some(upto));
        self.last = max_by_key(self.last, Some(upto), index);
        self.begin = self.begin.max(upto.index + 1);
        while let Some(entry) = self
            .entries
            .pop_front_if(|entry| entry.log_id.index <= upto.index)
        {
            self.bytes = self.bytes.saturating_sub(entry_size_bytes(&entry));
        }
    }

    /// Forgets the oldest entries below `durable_next` until `max_bytes` and [`TAIL_ENTRIES`] are left.
    pub(super) fn trim(&mut self, durable_next: u64, max_bytes: usize) {
        while self.bytes > max_bytes || self.entries.len() > TAIL_ENTRIES {
            let Some(entry) = self
                .entries
                .pop_front_if(|entry| entry.log_id.index < durable_next)
            else {
                break;
            };
            self.bytes = self.bytes.saturating_sub(entry_size_bytes(&entry));
        }
    }

    /// Held entries of `range`: at least one, and about `max_bytes` at most.
    pub(super) fn read(&self, range: Range<u64>, max_bytes: usize) -> Vec<Entry> {
        let first = self.first_index();
        let start = range.start.max(first) - first;
        let end = range.end.max(first) - first;
        let mut bytes = 0;
        self.entries
            .iter()
            .skip(usize::try_from(start).unwrap_or(usize::MAX))
            .take(usize::try_from(end.saturating_sub(start)).unwrap_or(usize::MAX))
            .take_while(|entry| {
                let fits = bytes == 0 || bytes < max_bytes;
                bytes += entry_size_bytes(entry);
                fits
            })
            .cloned()
            .collect()
    }
}

/// The indexes that openraft's range means, limited to existing ones.
pub(super) fn index_range(
    range: &impl std::ops::RangeBounds<u64>,
    first: u64,
    next: u64,
) -> Range<u64> {
    use std::ops::Bound;
    let start = match range.start_bound() {
        Bound::Included(start) => *start,
        Bound::Excluded(start) => start.saturating_add(1),
        Bound::Unbounded => 0,
    };
    let end = match range.end_bound() {
        Bound::Included(end) => end.saturating_add(1),
        Bound::Excluded(end) => *end,
        Bound::Unbounded => u64::MAX,
    };
    start.max(first)..end.min(next)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::Command;

    #[test]
    fn small_entries_keep_little_memory_once_they_are_durable() {
        let (mut tail, buffer) = (Tail::default(), Bytes::from(vec![0; 8 << 10]));
        for index in 0..10_000 {
            let payload = EntryPayload::Normal(Command::new(buffer.slice(..100)));
            tail.push(Entry::new(LogId::new_term_index(1, index), payload));
        }
        assert!(buffer.is_unique());
        tail.trim(5, TAIL_BYTES);
        assert_eq!(tail.first_index(), 5);
        tail.trim(10_000, TAIL_BYTES);
        assert_eq!(tail.entries.len(), TAIL_ENTRIES);
    }
}

//! Decides about the copy of the store that Kubernetes keeps: its records, whether it or the store is newer, and its restore.
//!
//! A replica selects the records, commits a [`Stamp`] to the store, and only then writes both to Kubernetes. So a store with that
//! stamp, or a later one, has everything that the copy has. This also holds for a snapshot or a survivor of that store.

mod awaited;
pub mod calls;
pub mod layout;
mod restore;
mod selection;
#[cfg(test)]
mod tests;
mod vms;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::{Draft, Reader, Txn};

pub use awaited::{APPLIED_KEY, Recovery, awaited_nodes, plan_awaited};
pub use restore::{Restored, awaits_nodes, plan_restore, warning};
pub use selection::{Records, Selection, merge};
pub use vms::{call_address, copied_vms};

/// Bookkeeping of the copy, which is not copied.
const PREFIX: &str = "clustermesh.io/alloc/copy/";
/// Value: the last [`Stamp`].
const STAMP_KEY: &str = "clustermesh.io/alloc/copy/stamp";
/// Value: the id of the last store that has written the copy.
const WRITER_KEY: &str = "clustermesh.io/alloc/copy/writer";

fn read<T: DeserializeOwned>(reader: &dyn Reader, key: &str) -> Option<T> {
    serde_json::from_slice(&reader.get(key.as_bytes())?.value).ok()
}

fn json(value: &impl Serialize) -> Vec<u8> {
    // Only text and numbers, which serde_json always takes.
    serde_json::to_vec(value).unwrap_or_default()
}

/// A Raft group that writes the copy.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Writer {
    /// `NAME-ID` of its cluster.
    pub cluster: String,
    /// The id of its store.
    pub store_id: u64,
    /// Its generation; 0 if it has none.
    pub generation: u64,
}

/// Identifies one version of the copy.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Stamp {
    /// The group that has written it.
    pub writer: Writer,
    /// Counts the versions of all writers. A failed write does not count, so a group that is cut off cannot get far ahead.
    pub sequence: u64,
    /// The writer's revision.
    pub revision: i64,
    /// The writer's clock. It decides no order.
    pub unix_ms: i64,
}

impl Stamp {
    fn includes(&self, other: &Self) -> bool {
        self.sequence > other.sequence
            || (self.writer.store_id == other.writer.store_id && self.revision >= other.revision)
    }
}

/// The result of comparing store and copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The store counts, and may overwrite the copy.
    Write,
    /// The store lacks changes of the copy.
    Restore,
    /// A later group has taken the copy over.
    Superseded,
}

/// A store's bookkeeping of the copy, at one revision.
#[derive(Clone, Debug)]
pub struct Position {
    /// The last stamp.
    pub stamp: Option<Stamp>,
    /// This group has written the copy, so it may have served clients.
    pub has_written: bool,
    /// The revision that was read.
    pub revision: i64,
    writer: Writer,
    /// Holds until the next stamp.
    guard: Txn,
}

impl Position {
    /// Reads it from the store of `writer`.
    #[must_use]
    pub fn read(reader: &dyn Reader, writer: &Writer) -> Self {
        let mut draft = Draft::new(reader);
        draft.guard(STAMP_KEY);
        Self {
            stamp: read(reader, STAMP_KEY),
            has_written: read(reader, WRITER_KEY) == Some(writer.store_id),
            revision: reader.revision(),
            writer: writer.clone(),
            guard: draft.into_txn(),
        }
    }

    /// Compares the store with `copy`, which must have been read earlier.
    ///
    /// `is_backup`: an operator has restored the copy from a backup. `is_chosen`: an operator has restored the store from a snapshot.
    #[must_use]
    pub fn judge(&self, copy: &Stamp, is_backup: bool, is_chosen: bool) -> Verdict {
        let (own, other) = (&self.writer, &copy.writer);
        let is_foreign = own.store_id != other.store_id;
        if is_foreign && !is_backup && (1..other.generation).contains(&own.generation) {
            return Verdict::Superseded;
        }
        if self
            .stamp
            .as_ref()
            .is_some_and(|stamp| stamp.includes(copy))
        {
            return Verdict::Write;
        }
        match self.has_written {
            true if is_backup => Verdict::Write,
            true if is_foreign => Verdict::Superseded,
            // A renamed cluster begins with an empty store.
            false if is_chosen || own.cluster != other.cluster => Verdict::Write,
            _ => Verdict::Restore,
        }
    }

    /// Plans the stamp for the records of this revision, which are to replace `copy`.
    #[must_use]
    pub fn plan_stamp(&self, copy: Option<&Stamp>, now_unix_ms: i64) -> (Stamp, Txn) {
        let sequence = |stamp: Option<&Stamp>| stamp.map_or(0, |stamp| stamp.sequence);
        let stamp = Stamp {
            writer: self.writer.clone(),
            sequence: sequence(copy)
                .saturating_add(1)
                .max(sequence(self.stamp.as_ref())),
            revision: self.revision,
            unix_ms: now_unix_ms,
        };
        let mut txn = self.guard.clone();
        txn.put(STAMP_KEY, json(&stamp));
        (stamp, txn)
    }

    /// Plans the note that this group has written the copy.
    #[must_use]
    pub fn plan_written(&self) -> Txn {
        let mut txn = Txn::new();
        if !self.has_written {
            txn.put(WRITER_KEY, json(&self.writer.store_id));
        }
        txn
    }
}

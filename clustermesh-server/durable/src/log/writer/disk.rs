//! A log's folder: entries in files of their own, and marks in sled.

use std::{path::Path, sync::Arc};

use super::{
    super::tail::Tail,
    earlier,
    marks::{Marks, Values},
    segments::{Map, Segments},
};
use crate::{
    error::DurableError,
    folder,
    types::{Entry, LogId},
};

const MARKS: &str = "marks";
const SEGMENTS: &str = "segments";

/// An open log, for its writer.
pub(in crate::log) struct Disk {
    marks: Marks,
    segments: Segments,
}

impl Disk {
    /// Whether folder `path` contains a log, or part of one.
    pub(in crate::log) fn is_in(path: &Path) -> bool {
        Marks::exist(&path.join(MARKS)) || path.join(SEGMENTS).exists() || earlier::is_in(path)
    }

    /// Opens or creates the log in folder `path` and reads all of it once.
    pub(in crate::log) fn open(path: &Path) -> Result<(Self, Tail), DurableError> {
        let (marks, segments) = (path.join(MARKS), path.join(SEGMENTS));
        folder::create(path)?;
        let missing = |what: &str| DurableError::Damaged {
            what: "the log".into(),
            path: path.to_owned(),
            reason: format!("its directory {what} is missing"),
        };
        if !Marks::exist(&marks) {
            if earlier::is_in(path) {
                earlier::convert(path, &segments, &marks)?;
            } else if segments.exists() {
                // A replica that has lost its vote could vote twice.
                return Err(missing(MARKS));
            } else {
                Marks::create(&marks, Values::default())?;
            }
        }
        earlier::remove(path)?;
        let (marks, values) = Marks::open(&marks)?;
        let mut tail = Tail::default();
        (tail.vote, tail.committed) = (values.vote, values.committed);
        let segments = if Segments::exist(&segments)? {
            Segments::open(&segments, &mut tail, values.purged)?
        } else if values == Values::default() {
            Segments::create(&segments)?
        } else {
            return Err(missing(SEGMENTS));
        };
        Ok((Self { marks, segments }, tail))
    }

    #[cfg(feature = "flush-only")]
    pub(in crate::log) fn open_flush_only(path: &Path) -> Result<(Self, Tail), DurableError> {
        let (mut disk, tail) = Self::open(path)?;
        disk.marks.flush_only = true;
        Ok((disk, tail))
    }

    /// Positions of the entries in the files.
    pub(in crate::log) fn map(&self) -> Arc<Map> {
        self.segments.map()
    }

    /// Writes consecutive entries and the committed index. They are durable after `sync`.
    pub(super) fn append(
        &mut self,
        entries: &[Entry],
        committed: Option<LogId>,
    ) -> Result<(), DurableError> {
        self.segments.append(entries, committed)
    }

    /// Removes entries after `keep`. Durable after `sync`.
    pub(super) fn truncate_after(
        &mut self,
        keep: Option<LogId>,
        committed: Option<LogId>,
    ) -> Result<(), DurableError> {
        self.segments.truncate_after(keep, committed)
    }

    /// Marks everything up to `upto` as purged, durably, then removes it. Also marks the committed index that the
    /// removed entries contain.
    pub(super) fn purge(
        &mut self,
        upto: LogId,
        committed: Option<LogId>,
    ) -> Result<(), DurableError> {
        self.mark(Values {
            committed,
            purged: Some(upto),
            vote: None,
        })?;
        self.segments.purge(upto)
    }

    /// Saves the given `values` durably, together with the entries that they refer to.
    pub(super) fn mark(&mut self, values: Values) -> Result<(), DurableError> {
        self.segments.sync()?;
        self.marks.save(values)
    }

    /// Makes all that was written durable.
    pub(super) fn sync(&mut self) -> Result<(), DurableError> {
        self.segments.sync()
    }
}

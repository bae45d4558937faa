//! The log's entries, in files that are only ever appended to.
//!
//! Each group of proposals is one record, one write and one `fdatasync`. A truncation is a record too, and purged
//! entries are removed as whole files, so durable data is never changed. Each record says how much was durable before
//! it. This distinguishes a torn record from a damaged one.
//!
//! Entries are not in sled like the marks. There they took a quarter of the servers' processor time, because sled wakes
//! seven threads for each write and rewrites pages. Each start also had to copy and replay the whole log.
//!
//! Records are written as they arrive. So a sync has nothing else to write, and a start reads each byte once.

mod frame;
mod map;
mod recovery;

use std::{
    fs,
    hash::{BuildHasher, RandomState},
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    sync::Arc,
};

pub(in crate::log) use self::map::Map;
use self::{
    map::{Region, Segment},
    recovery::Last,
};
use super::super::tail::Tail;
use crate::{
    codec::{self, Truncation, entry_size_bytes},
    error::DurableError,
    folder, pb,
    types::{Entry, LogId},
};

/// Bytes after which a new file starts.
const SEGMENT_BYTES: usize = 16 << 20;
/// Zeros are written this many bytes ahead of the records. A sync within a file's size does not wait for the file
/// system's journal.
const ROOM_BYTES: usize = 1 << 20;
/// Most bytes of entries in one record. A larger entry gets its own record.
const MAX_RECORD_BYTES: usize = 256 << 10;
/// Larger buffers are freed after use, bytes.
const MAX_KEPT_BUFFER_BYTES: usize = 2 << 20;

/// The files, for the thread that writes them.
pub(super) struct Segments {
    folder: PathBuf,
    map: Arc<Map>,
    /// The file that is being written.
    last: Segment,
    /// Bytes that hold records, bytes that are durable, and the file's size.
    end: usize,
    durable: usize,
    room: usize,
    /// Index of the next entry.
    next_index: u64,
    buffer: Vec<u8>,
}

/// Extension of the log's files.
const NAMED: &str = "log";
/// Extension of a file that is not complete yet.
const UNNAMED: &str = "new";
/// Newest file format that this release reads and writes.
const FORMAT: u32 = 1;

/// The newest entries in a folder of log files, read as at a start: a torn end is cut off. The log's marks are not
/// known here.
///
/// # Errors
/// [`DurableError::Damaged`], [`DurableError::NewerFormat`], or [`DurableError::Io`].
pub fn entries_of(folder: &Path) -> Result<Vec<Entry>, DurableError> {
    let mut tail = Tail::default();
    Segments::open(folder, &mut tail, None)?;
    Ok(tail.read(tail.first_index()..tail.next_index(), usize::MAX))
}

impl Segments {
    /// Starts a log in `folder`, which contains none.
    pub(super) fn create(folder: &Path) -> Result<Self, DurableError> {
        folder::create(folder)?;
        let map = Arc::new(Map::default());
        let (first, end) = begin(folder, 1, 0)?;
        map.add(first.clone(), end);
        let first = Last {
            segment: first,
            end,
            room: end,
        };
        Ok(Self::writing(folder, map, first, 0))
    }

    /// Whether `folder` holds a log.
    pub(super) fn exist(folder: &Path) -> Result<bool, DurableError> {
        Ok(folder.is_dir() && !recovery::files(folder)?.is_empty())
    }

    /// Opens the files in `folder` and adds their entries to `tail`, except purged ones.
    pub(super) fn open(
        folder: &Path,
        tail: &mut Tail,
        purged: Option<LogId>,
    ) -> Result<Self, DurableError> {
        let map = Arc::new(Map::default());
        let last = recovery::replay(folder, &map, tail, purged)?;
        Ok(Self::writing(folder, map, last, tail.next_index()))
    }

    fn writing(folder: &Path, map: Arc<Map>, last: Last, next_index: u64) -> Self {
        Self {
            folder: folder.to_owned(),
            map,
            last: last.segment,
            end: last.end,
            durable: last.end,
            room: last.room,
            next_index,
            buffer: Vec::new(),
        }
    }

    /// Positions of the entries, for readers.
    pub(super) fn map(&self) -> Arc<Map> {
        self.map.clone()
    }

    /// Writes consecutive entries in as few records as possible. They are durable after `sync`. Each record contains
    /// the committed index up to its own end only, because the next record may be lost.
    pub(super) fn append(
        &mut self,
        entries: &[Entry],
        committed: Option<LogId>,
    ) -> Result<(), DurableError> {
        let mut rest = entries;
        while let Some(first) = rest.first() {
            let mut bytes = 0;
            let fits = rest
                .iter()
                .take_while(|entry| {
                    bytes += entry_size_bytes(entry);
                    bytes <= MAX_RECORD_BYTES
                })
                .count();
            let (record, later) = rest.split_at(fits.max(1));
            let last = record.last().map(|entry| entry.log_id);
            let at = self.write(&codec::record_to_pb(None, record, committed.min(last)))?;
            self.map.wrote(Region {
                first_index: first.log_id.index,
                segment: self.last.number,
                at,
            });
            self.next_index = last.map_or(self.next_index, |last| last.index + 1);
            rest = later;
        }
        Ok(())
    }

    /// Records that entries after `keep` are gone. Durable after `sync`.
    pub(super) fn truncate_after(
        &mut self,
        keep: Option<LogId>,
        committed: Option<LogId>,
    ) -> Result<(), DurableError> {
        self.write(&codec::record_to_pb(
            Some(Truncation { keep }),
            &[],
            committed,
        ))?;
        self.next_index = keep.map_or(0, |keep| keep.index + 1);
        self.map.truncate(self.next_index);
        Ok(())
    }

    /// Removes files that contain nothing after `upto`. That index must already be marked as purged, durably.
    pub(super) fn purge(&mut self, upto: LogId) -> Result<(), DurableError> {
        self.next_index = self.next_index.max(upto.index + 1);
        while let Some(path) = self.map.remove_first_before(upto.index + 1) {
            fs::remove_file(&path).map_err(DurableError::io("remove", &path))?;
        }
        Ok(())
    }

    /// Writes a record and returns its position.
    fn write(&mut self, record: &pb::LogRecord) -> Result<usize, DurableError> {
        if self.end >= SEGMENT_BYTES {
            self.begin_next()?;
        }
        frame::encode(record, self.last.salt, self.durable, &mut self.buffer)?;
        let at = self.end;
        let end = at + self.buffer.len();
        let mut written_to = end;
        if end > self.room {
            written_to = end.max(SEGMENT_BYTES.min(end + ROOM_BYTES));
            self.room = written_to;
        }
        self.buffer.resize(written_to - at, 0);
        self.last
            .file
            .write_all_at(&self.buffer, at as u64)
            .map_err(DurableError::io("write", &self.last.path))?;
        self.end = end;
        self.map.grew(end);
        // The padding would stay resident on a server that only ever writes small records.
        if written_to > end || self.buffer.capacity() > MAX_KEPT_BUFFER_BYTES {
            self.buffer = Vec::new();
        }
        Ok(at)
    }

    /// Ends the last file after its records. That is durable before another file starts.
    fn begin_next(&mut self) -> Result<(), DurableError> {
        let Segment { file, path, .. } = &self.last;
        file.set_len(self.end as u64)
            .and_then(|()| file.sync_all())
            .map_err(DurableError::io("sync", path))?;
        let (next, end) = begin(&self.folder, self.last.number + 1, self.next_index)?;
        self.map.add(next.clone(), end);
        self.last = next;
        (self.end, self.durable, self.room) = (end, end, end);
        Ok(())
    }

    /// Makes all that was written durable.
    pub(super) fn sync(&mut self) -> Result<(), DurableError> {
        if self.durable == self.end {
            return Ok(());
        }
        self.last
            .file
            .sync_data()
            .map_err(DurableError::io("sync", &self.last.path))?;
        self.durable = self.end;
        Ok(())
    }
}

/// Creates file `number`. It gets its name only once its header is durable. Also returns where its records start.
fn begin(folder: &Path, number: u64, next_index: u64) -> Result<(Segment, usize), DurableError> {
    let path = folder.join(format!("{number:016x}.{NAMED}"));
    let unnamed = path.with_extension(UNNAMED);
    // The standard library seeds its hashers with random numbers.
    let salt = u32::try_from(RandomState::new().hash_one(number) >> 32).unwrap_or_default();
    let header = pb::SegmentHeader {
        format: FORMAT,
        salt,
        next_index,
    };
    let mut bytes = Vec::new();
    frame::encode(&header, 0, 0, &mut bytes)?;
    let file = fs::File::options()
        .read(true)
        .write(true)
        .create(true)
        .truncate(true)
        .open(&unnamed)
        .map_err(DurableError::io("create", &unnamed))?;
    file.write_all_at(&bytes, 0)
        .and_then(|()| file.sync_all())
        .map_err(DurableError::io("write", &unnamed))?;
    fs::rename(&unnamed, &path).map_err(DurableError::io("rename", &unnamed))?;
    folder::sync(folder)?;
    let segment = Segment {
        number,
        file: Arc::new(file),
        path,
        salt,
        next_index,
    };
    Ok((segment, bytes.len()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn open(folder: &Path) -> Result<Segments, DurableError> {
        Segments::open(folder, &mut Tail::default(), None)
    }

    #[test]
    fn files_and_records_of_a_newer_release_are_refused_and_left_as_they_are() {
        let dir = tempfile::tempdir().unwrap();
        let (of_records, of_files) = (dir.path().join("records"), dir.path().join("files"));
        let mut segments = Segments::create(&of_records).unwrap();
        let record = codec::record_to_pb(None, &[], None);
        segments.write(&record).unwrap();
        segments.sync().unwrap();
        open(&of_records).unwrap();
        let newer = pb::LogRecord {
            format: codec::FORMAT + 1,
            ..record
        };
        segments.write(&newer).unwrap();
        let path = Segments::create(&of_files).unwrap().last.path;
        let header = pb::SegmentHeader {
            format: FORMAT + 1,
            salt: 0,
            next_index: 0,
        };
        let mut bytes = Vec::new();
        frame::encode(&header, 0, 0, &mut bytes).unwrap();
        fs::write(&path, bytes).unwrap();
        for (folder, path) in [(&of_records, &segments.last.path), (&of_files, &path)] {
            let before = fs::read(path).unwrap();
            assert!(matches!(
                open(folder),
                Err(DurableError::NewerFormat { .. })
            ));
            assert_eq!(fs::read(path).unwrap(), before);
        }
    }
}

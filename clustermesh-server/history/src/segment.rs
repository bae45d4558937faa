//! One sled database, with entries of one category.
//!
//! | key | value |
//! |---|---|
//! | `e`, [`Id`] | the entry |
//! | `o`, checksum of kind and name, [`Id`] | none |
//!
//! No batch or transaction is used. They take a lock that sled shares with the database of the Raft log's marks.

use std::cell::Cell;
use std::io::{self, ErrorKind};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::time::{Duration, Instant, SystemTime};
use std::{fs, thread};

use clustermesh_rpc::v1::HistoryEntry;
use prost::Message as _;
use serde::{Deserialize, Serialize};

/// sled's unit of allocation, and its page cache.
const BLOCK_BYTES: usize = 128 << 10;
const CACHE_BYTES: u64 = 256 << 10;
/// sled's threads release a closed database late.
const LOCK_TIMEOUT: Duration = Duration::from_secs(2);
const LOCK_RETRY: Duration = Duration::from_millis(5);

/// Time, revision and ordinal, so that the bytes sort by time.
pub(crate) type Id = Vec<u8>;

pub(crate) fn id_at(time_unix_ms: i64) -> Id {
    time_unix_ms.max(0).to_be_bytes().into()
}

pub(crate) fn id(entry: &HistoryEntry) -> Id {
    [
        &id_at(entry.time_unix_ms)[..],
        &entry.revision.to_be_bytes(),
        &entry.ordinal.to_be_bytes(),
    ]
    .concat()
}

fn entry_key(id: &[u8]) -> Vec<u8> {
    [&b"e"[..], id].concat()
}

fn object_key(kind: &str, name: &str, id: &[u8]) -> Vec<u8> {
    let sum = crc32c::crc32c_append(crc32c::crc32c(kind.as_bytes()), name.as_bytes());
    [&b"o"[..], &sum.to_be_bytes(), id].concat()
}

/// Why a segment cannot be used.
#[derive(Debug, Serialize, Deserialize, thiserror::Error)]
pub enum Fault {
    /// For good.
    #[error("damaged: {0}")]
    Damaged(String),
    /// For now, as on a full disk.
    #[error("unavailable: {0}")]
    Unavailable(String),
}

impl From<io::Error> for Fault {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            ErrorKind::NotFound | ErrorKind::UnexpectedEof | ErrorKind::InvalidData => {
                Self::Damaged(error.to_string())
            }
            _ => Self::Unavailable(error.to_string()),
        }
    }
}

impl From<sled::Error> for Fault {
    fn from(error: sled::Error) -> Self {
        match error {
            sled::Error::Io(error) => error.into(),
            other => Self::Damaged(other.to_string()),
        }
    }
}

/// sled panics on some damage.
fn guarded<T>(call: impl FnOnce() -> Result<T, Fault>) -> Result<T, Fault> {
    catch_unwind(AssertUnwindSafe(call))
        .unwrap_or_else(|_| Err(Fault::Damaged("sled has panicked".to_owned())))
}

fn decode(value: &[u8]) -> Result<HistoryEntry, Fault> {
    HistoryEntry::decode(value).map_err(|error| Fault::Damaged(error.to_string()))
}

/// The contents of a segment. Stored.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, prost::Message)]
pub struct Summary {
    #[prost(uint64, tag = "1")]
    pub(crate) entries: u64,
    #[prost(int64, tag = "2")]
    pub(crate) first_ms: i64,
    #[prost(int64, tag = "3")]
    pub(crate) last_ms: i64,
}

impl Summary {
    pub(crate) fn count(&mut self, time_ms: i64) {
        self.first_ms = if self.entries == 0 {
            time_ms
        } else {
            self.first_ms.min(time_ms)
        };
        self.last_ms = self.last_ms.max(time_ms);
        self.entries += 1;
    }

    pub(crate) fn overlaps(&self, from_ms: i64, to_ms: i64) -> bool {
        self.entries > 0 && self.first_ms <= to_ms && from_ms <= self.last_ms
    }
}

/// A way to run [`survey`].
pub type Survey = fn(&Path) -> Result<Summary, Fault>;

/// Reads a closed segment to its end.
///
/// A server runs this in a child process. sled retries for ever if damage has removed a page, and holds the lock of all its
/// databases meanwhile.
///
/// # Errors
/// The segment cannot be read completely.
pub fn survey(path: &Path) -> Result<Summary, Fault> {
    let database = Database::open(path)?;
    database.with(|db| {
        let (mut summary, mut indexed) = (Summary::default(), 0);
        for item in db.iter() {
            match item? {
                (key, value) if key.starts_with(b"e") => {
                    summary.count(decode(&value)?.time_unix_ms)
                }
                _ => indexed += 1,
            }
        }
        match indexed < summary.entries {
            true => Err(Fault::Damaged("its index is incomplete".to_owned())),
            false => Ok(summary),
        }
    })
}

/// Returns the size of a directory. Also syncs what has changed since `sync_since`, which sled's flush does not.
pub(crate) fn measure(path: &Path, sync_since: Option<SystemTime>) -> io::Result<u64> {
    let found = fs::symlink_metadata(path)?;
    let mut bytes = found.len();
    if found.is_dir() {
        for entry in fs::read_dir(path)? {
            bytes += match measure(&entry?.path(), sync_since) {
                // sled deletes old files in the background.
                Err(error) if error.kind() == ErrorKind::NotFound => 0,
                other => other?,
            };
        }
    }
    if let Some(since) = sync_since
        && found.modified()? >= since
    {
        fs::File::open(path)?.sync_all()?;
    }
    Ok(bytes)
}

pub(crate) struct Database {
    /// `None` only while it is dropped.
    db: Option<sled::Db>,
    /// Entries read or written since it was opened.
    pub uses: Cell<u64>,
}

impl Drop for Database {
    fn drop(&mut self) {
        // sled panics if its last sync fails.
        let _ = catch_unwind(AssertUnwindSafe(|| self.db = None));
    }
}

impl Database {
    pub fn open(path: &Path) -> Result<Self, Fault> {
        for entry in fs::read_dir(path)? {
            let file = entry?.path();
            // sled would take a half-written snapshot for the newest one.
            if file.extension().is_some_and(|found| found == "generating") {
                fs::remove_file(file)?;
            }
        }
        let config = sled::Config::new()
            .path(path)
            .segment_size(BLOCK_BYTES)
            .cache_capacity(CACHE_BYTES)
            .flush_every_ms(None);
        let started = Instant::now();
        loop {
            match guarded(|| Ok(config.open()?)) {
                Err(Fault::Unavailable(reason))
                    if reason.contains("acquire lock") && started.elapsed() < LOCK_TIMEOUT =>
                {
                    thread::park_timeout(LOCK_RETRY)
                }
                opened => {
                    return opened.map(|db| Self {
                        db: Some(db),
                        uses: Cell::new(0),
                    });
                }
            }
        }
    }

    fn with<T>(&self, call: impl FnOnce(&sled::Db) -> Result<T, Fault>) -> Result<T, Fault> {
        let db = self
            .db
            .as_ref()
            .ok_or_else(|| Fault::Unavailable("closed".to_owned()))?;
        self.uses.set(self.uses.get() + 1);
        guarded(|| call(db))
    }

    pub fn contains(&self, entry: &HistoryEntry) -> bool {
        self.with(|db| Ok(db.contains_key(entry_key(&id(entry)))?))
            .unwrap_or(false)
    }

    /// Returns whether the entry is new.
    pub fn insert(&self, entry: &HistoryEntry) -> Result<bool, Fault> {
        let id = id(entry);
        self.with(|db| {
            // A crash keeps a prefix of the writes, so no entry lacks its index.
            db.insert(
                object_key(&entry.kind, &entry.name, &id),
                sled::IVec::default(),
            )?;
            Ok(db.insert(entry_key(&id), entry.encode_to_vec())?.is_none())
        })
    }

    pub fn flush(&self) -> Result<usize, Fault> {
        self.with(|db| Ok(db.flush()?))
    }

    /// The entries from `from` up to, without, `to`, the newest first. With a `name`, few others than that object's.
    pub fn scan(
        &self,
        kind: &str,
        name: &str,
        [from, to]: [&[u8]; 2],
    ) -> impl FnMut() -> Result<Option<HistoryEntry>, Fault> {
        let key = |id| {
            if name.is_empty() {
                entry_key(id)
            } else {
                object_key(kind, name, id)
            }
        };
        let (range, prefix_bytes) = (key(from)..key(to), key(&[]).len());
        let mut items = self
            .db
            .as_ref()
            .filter(|_| from < to)
            .map(|db| db.range(range).rev());
        move || {
            self.with(|db| {
                for item in items.iter_mut().flatten() {
                    let (key, value) = item?;
                    let found = if name.is_empty() {
                        Some(value)
                    } else {
                        db.get(entry_key(&key[prefix_bytes..]))?
                    };
                    if let Some(value) = found {
                        return decode(&value).map(Some);
                    }
                }
                Ok(None)
            })
        }
    }
}

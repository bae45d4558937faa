//! Creates and opens the sled database so that it still opens after a power cut at any moment.

use std::{
    fs,
    io::ErrorKind,
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use crate::{error::DurableError, folder};

/// sled's segment, bytes: marks are small, and each is synced at once.
const SEGMENT_BYTES: usize = 64 << 10;
/// sled's page cache, bytes: it holds three values.
const CACHE_BYTES: u64 = 1 << 20;

/// Longest wait for this process to release a database that it has closed.
const REOPEN_TIMEOUT: Duration = Duration::from_secs(5);
/// sled does not report the release, so we retry at this interval.
const REOPEN_RETRY: Duration = Duration::from_millis(2);

/// sled's file of pages.
pub(super) const DATA: &str = "db";
/// Extension of a database that is not complete yet.
const UNFINISHED: &str = "new";
/// Extension of a copy of the database for the replay.
const REPLAYED: &str = "replay";
/// Prefix of sled's snapshots of its page table. The position in its log follows.
const SNAPSHOT: &str = "snap.";
/// Name of a snapshot that is being copied. sled must not read it.
const INCOMING_SNAPSHOT: &str = "incoming";
/// Extension of a snapshot that sled is writing. After a power cut sled would read the rest as a snapshot.
const UNFINISHED_SNAPSHOT: &str = "generating";

/// Makes a database in folder `path` that holds `values` from the first moment on.
///
/// sled syncs neither its configuration nor any name, so a database gets its name when all of it is durable.
pub(super) fn create(path: &Path, values: sled::Batch) -> Result<(), DurableError> {
    let unfinished = path.with_extension(UNFINISHED);
    remove_folder(&unfinished)?;
    folder::create(&unfinished)?;
    let failed = |source| DurableError::Database {
        path: unfinished.clone(),
        source,
    };
    let db = open_database(&unfinished).map_err(failed)?;
    db.apply_batch(values)
        .and_then(|()| db.flush())
        .map_err(failed)?;
    drop(db);
    folder::sync_content(&unfinished)?;
    fs::rename(&unfinished, path).map_err(DurableError::io("rename", &unfinished))?;
    folder::sync(folder::parent(path))
}

/// Opens the database in folder `path`.
pub(super) fn open(path: &Path) -> Result<sled::Db, DurableError> {
    remove_unfinished_snapshots(path)?;
    replay(path)?;
    open_database(path).map_err(|source| DurableError::Database {
        path: path.to_owned(),
        source,
    })
}

/// Makes sled's snapshot of its page table durable before sled relies on it.
///
/// When sled opens a database, it replays its log into a new snapshot, renames that and never syncs the name. Then it
/// clears the segments that the snapshot frees. After a power cut the old snapshot may be back and the segments gone.
/// The next replay then gives up a part of the log that was durable.
///
/// So we replay on a copy and bring its snapshot over first. The database then opens with nothing to replay.
fn replay(path: &Path) -> Result<(), DurableError> {
    settle(&path.join(DATA))?;
    let copy = path.with_extension(REPLAYED);
    remove_folder(&copy)?;
    fs::create_dir(&copy).map_err(DurableError::io("create directory", &copy))?;
    for found in folder::files(path)? {
        if let Some(name) = found.file_name() {
            fs::copy(&found, copy.join(name)).map_err(DurableError::io("copy", &found))?;
        }
    }
    drop(
        open_database(&copy).map_err(|source| DurableError::Database {
            path: copy.clone(),
            source,
        })?,
    );
    if let Some(newest) = snapshots(&copy)?.pop()
        && let Some(name) = newest.file_name()
        && !path.join(name).exists()
    {
        let incoming = path.join(INCOMING_SNAPSHOT);
        fs::copy(&newest, &incoming)
            .and_then(|_| fs::File::open(&incoming)?.sync_all())
            .map_err(DurableError::io("copy", &newest))?;
        fs::rename(&incoming, path.join(name)).map_err(DurableError::io("rename", &incoming))?;
        folder::sync(path)?;
    }
    let mut older = snapshots(path)?;
    older.pop();
    for older in older {
        fs::remove_file(&older).map_err(DurableError::io("remove", &older))?;
    }
    folder::sync(path)?;
    remove_folder(&copy)
}

/// Makes data durable that a killed process had not synced. It writes the data again, because after a failed sync the
/// kernel treats unwritten data as written.
fn settle(data: &Path) -> Result<(), DurableError> {
    let content = fs::read(data).map_err(DurableError::io("read", data))?;
    fs::File::options()
        .write(true)
        .open(data)
        .and_then(|file| {
            file.write_all_at(&content, 0)?;
            file.sync_all()
        })
        .map_err(DurableError::io("write", data))
}

/// Oldest first.
fn snapshots(path: &Path) -> Result<Vec<PathBuf>, DurableError> {
    let mut found = folder::files(path)?;
    found.retain(|file| {
        file.file_name()
            .is_some_and(|name| name.to_string_lossy().starts_with(SNAPSHOT))
    });
    found.sort_unstable();
    Ok(found)
}

pub(in crate::log::writer) fn remove_folder(path: &Path) -> Result<(), DurableError> {
    match fs::remove_dir_all(path) {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(DurableError::Io {
            action: "remove directory",
            path: path.to_owned(),
            source: error,
        }),
        _ => Ok(()),
    }
}

/// Opens a database. If this process has just closed it, waits a little, because sled's threads release it late.
fn open_database(path: &Path) -> Result<sled::Db, sled::Error> {
    let config = sled::Config::new()
        .path(path)
        .segment_size(SEGMENT_BYTES)
        .cache_capacity(CACHE_BYTES)
        .flush_every_ms(None);
    let started = Instant::now();
    loop {
        match config.open() {
            // The data folder's lock already keeps other processes out.
            Err(sled::Error::Io(error))
                if error.to_string().contains("could not acquire lock")
                    && started.elapsed() < REOPEN_TIMEOUT =>
            {
                std::thread::park_timeout(REOPEN_RETRY);
            }
            opened => return opened,
        }
    }
}

fn remove_unfinished_snapshots(path: &Path) -> Result<(), DurableError> {
    for found in folder::files(path)? {
        if found
            .extension()
            .is_some_and(|extension| extension == UNFINISHED_SNAPSHOT)
        {
            fs::remove_file(&found).map_err(DurableError::io("remove", &found))?;
        }
    }
    Ok(())
}

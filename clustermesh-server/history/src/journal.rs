//! The history's directory: segments, and a catalog of what they must contain.
//!
//! sled does not give the space of deleted keys back. So a limit is kept by deleting whole segments, and damage costs only one.
//! The catalog is written after the segments are durable. A segment with fewer entries than it says is damaged.

mod query;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};
use std::{fs, io};

use clustermesh_process::{LastFault, files};
use clustermesh_rpc::v1::{HistoryCategory as Category, HistoryEntry, HistoryGap, HistoryResponse};
use prost::Message as _;
use tracing::warn;

use crate::feed::{Position, Taken};
use crate::gaps::{self, CATEGORIES};
use crate::segment::{Database, Fault, Summary, Survey, measure};

const CATALOG: &str = "catalog";
/// Segments that fit into the limit of bytes, and how many of them each of [`CATEGORIES`] gets.
const SEGMENTS: u64 = 32;
const SHARES: [u64; 4] = [16, 8, 4, 4];
/// A segment takes entries for this part of the limit of age. Each one costs 200 KiB of memory, however few entries it has.
const SEGMENTS_PER_AGE: i64 = 2;
/// A segment is measured so often while entries of its size are written. sled needs several times their bytes.
const MEASUREMENTS: u64 = 64;
const RETRY_MS: u64 = 10_000;
/// A full segment is opened anew after so many uses, and one at most in this time.
const RECYCLE_USES: u64 = 2_000;
const RECYCLE_MS: u64 = 3_000;
const UNWRITTEN: &str = "the disk was full or failed";
const TOO_OLD: &str = "older than history.days";

/// The bounds of a journal.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// Older entries are not returned, and go with their segment.
    pub age_ms: i64,
    /// Of all files.
    pub bytes: u64,
}

/// Stored behind its CRC-32C. Fields are only added.
#[derive(Clone, PartialEq, prost::Message)]
struct Catalog {
    #[prost(message, required, tag = "1")]
    position: Position,
    #[prost(message, repeated, tag = "2")]
    gaps: Vec<HistoryGap>,
    #[prost(btree_map = "string, message", tag = "3")]
    segments: BTreeMap<String, Summary>,
}

impl Catalog {
    fn read(directory: &Path) -> Option<Self> {
        let bytes = fs::read(directory.join(CATALOG)).ok()?;
        let (sum, body) = bytes.split_first_chunk::<4>()?;
        Self::decode(body)
            .ok()
            .filter(|_| *sum == crc32c::crc32c(body).to_be_bytes())
    }
}

/// A segment's category, and when it was created.
type Name = (i32, i64);

fn file_name((category, created_ms): Name) -> String {
    format!("{category}-{created_ms}")
}

fn parse_name(text: &str) -> Option<Name> {
    let (category, created_ms) = text.split_once('-')?;
    Some((category.parse().ok()?, created_ms.parse().ok()?))
}

#[derive(Default)]
struct Segment {
    /// `None` before its survey, and after a fault.
    database: Option<Database>,
    summary: Summary,
    /// The part of it that is on disk.
    durable: Summary,
    bytes: u64,
    unmeasured_bytes: u64,
    /// Older files are synced.
    synced: Option<SystemTime>,
}

/// The history on disk. No call fails: a loss becomes a gap.
pub struct Journal {
    directory: PathBuf,
    limits: Limits,
    survey: Survey,
    segments: BTreeMap<Name, Segment>,
    position: Position,
    gaps: Vec<HistoryGap>,
    /// Of a backup, until the first write.
    restored: Vec<HistoryEntry>,
    saved: Catalog,
    /// When a fault last made us wait for the disk.
    failed_ms: Option<i64>,
    is_unsaved: bool,
    recycled_ms: i64,
    last_fault: LastFault,
    /// Whether the disk has more room than the Raft log needs. Otherwise entries are dropped.
    pub has_room: bool,
}

impl Journal {
    /// Reads the catalog. It writes nothing, because a new replica needs an empty data directory.
    #[must_use]
    pub fn new(directory: PathBuf, limits: Limits, survey: Survey) -> Self {
        // Without a position, the feed reports everything before the Raft log as a gap.
        let saved = Catalog::read(&directory).unwrap_or_default();
        let found = fs::read_dir(&directory).into_iter().flatten().flatten();
        let names = found
            .filter_map(|entry| entry.file_name().into_string().ok())
            .chain(saved.segments.keys().cloned());
        let segment = |name: String| {
            let summary = saved.segments.get(&name).copied().unwrap_or_default();
            Some((
                parse_name(&name)?,
                Segment {
                    summary,
                    durable: summary,
                    ..Segment::default()
                },
            ))
        };
        let segments = names.filter_map(segment).collect();
        Self {
            directory,
            limits,
            survey,
            segments,
            position: saved.position,
            gaps: saved.gaps.clone(),
            restored: Vec::new(),
            saved,
            failed_ms: None,
            is_unsaved: false,
            recycled_ms: 0,
            last_fault: LastFault::default(),
            has_room: true,
        }
    }

    /// Takes the entries of a backup. Unreadable ones end up as a gap.
    pub fn restore(&mut self, archive: &[u8]) {
        let mut found = HistoryResponse::decode(archive).unwrap_or_default();
        // Eviction takes whole segments, so each must cover a short time.
        found.entries.sort_by_key(|entry| entry.time_unix_ms);
        if let Some(newest) = found.entries.last()
            && self.position == Position::default()
        {
            self.position = Position::of_backup(newest.time_unix_ms);
            for gap in found.gaps {
                gaps::add(&mut self.gaps, gap);
            }
        }
        self.restored = found.entries;
    }

    /// The feed continues behind this.
    #[must_use]
    pub fn position(&self) -> Position {
        self.position
    }

    /// Size of the segments.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.segments.values().map(|segment| segment.bytes).sum()
    }

    /// Whether the disk is short of room, or has failed in the last seconds.
    #[must_use]
    pub fn is_failing(&self) -> bool {
        !self.has_room || self.is_unsaved || self.failed_ms.is_some()
    }

    /// The gaps that another replica may be able to fill.
    #[must_use]
    pub fn missing(&self) -> Vec<HistoryGap> {
        self.gaps
            .iter()
            .filter(|gap| !gap.evicted)
            .cloned()
            .collect()
    }

    /// Replaces a gap by the parts that are still missing, unless it has grown meanwhile.
    pub fn narrow(&mut self, gap: &HistoryGap, left: Vec<HistoryGap>) {
        if let Some(place) = self.gaps.iter().position(|known| known == gap) {
            self.gaps.remove(place);
            for part in left {
                gaps::add(&mut self.gaps, part);
            }
        }
    }

    /// Writes what the feed has collected.
    pub fn write(&mut self, mut taken: Taken, now_ms: i64) {
        self.position = taken.position;
        for gap in std::mem::take(&mut taken.gaps) {
            gaps::add(&mut self.gaps, gap);
        }
        let restored = std::mem::take(&mut self.restored);
        self.add(&mut restored.into_iter().chain(taken.entries()), now_ms);
    }

    /// Writes the entries that are new, durably, and keeps the limits. Returns false if any was lost.
    pub fn add(&mut self, entries: &mut dyn Iterator<Item = HistoryEntry>, now_ms: i64) -> bool {
        self.failed_ms
            .take_if(|failed| now_ms.abs_diff(*failed) >= RETRY_MS);
        if self.failed_ms.is_none() {
            self.recycle(now_ms);
            self.for_each(now_ms, Self::open);
        }
        let mut is_complete = true;
        for entry in entries {
            if !self.insert(&entry, now_ms) {
                is_complete = false;
                gaps::add(
                    &mut self.gaps,
                    gaps::between(
                        entry.category,
                        entry.time_unix_ms,
                        entry.time_unix_ms,
                        UNWRITTEN,
                    ),
                );
            }
        }
        is_complete &= self.for_each(now_ms, Self::sync);
        self.evict(now_ms);
        let saved = self.save();
        self.is_unsaved = saved.is_err();
        if let Err(error) = saved
            && self.last_fault.raise(&error)
        {
            warn!(%error, directory = %self.directory.display(), "cannot write the history's catalog; retrying");
        }
        is_complete
    }

    /// sled looks at the limit of its cache only after thousands of accesses, so a small database stays in memory until it is closed.
    fn recycle(&mut self, now_ms: i64) {
        let is_due = self.has_room && now_ms.abs_diff(self.recycled_ms) >= RECYCLE_MS;
        let mut full = self
            .segments
            .values_mut()
            .filter(|of| of.bytes >= self.limits.bytes / SEGMENTS);
        if is_due
            && full.any(|of| {
                of.database
                    .take_if(|db| db.uses.get() >= RECYCLE_USES)
                    .is_some()
            })
        {
            self.recycled_ms = now_ms;
        }
    }

    fn for_each(&mut self, now_ms: i64, call: fn(&mut Self, Name) -> Result<(), Fault>) -> bool {
        let mut is_well = true;
        for name in Vec::from_iter(self.segments.keys().copied()) {
            if let Err(fault) = call(self, name) {
                is_well = false;
                self.fail(name, &fault, now_ms);
            }
        }
        is_well
    }

    fn path(&self, name: Name) -> PathBuf {
        self.directory.join(file_name(name))
    }

    fn open(&mut self, name: Name) -> Result<(), Fault> {
        let path = self.path(name);
        let Some(segment) = self
            .segments
            .get_mut(&name)
            .filter(|of| of.database.is_none())
        else {
            return Ok(());
        };
        segment.bytes = measure(&path, None)?;
        let found = (self.survey)(&path)?;
        if found.entries < segment.durable.entries {
            return Err(Fault::Damaged(format!(
                "it has {} of {} entries",
                found.entries, segment.durable.entries
            )));
        }
        (segment.summary, segment.synced) = (found, None);
        segment.database = Some(Database::open(&path)?);
        self.sync(name)
    }

    fn insert(&mut self, entry: &HistoryEntry, now_ms: i64) -> bool {
        let (category, time) = (entry.category, entry.time_unix_ms);
        let own = self
            .segments
            .range((category, i64::MIN)..=(category, i64::MAX));
        let newest = own.clone().next_back();
        let active = newest.filter(|((_, created_ms), of)| {
            of.database.is_some()
                && of.bytes < self.limits.bytes / SEGMENTS
                && now_ms.saturating_sub(*created_ms) < self.limits.age_ms / SEGMENTS_PER_AGE
        });
        let active = active.map(|(name, _)| *name);
        // The active one tells by itself whether an entry is new.
        let mut others = own.filter(|(name, of)| {
            (Some(**name) != active || !self.has_room) && of.summary.overlaps(time, time)
        });
        if time < now_ms - self.limits.age_ms {
            gaps::add(&mut self.gaps, gaps::between(category, 0, time, TOO_OLD));
            return true;
        }
        if others.any(|(_, of)| of.database.as_ref().is_some_and(|db| db.contains(entry))) {
            return true;
        }
        if !self.has_room {
            return false;
        }
        let name = active.unwrap_or((
            category,
            newest.map_or(now_ms, |(name, _)| now_ms.max(name.1.saturating_add(1))),
        ));
        // An empty segment without a database is one that we have just failed to create.
        if active.is_none()
            && newest.is_some_and(|(_, of)| of.database.is_none() && of.summary.entries == 0)
        {
            return false;
        }
        let inserted = self.insert_into(name, entry, now_ms);
        inserted
            .inspect_err(|fault| self.fail(name, fault, now_ms))
            .is_ok()
    }

    fn insert_into(&mut self, name: Name, entry: &HistoryEntry, now_ms: i64) -> Result<(), Fault> {
        let path = self.path(name);
        let segment = self.segments.entry(name).or_default();
        let database = match &mut segment.database {
            Some(database) => database,
            none => {
                create_private(&path)?;
                none.insert(Database::open(&path)?)
            }
        };
        if database.insert(entry)? {
            segment.summary.count(entry.time_unix_ms);
            segment.unmeasured_bytes += entry.encoded_len() as u64;
        }
        if segment.unmeasured_bytes >= self.limits.bytes / SEGMENTS / MEASUREMENTS {
            database.flush()?;
            (segment.bytes, segment.unmeasured_bytes) = (measure(&path, None)?, 0);
            self.evict(now_ms);
        }
        Ok(())
    }

    fn sync(&mut self, name: Name) -> Result<(), Fault> {
        let path = self.path(name);
        if let Some(segment) = self.segments.get_mut(&name)
            && let Some(database) = &segment.database
            && (segment.summary != segment.durable || segment.synced.is_none())
        {
            database.flush()?;
            // The file system's clock is coarse, and may have been set back.
            let written = fs::metadata(path.join("db"))?.modified()? - Duration::from_secs(1);
            let since = segment
                .synced
                .replace(written)
                .filter(|since| *since <= written);
            segment.bytes = measure(&path, Some(since.unwrap_or(SystemTime::UNIX_EPOCH)))?;
            segment.durable = segment.summary;
        }
        Ok(())
    }

    /// Deletes a damaged segment. Any other is closed, and surveyed again later.
    fn fail(&mut self, name: Name, fault: &Fault, now_ms: i64) {
        let path = self.path(name);
        if self.last_fault.raise(fault) {
            warn!(%fault, segment = %path.display(), "a part of the history cannot be used; `clustermesh history` shows the gap, and the store is not affected");
        }
        let Some(segment) = self.segments.get_mut(&name) else {
            return;
        };
        let lost = |reason| {
            gaps::between(
                name.0,
                segment.summary.first_ms,
                segment.summary.last_ms,
                reason,
            )
        };
        if let Fault::Damaged(_) = fault {
            let gap = lost("the history's files were damaged");
            return self.remove(name, gap);
        }
        if segment.summary != segment.durable {
            gaps::add(&mut self.gaps, lost(UNWRITTEN));
        }
        (segment.database, segment.summary) = (None, segment.durable);
        self.failed_ms = Some(now_ms);
    }

    fn remove(&mut self, name: Name, gap: HistoryGap) {
        if self
            .segments
            .remove(&name)
            .is_some_and(|of| of.summary.entries > 0)
        {
            gaps::add(&mut self.gaps, gap);
        }
        let path = self.path(name);
        if let Err(error) = fs::remove_dir_all(&path)
            && path.exists()
        {
            warn!(%error, segment = %path.display(), "cannot delete a part of the history; delete it by hand");
        }
    }

    fn evict(&mut self, now_ms: i64) {
        let horizon = now_ms - self.limits.age_ms;
        for gap in self.gaps.iter_mut().filter(|gap| gap.reason == TOO_OLD) {
            gap.evicted = gap.to_unix_ms < horizon;
        }
        // Evictions stay on record, because the clock or the limit may go back. Other replicas may then have the entries.
        self.gaps
            .retain(|gap| gap.evicted || gap.to_unix_ms >= horizon);
        for (category, share) in CATEGORIES.into_iter().zip(SHARES) {
            while let Some((name, last_ms, bytes)) = self.oldest(category) {
                let reason = if last_ms < horizon {
                    TOO_OLD
                } else if bytes > self.limits.bytes / SEGMENTS * share {
                    "deleted to stay within history.max_bytes"
                } else {
                    break;
                };
                self.remove(
                    name,
                    HistoryGap {
                        evicted: true,
                        ..gaps::between(name.0, 0, last_ms, reason)
                    },
                );
            }
        }
    }

    /// The segment that ends first, its end, and the size of the whole category.
    fn oldest(&self, category: Category) -> Option<(Name, i64, u64)> {
        let own = self
            .segments
            .iter()
            .filter(|(name, _)| name.0 == i32::from(category));
        let ends = own.clone().map(|(name, of)| {
            (
                if of.summary.entries == 0 {
                    name.1
                } else {
                    of.summary.last_ms
                },
                *name,
            )
        });
        let (last_ms, name) = ends.min()?;
        Some((name, last_ms, own.map(|(_, of)| of.bytes).sum()))
    }

    fn save(&mut self) -> io::Result<()> {
        let catalog = Catalog {
            position: self.position,
            gaps: self.gaps.clone(),
            segments: self
                .segments
                .iter()
                .map(|(name, of)| (file_name(*name), of.durable))
                .collect(),
        };
        if catalog != self.saved {
            let body = catalog.encode_to_vec();
            let bytes = [&crc32c::crc32c(&body).to_be_bytes()[..], &body].concat();
            create_private(&self.directory)?;
            files::install(&self.directory.join(CATALOG), &bytes, files::PRIVATE)?;
            self.saved = catalog;
        }
        Ok(())
    }
}

fn create_private(path: &Path) -> io::Result<()> {
    fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(path)
}

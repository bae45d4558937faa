//! Reserves disk space for backups. They leave enough for the log, and together never use more than is free.

use std::{path::Path, sync::Arc};

use nix::sys::statvfs::statvfs;
use openraft::async_runtime::AsyncRuntime;
use parking_lot::Mutex;

use crate::shared::Shared;

/// Space on the disk of a replica's data. If the log finds none, the replica must stop.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskRoom {
    /// Free, bytes.
    pub free_bytes: u64,
    /// Bytes that the log and the next snapshot may need.
    pub needed_bytes: u64,
}

impl DiskRoom {
    /// Whether the replica may have to stop.
    #[must_use]
    pub const fn is_short(&self) -> bool {
        self.free_bytes < self.needed_bytes
    }
}

/// Bytes reserved for backups that are being written.
pub(crate) type PromisedRoom = Arc<Mutex<u64>>;

/// Disk space for one backup, until it is written.
pub(crate) struct Promise {
    total: PromisedRoom,
    bytes: u64,
}

impl Promise {
    /// Only one caller at a time checks the disk; otherwise two could reserve the same space.
    pub(crate) fn new(
        total: PromisedRoom,
        folder: &Path,
        look: impl FnOnce(&Path) -> Option<Room>,
    ) -> Result<Self, String> {
        let mut promised = total.lock();
        let bytes = match look(folder) {
            Some(mut room) => {
                room.free = room.free.saturating_sub(*promised);
                room.check(folder)?;
                room.data
            }
            None => 0,
        };
        *promised += bytes;
        drop(promised);
        Ok(Self { total, bytes })
    }
}

impl Drop for Promise {
    fn drop(&mut self) {
        *self.total.lock() -= self.bytes;
    }
}

/// Space on the data's disk, bytes. A replica whose log finds no space must stop.
pub(crate) struct Room {
    free: u64,
    /// Approximate size of the backup.
    data: u64,
    /// Space that the log may need meanwhile.
    log: u64,
}

impl Room {
    /// Returns `None` if the disk's size is unknown.
    pub(crate) fn look<R: AsyncRuntime>(folder: &Path, shared: &Shared<R>) -> Option<Self> {
        let disk = statvfs(folder).ok().filter(|disk| disk.blocks() > 0)?;
        // The width of both numbers depends on the operating system.
        let free = u128::from(disk.blocks_available()) * u128::from(disk.fragment_size());
        let applied = shared.applied.read();
        Some(Self {
            free: u64::try_from(free).unwrap_or(u64::MAX),
            data: applied.state.approximate_bytes(),
            log: shared.reports.long_log_bytes(&applied.state),
        })
    }

    /// The log may grow to three times the length at which a snapshot is taken.
    pub(crate) fn for_log(&self) -> DiskRoom {
        DiskRoom {
            free_bytes: self.free,
            needed_bytes: self.log.saturating_mul(3).saturating_add(self.data),
        }
    }

    fn check(&self, folder: &Path) -> Result<(), String> {
        let needed = self.data.saturating_add(self.log);
        if self.free >= needed {
            return Ok(());
        }
        let mib = |bytes: u64| bytes.div_ceil(1 << 20);
        Err(format!(
            "{} has {} MiB free and {} MiB are needed, {} of them for the log meanwhile; free space there, or ask another replica",
            folder.display(),
            self.free >> 20,
            mib(needed),
            mib(self.log)
        ))
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::{Promise, PromisedRoom, Room};

    #[test]
    fn a_backup_leaves_the_log_its_room() {
        let check = |free| {
            let (data, log) = (100 << 20, 64 << 20);
            Room { free, data, log }.check(Path::new("/data/snapshots"))
        };
        check(164 << 20).unwrap();
        let reason = check((164 << 20) - 1).unwrap_err();
        for told in ["/data/snapshots", "163 MiB free", "164 MiB are needed"] {
            assert!(reason.contains(told), "{reason}");
        }
    }

    #[test]
    fn backups_that_are_written_at_once_share_the_room() {
        let total = PromisedRoom::default();
        let begin = || {
            let (data, log) = (100 << 20, 64 << 20);
            let free = 200 << 20;
            let look = |_: &Path| Some(Room { free, data, log });
            Promise::new(total.clone(), Path::new("/data/snapshots"), look)
        };
        let first = begin().unwrap();
        let reason = begin().err().unwrap();
        assert!(reason.contains("100 MiB free"), "{reason}");
        drop(first);
        begin().unwrap();
    }
}

//! Replaces a replica's data in steps that can be interrupted: the new data is completed beside the old, then moved
//! into its place.

use std::{fs, path::Path};

use super::{DataDir, LOG, NewDataDir, SNAPSHOTS};
use crate::{error::DurableError, folder};

/// Folder in which the new data is built. It is a complete data folder.
const NEXT: &str = "next";

impl DataDir {
    /// Starts new data for this folder. Once finished, [`DataDir::move_next_in`] puts it in place of the old.
    ///
    /// # Errors
    /// [`DurableError::Io`].
    pub fn prepare_next(&self) -> Result<NewDataDir, DurableError> {
        let path = self.path.join(NEXT);
        if path.exists() {
            // An earlier run was interrupted and left this.
            remove(&path)?;
        }
        NewDataDir::prepare(&path)
    }

    /// Whether there is finished new data that is not completely in place yet.
    ///
    /// # Errors
    /// [`DurableError::Damaged`] or [`DurableError::Io`] when the new folder's identity cannot be read.
    pub fn has_next(&self) -> Result<bool, DurableError> {
        Self::is_used(&self.path.join(NEXT))
    }

    /// Moves finished new data into place, or continues an interrupted move. The old log and snapshots are then below
    /// `before-<group id>`. Returns false if there is nothing to move.
    ///
    /// # Errors
    /// [`DurableError`]; the move can then be repeated.
    pub fn move_next_in(&mut self) -> Result<bool, DurableError> {
        if !self.has_next()? {
            return Ok(false);
        }
        let path = self.path.join(NEXT);
        let next = Self::open(&path, &self.identity.cluster_name)?;
        let old = format!("before-{:016x}", self.identity.cluster_id);
        let old = self.path.join(old);
        for name in [LOG, SNAPSHOTS] {
            if !path.join(name).exists() {
                continue;
            }
            if self.path.join(name).exists() {
                folder::create(&old)?;
                rename(name, &self.path, &old)?;
            }
            rename(name, &path, &self.path)?;
        }
        self.has_log = next.has_log;
        self.set_identity(next.identity.clone())?;
        drop(next);
        remove(&path)?;
        Ok(true)
    }
}

fn remove(path: &Path) -> Result<(), DurableError> {
    fs::remove_dir_all(path).map_err(DurableError::io("remove directory", path))
}

/// Moves `name` to another folder, durably.
fn rename(name: &str, from: &Path, to: &Path) -> Result<(), DurableError> {
    let moved = from.join(name);
    fs::rename(&moved, to.join(name)).map_err(DurableError::io("rename", moved))?;
    folder::sync(to)?;
    folder::sync(from)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Identity;

    fn identity(replica_id: u64) -> Identity {
        Identity {
            replica_id,
            cluster_name: "east".into(),
            cluster_id: replica_id,
        }
    }

    fn write(folder: &Path, text: &str) {
        fs::create_dir(folder).unwrap();
        fs::write(folder.join("data"), text).unwrap();
    }

    fn text(folder: &Path) -> String {
        fs::read_to_string(folder.join("data")).unwrap()
    }

    /// The steps of the move, each a rename.
    const STEPS: [(&str, &str); 4] = [
        ("log", "before-0000000000000001/log"),
        ("next/log", "log"),
        ("snapshots", "before-0000000000000001/snapshots"),
        ("next/snapshots", "snapshots"),
    ];

    #[test]
    fn other_data_moves_in_wherever_it_was_interrupted() {
        for done in 0..=STEPS.len() {
            let dir = tempfile::tempdir().unwrap();
            let path = dir.path();
            let mut data_dir = DataDir::create(path, identity(1)).unwrap();
            write(&data_dir.log_path(), "old log");
            write(&data_dir.snapshots_path(), "old snapshots");
            let next = data_dir.prepare_next().unwrap();
            write(&next.log_path(), "new log");
            assert!(!data_dir.move_next_in().unwrap(), "it is not finished");
            write(&next.snapshots_path(), "new snapshots");
            drop(next.finish(identity(2)).unwrap());

            let old = path.join("before-0000000000000001");
            fs::create_dir(&old).unwrap();
            for (from, to) in &STEPS[..done] {
                fs::rename(path.join(from), path.join(to)).unwrap();
            }
            assert!(data_dir.move_next_in().unwrap());
            assert!(!data_dir.move_next_in().unwrap());
            assert_eq!(data_dir.identity(), &identity(2));
            assert_eq!(text(&data_dir.log_path()), "new log");
            assert_eq!(text(&data_dir.snapshots_path()), "new snapshots");
            assert_eq!(text(&old.join("log")), "old log");
            assert_eq!(text(&old.join("snapshots")), "old snapshots");
            assert!(!path.join(NEXT).exists());
        }
    }

    #[test]
    fn data_that_was_never_finished_is_begun_anew() {
        let dir = tempfile::tempdir().unwrap();
        let data_dir = DataDir::create(dir.path(), identity(1)).unwrap();
        let next = data_dir.prepare_next().unwrap();
        write(&next.log_path(), "half");
        drop(next);
        let next = data_dir.prepare_next().unwrap();
        assert!(!next.log_path().exists());
    }
}

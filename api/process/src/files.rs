//! Changes of files that survive a crash.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

/// The mode of a file that only its owner may read.
pub const PRIVATE: u32 = 0o600;

/// Replaces a [`PRIVATE`] file so that a crash at any moment leaves the old or the new contents.
///
/// # Errors
/// Returns the file system's error.
pub fn write_durably(path: &Path, bytes: &[u8]) -> io::Result<()> {
    // The name is fixed, so a file that a crash has left is replaced.
    let temporary = path.with_extension("new");
    replace(path, &temporary, bytes, PRIVATE, File::sync_all)?;
    sync_directory_of(path)
}

/// Like [`write_durably`], with `mode` (less the umask). Also creates missing directories.
///
/// # Errors
/// Returns the file system's error.
pub fn install(path: &Path, bytes: &[u8], mode: u32) -> io::Result<()> {
    fs::create_dir_all(directory_of(path))?;
    replace(path, &temporary_of(path), bytes, mode, File::sync_all)?;
    sync_directory_of(path)
}

/// Replaces a file atomically for readers, without fsync: a power failure may leave it damaged.
///
/// # Errors
/// Returns the file system's error.
pub fn write_unsynced(path: &Path, bytes: &[u8], mode: u32) -> io::Result<()> {
    replace(path, &temporary_of(path), bytes, mode, |_| Ok(()))
}

/// Returns the temporary file of [`install`] and [`write_unsynced`]. A crash may leave this file behind.
#[must_use]
pub fn temporary_of(path: &Path) -> PathBuf {
    path.with_added_extension("new")
}

fn replace(
    path: &Path,
    temporary: &Path,
    bytes: &[u8],
    mode: u32,
    sync: fn(&File) -> io::Result<()>,
) -> io::Result<()> {
    // A file that a crash has left would keep its mode.
    let _ = fs::remove_file(temporary);
    let mut options = OpenOptions::new();
    options.write(true).create_new(true).mode(mode);
    let mut file = options.open(temporary)?;
    file.write_all(bytes)
        .and_then(|()| sync(&file))
        .and_then(|()| fs::rename(temporary, path))
        .inspect_err(|_| {
            // A partial file would keep its space on a full disk.
            let _ = fs::remove_file(temporary);
        })
}

fn directory_of(path: &Path) -> &Path {
    let parent = path.parent().filter(|dir| !dir.as_os_str().is_empty());
    parent.unwrap_or(Path::new("."))
}

/// Makes the creation, renaming or removal of `path` durable.
///
/// # Errors
/// Returns the file system's error.
pub fn sync_directory_of(path: &Path) -> io::Result<()> {
    File::open(directory_of(path))?.sync_all()
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn a_leftover_does_not_pass_its_mode_on_to_a_key() {
        let dir = tempfile::tempdir().unwrap();
        let key = dir.path().join("tls/own.key");
        install(&temporary_of(&key), b"left by a crash", 0o644).unwrap();
        install(&key, b"key", PRIVATE).unwrap();
        assert_eq!(fs::read(&key).unwrap(), b"key");
        assert_eq!(
            key.metadata().unwrap().permissions().mode() & 0o777,
            PRIVATE
        );
        assert!(!temporary_of(&key).exists());
    }

    #[test]
    fn a_failed_write_leaves_the_old_contents_and_no_other_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("state.json");
        write_unsynced(&path, b"old", PRIVATE).unwrap();
        let full = |_: &File| Err(io::ErrorKind::StorageFull.into());
        assert!(replace(&path, &temporary_of(&path), b"new", PRIVATE, full).is_err());
        assert_eq!(fs::read(&path).unwrap(), b"old");
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }
}

//! Creates folders whose names survive a power cut.

use std::{
    fs, io,
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
};

use crate::error::DurableError;

/// Makes the names in a folder durable.
pub(crate) fn sync(path: &Path) -> Result<(), DurableError> {
    fs::File::open(path)
        .and_then(|dir| dir.sync_all())
        .map_err(DurableError::io("sync directory", path))
}

/// The files in a folder, without its subfolders.
pub(crate) fn files(path: &Path) -> Result<Vec<PathBuf>, DurableError> {
    let mut files = Vec::new();
    for found in fs::read_dir(path).map_err(DurableError::io("list", path))? {
        let found = found.map_err(DurableError::io("list", path))?.path();
        if found.is_file() {
            files.push(found);
        }
    }
    Ok(files)
}

/// The folder that `path` is in.
pub(crate) fn parent(path: &Path) -> &Path {
    match path.parent() {
        Some(parent) if parent != Path::new("") => parent,
        Some(_) => Path::new("."),
        None => path,
    }
}

/// Mode of a replica's folder. It contains secrets and password hashes, so only its server may read it.
const PRIVATE: u32 = 0o700;
/// Mode of the folders above it, which others may use too.
const COMMON: u32 = 0o777;

/// Creates folder `path`, for this user alone, and its parents, durably. Syncing a folder's content does not make its
/// own name durable. An existing folder keeps its mode, but its name is synced too, because the process that created it
/// may have died before.
pub(crate) fn create(path: &Path) -> Result<(), DurableError> {
    create_as(path, PRIVATE)
}

fn create_as(path: &Path, mode: u32) -> Result<(), DurableError> {
    let make = || fs::DirBuilder::new().mode(mode).create(path);
    match make() {
        Ok(()) => {}
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists && path.is_dir() => {}
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            create_as(parent(path), COMMON)?;
            make().map_err(DurableError::io("create directory", path))?;
        }
        Err(source) => {
            return Err(DurableError::Io {
                action: "create directory",
                path: path.to_owned(),
                source,
            });
        }
    }
    sync(parent(path))
}

/// Makes the content and names of a folder's files and subfolders durable.
pub(crate) fn sync_content(path: &Path) -> Result<(), DurableError> {
    for found in fs::read_dir(path).map_err(DurableError::io("list", path))? {
        let found = found.map_err(DurableError::io("list", path))?.path();
        if found.is_dir() {
            sync_content(&found)?;
        } else {
            fs::File::open(&found)
                .and_then(|file| file.sync_all())
                .map_err(DurableError::io("sync", &found))?;
        }
    }
    sync(path)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    fn is_open_to_others(path: &Path) -> bool {
        fs::metadata(path).unwrap().permissions().mode() & 0o077 != 0
    }

    #[test]
    fn a_folder_is_its_users_alone_and_one_that_was_there_stays_as_it_is() {
        let dir = tempfile::tempdir().unwrap();
        let made = dir.path().join("lib/replica");
        create(&made).unwrap();
        assert!(!is_open_to_others(&made));
        assert!(is_open_to_others(&dir.path().join("lib")));
        fs::set_permissions(&made, fs::Permissions::from_mode(0o750)).unwrap();
        create(&made).unwrap();
        assert!(is_open_to_others(&made));
    }
}

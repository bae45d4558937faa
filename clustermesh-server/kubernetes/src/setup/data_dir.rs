//! The server's data directory on the pod's node.

use std::path::{Path, PathBuf};
use std::time::SystemTime;

use anyhow::{Context as _, Result};
use clustermesh_kubernetes_core::group::Disk;
use clustermesh_process::clock::since_epoch;
use clustermesh_process::files::write_durably;
use clustermesh_process::generation::DATA_FILE;
use tracing::info;

/// Prefix of folders with older data. The server leaves them alone.
const ASIDE: &str = "before-";
/// Left in the data folder by a restore that was refused, as `clustermesh-durable` names them.
const UNUSED: [&str; 2] = ["LOCK", "identity.tmp"];
/// Exists in the data folder from a restore until the server starts, as `clustermesh-durable` names it.
pub(super) const RESTORED: &str = "before-first-start";
/// The last file of a restore, as `clustermesh-durable` names it.
pub(super) const IDENTITY: &str = "identity";

pub(super) fn inspect(data_dir: &Path) -> Disk {
    if !data_dir.join(IDENTITY).exists() {
        Disk::Empty
    } else if data_dir.join(RESTORED).exists() {
        Disk::Restored
    } else {
        let noted = std::fs::read_to_string(data_dir.join(DATA_FILE)).ok();
        Disk::Replica(noted.and_then(|text| text.parse().ok()))
    }
}

/// Notes the data's generation. A server whose certificate has another one starts a new group from that data.
pub(super) fn note(data_dir: &Path, generation: u64) -> Result<()> {
    let path = data_dir.join(DATA_FILE);
    std::fs::create_dir_all(data_dir)
        .and_then(|()| write_durably(&path, generation.to_string().as_bytes()))
        .with_context(|| format!("cannot write {}", path.display()))
}

/// Makes room for a new replica.
pub(super) fn clear(data_dir: &Path, occasion: &str) -> Result<()> {
    if has_data(data_dir) {
        let now = since_epoch(SystemTime::now()).as_millis();
        let folder = put_aside(data_dir, &format!("{occasion}-{now}"))?;
        info!(folder = %folder.display(), "the data on this node is that of a former replica; it is put aside");
    }
    // It would mark the next replica's data.
    match std::fs::remove_file(data_dir.join(RESTORED)) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(error.into()),
        _ => Ok(()),
    }
}

/// Moves the data into a folder beside the new data. A move that was cut off goes on.
pub(super) fn put_aside(data_dir: &Path, before: &str) -> Result<PathBuf> {
    let folder = data_dir.join(format!("{ASIDE}{before}"));
    let entries = match std::fs::read_dir(data_dir) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(folder),
        entries => entries.with_context(|| data_dir.display().to_string())?,
    };
    for entry in entries {
        let name = entry?.file_name();
        if is_data(&name.to_string_lossy()) {
            std::fs::create_dir_all(&folder)?;
            std::fs::rename(data_dir.join(&name), folder.join(&name))
                .with_context(|| format!("cannot put {} aside", folder.join(&name).display()))?;
        }
    }
    Ok(folder)
}

fn has_data(data_dir: &Path) -> bool {
    let mut entries = std::fs::read_dir(data_dir).into_iter().flatten().flatten();
    entries.any(|entry| is_record(&entry.file_name().to_string_lossy()))
}

/// Whether an entry of the data folder shows that a server has worked there.
fn is_record(name: &str) -> bool {
    is_data(name) && !UNUSED.contains(&name)
}

/// Whether an entry of the data folder is the server's; the folder may be a disk of its own.
pub(super) fn is_data(name: &str) -> bool {
    !name.starts_with(ASIDE) && !name.starts_with(DATA_FILE) && name != "lost+found"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn data_of_an_earlier_name_is_kept_aside() {
        let dir = tempfile::tempdir().unwrap();
        let data = dir.path().join("server");
        assert!(!has_data(&data));
        put_aside(&data, "east-1").unwrap();
        std::fs::create_dir_all(data.join("lost+found")).unwrap();
        std::fs::write(data.join("LOCK"), "").unwrap();
        assert!(!has_data(&data));
        for (name, before) in [("identity", "east-1"), ("log", "west-2")] {
            std::fs::write(data.join(name), name).unwrap();
            assert!(has_data(&data));
            let folder = put_aside(&data, before).unwrap();
            assert!(!has_data(&data));
            assert_eq!(std::fs::read_to_string(folder.join(name)).unwrap(), name);
        }
        assert_eq!(std::fs::read_dir(&data).unwrap().count(), 3);
    }
}

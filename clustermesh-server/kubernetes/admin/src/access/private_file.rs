//! Files for a user's key and certificates. The TLS code opens them by their paths, again after each renewal.

use std::path::PathBuf;

use anyhow::{Context as _, Result};

/// Keeps a file in existence.
pub(super) type Holder = Box<dyn Send + Sync>;

pub(super) fn create(text: &str) -> Result<(Holder, PathBuf)> {
    #[cfg(target_os = "linux")]
    let (holder, path) = in_memory()?;
    #[cfg(not(target_os = "linux"))]
    let (holder, path) = on_disk()?;
    std::fs::write(&path, text).with_context(|| format!("cannot write {}", path.display()))?;
    Ok((holder, path))
}

/// A file without a name, so that nothing is left behind however the process ends.
#[cfg(target_os = "linux")]
fn in_memory() -> Result<(Holder, PathBuf)> {
    use nix::sys::memfd::{MFdFlags, memfd_create};
    use std::os::fd::AsRawFd as _;
    let memory = memfd_create("clustermesh", MFdFlags::MFD_CLOEXEC)
        .context("cannot create a file in memory")?;
    let path = PathBuf::from(format!("/proc/self/fd/{}", memory.as_raw_fd()));
    Ok((Box::new(memory), path))
}

/// On macOS all readers of `/dev/fd/N` share one offset, so the file needs a name. A killed process leaves it behind.
#[cfg(any(test, not(target_os = "linux")))]
fn on_disk() -> Result<(Holder, PathBuf)> {
    let file = tempfile::NamedTempFile::new().context("cannot create a temporary file")?;
    let path = file.path().to_owned();
    Ok((Box::new(file), path))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    #[test]
    fn a_file_on_disk_is_private_and_ends_with_its_holder() {
        let (holder, path) = super::on_disk().unwrap();
        std::fs::write(&path, "key").unwrap();
        assert_eq!(path.metadata().unwrap().permissions().mode() & 0o077, 0);
        drop(holder);
        assert!(!path.exists());
    }
}

//! Lets `tetra` find the socket without `--server-address`.
//!
//! `tetra` reads the address from a file in Tetragon's run directory. Without that file, most releases try a TCP port.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;

use anyhow::{Result, bail};
use clustermesh_process::files;
use serde_json::json;
use tracing::warn;

const INFO_FILE: &str = "tetragon-info.json";
/// A running Tetragon has its PID there.
const PID_FILE: &str = "tetragon.pid";

/// Links to the socket, and writes its address beside the link. It replaces the files of a Tetragon that has ended.
pub fn publish(socket: &Path, link: &Path) {
    if let Err(error) = write_files(socket, link) {
        let (link, socket) = (link.display(), socket.display());
        warn!(%error, %link, "cannot link to the socket; give tetra --server-address unix://{socket}");
    }
}

fn write_files(socket: &Path, link: &Path) -> Result<()> {
    let pid = fs::read_to_string(link.with_file_name(PID_FILE)).unwrap_or_default();
    if let Ok(pid) = pid.trim().parse::<u32>()
        && Path::new(&format!("/proc/{pid}")).exists()
    {
        bail!("Tetragon runs on this node, with PID {pid}");
    }
    let info = json!({"server_address": format!("unix://{}", socket.display())});
    files::install(
        &link.with_file_name(INFO_FILE),
        info.to_string().as_bytes(),
        0o644,
    )?;
    // The link may be the socket itself, by another path.
    if fs::canonicalize(link).ok() != Some(fs::canonicalize(socket)?) {
        let _ = fs::remove_file(link);
        symlink(socket, link)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_files_of_tetragon_are_replaced_only_after_its_end() {
        let directory = tempfile::tempdir().unwrap();
        let [socket, link, info, pid] =
            ["own", "link", INFO_FILE, PID_FILE].map(|name| directory.path().join(name));
        let read = || [&link, &info].map(|path| fs::read_to_string(path).unwrap());
        for (path, text) in [(&socket, "ours"), (&link, "theirs"), (&info, "theirs")] {
            fs::write(path, text).unwrap();
        }
        fs::write(&pid, std::process::id().to_string()).unwrap();
        publish(&socket, &link);
        assert_eq!(read(), ["theirs", "theirs"]);
        fs::write(&pid, u32::MAX.to_string()).unwrap();
        let address = format!(r#"{{"server_address":"unix://{}"}}"#, socket.display());
        for link in [&link, &link, &socket] {
            publish(&socket, link);
            assert_eq!(read(), ["ours", &address]);
        }
    }
}

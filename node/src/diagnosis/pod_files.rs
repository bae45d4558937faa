//! Reads a pod's `resolv.conf` and `hosts` through one of its processes. The kubelet writes them, and tells no CNI plugin.

use std::fs::{self, File};
use std::io::Read as _;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use clustermesh_node_core::dns::stub::ResolvConf;
use clustermesh_rpc::v1::CniDns;

use crate::base::state::StoredEndpoint;
use crate::endpoints::is_machine;

/// The chart mounts the host's processes here.
const HOST_PROC: &str = "/host/proc";
const FILE_BYTES_MAX: u64 = 64 << 10;

pub(super) struct Files {
    pub resolv_conf: ResolvConf,
    pub hosts: String,
}

/// Outside Kubernetes, a pod without a process is taken to have the resolver that CNI ADD has `offered`.
pub(super) fn read(pod: &StoredEndpoint, offered: Option<CniDns>) -> Option<Files> {
    if is_machine(pod) {
        let read = |path: &str| fs::read_to_string(path).unwrap_or_default();
        return Some(Files {
            resolv_conf: ResolvConf::parse(&read("/etc/resolv.conf")),
            hosts: read("/etc/hosts"),
        });
    }
    if Path::new(HOST_PROC).exists() {
        return of_processes(Path::new(HOST_PROC), pod);
    }
    of_processes(Path::new("/proc"), pod).or_else(|| {
        let CniDns {
            nameservers,
            search,
            ..
        } = offered?;
        let servers = nameservers
            .iter()
            .filter_map(|text| text.parse().ok())
            .collect();
        Some(Files {
            resolv_conf: ResolvConf {
                servers,
                search,
                ndots: 1,
            },
            hosts: String::new(),
        })
    })
}

fn of_processes(proc: &Path, pod: &StoredEndpoint) -> Option<Files> {
    let inode = |path: PathBuf| fs::metadata(path).ok().map(|found| found.ino());
    let network = inode(PathBuf::from(&pod.netns))?;
    // A process of the host that has only entered the network, as with `nsenter`, has the host's files.
    let of_host = ["1/ns/mnt", "self/ns/mnt"].map(|path| inode(proc.join(path)));
    let mut best = None;
    for process in fs::read_dir(proc).ok()?.flatten().map(|entry| entry.path()) {
        if inode(process.join("ns/net")) != Some(network)
            || of_host.contains(&inode(process.join("ns/mnt")))
        {
            continue;
        }
        let root = process.join("root");
        let Some(text) = plain_file(&root, "resolv.conf") else {
            continue;
        };
        let hosts = plain_file(&root, "hosts").unwrap_or_default();
        // The sandbox's own container has no `hosts`.
        let is_application = !hosts.is_empty();
        best = Some(Files {
            resolv_conf: ResolvConf::parse(&text),
            hosts,
        });
        if is_application {
            break;
        }
    }
    best
}

/// Reads `etc/NAME` below a root that the pod controls. A link there would lead to the agent's files, and merely opening
/// a device or FIFO has effects. `O_PATH` opens nothing, and pins the file between the check and the read.
fn plain_file(root: &Path, name: &str) -> Option<String> {
    let pin = |path: PathBuf, flags: i32| {
        File::options()
            .read(true)
            .custom_flags(libc::O_PATH | libc::O_NOFOLLOW | flags)
            .open(path)
            .ok()
    };
    let path_of = |file: &File| PathBuf::from(format!("/proc/self/fd/{}", file.as_raw_fd()));
    let directory = pin(root.join("etc"), libc::O_DIRECTORY)?;
    let file = pin(path_of(&directory).join(name), 0)?;
    if !file.metadata().ok()?.is_file() {
        return None;
    }
    let mut bytes = Vec::new();
    let opened = File::options()
        .read(true)
        .custom_flags(libc::O_NONBLOCK)
        .open(path_of(&file));
    opened
        .ok()?
        .take(FILE_BYTES_MAX)
        .read_to_end(&mut bytes)
        .ok()?;
    Some(String::from_utf8_lossy(&bytes).into_owned())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn only_the_start_of_a_plain_file_is_read() {
        let [root, other] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let etc = root.path().join("etc");
        fs::create_dir(&etc).unwrap();
        fs::write(etc.join("hosts"), "x".repeat(100_000)).unwrap();
        symlink(etc.join("hosts"), etc.join("link")).unwrap();
        symlink(&etc, other.path().join("etc")).unwrap();
        nix::unistd::mkfifo(&etc.join("fifo"), nix::sys::stat::Mode::S_IRWXU).unwrap();
        assert_eq!(
            plain_file(root.path(), "hosts").unwrap().len() as u64,
            FILE_BYTES_MAX
        );
        for (root, name) in [(&root, "link"), (&root, "fifo"), (&other, "hosts")] {
            assert_eq!(plain_file(root.path(), name), None, "{name}");
        }
    }
}

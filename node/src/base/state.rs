//! Durable files of the agent, and the directory's lock. Each file is written to a temporary name, synced and renamed.

mod writer;

use std::fs::{self, File, OpenOptions};
use std::io;
use std::net::IpAddr;
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use clustermesh_node_core::endpoints::ipam::{Attachment, Ipam};
use clustermesh_node_core::lb::external::HostPort;
use clustermesh_node_core::records::WorkloadName;
use clustermesh_process::files::{PRIVATE, write_unsynced};
use ipnetwork::IpNetwork;
use nix::fcntl::{Flock, FlockArg};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tracing::warn;

/// The server's facts about this node.
const NODE_FILE: &str = "node.json";
/// Endpoints and allocations.
pub const ENDPOINTS_FILE: &str = "endpoints.json";
/// The policies and labels that are in force although the store may lack them.
pub(crate) const RETAINED_FILE: &str = "retained.json";
/// The store from which the kernel's entries came.
const STORE_FILE: &str = "store.json";
/// The allocations of the cluster, for a store that loses them.
const LEDGER_FILE: &str = "ledger.pb";
/// The last damaged file that had restricted pods, until the records have replaced its contents.
const DAMAGED_FILE: &str = "damaged";
/// The networks of this node in which peers have answered, and the hosts there with addresses of peers' nodes.
pub const SHARED_NETWORKS_FILE: &str = "shared-networks.json";
/// The servers' addresses, as this member has learnt them.
pub const MEMBERSHIP_FILE: &str = "membership.json";
/// The nftables batch that restores this node's host policies at a boot. Empty if it has none.
pub(crate) const HOST_RULES_FILE: &str = "host-rules.nft";
/// The same for a VM's policies beside the mesh.
pub(crate) const MACHINE_RULES_FILE: &str = "machine-rules.nft";
/// The destinations that a node or VM guards from its next boot on.
pub(crate) const KILL_SWITCH_FILE: &str = "kill-switch.json";
/// The first agent creates it, and nothing writes to it.
pub(crate) const LOCK_FILE: &str = "lock";
/// The files that belong to no feature.
pub const FILES: [&str; 11] = [
    clustermesh_process::generation::FENCES_FILE,
    HOST_RULES_FILE,
    MACHINE_RULES_FILE,
    KILL_SWITCH_FILE,
    MEMBERSHIP_FILE,
    DAMAGED_FILE,
    LEDGER_FILE,
    NODE_FILE,
    ENDPOINTS_FILE,
    RETAINED_FILE,
    STORE_FILE,
];

/// The server's facts about this node, as of its last Welcome.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeFacts {
    pub cluster_id: u16,
    /// Limit of connected clusters, 255 or 511.
    pub max_connected_clusters: u32,
    pub pod_cidr_v4: Option<IpNetwork>,
    pub pod_cidr_v6: Option<IpNetwork>,
    /// All networks that are routed into the mesh.
    pub cluster_pod_cidrs: Vec<IpNetwork>,
    /// The cluster's ranges for VIPs. Earlier releases did not store them.
    #[serde(default)]
    pub service_cidrs: Vec<IpNetwork>,
    /// True if another CNI plugin attaches the pods. The node has no health address then.
    #[serde(default)]
    pub is_chained: bool,
    /// Networks from which that plugin gives pods single addresses. The pod CIDRs then hold only the router addresses.
    #[serde(default)]
    pub pod_networks: Vec<IpNetwork>,
}

/// A pod of this node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredEndpoint {
    #[serde(flatten)]
    pub attachment: Attachment,
    pub namespace: String,
    pub name: String,
    /// UID of the pod; empty if the runtime passed none, or an earlier build attached the pod.
    #[serde(default)]
    pub pod_uid: String,
    /// Network namespace of the container.
    pub netns: String,
    pub addresses: Vec<IpAddr>,
    pub identity: u32,
    /// Host end of its pair.
    pub host_interface: String,
    /// Index of the host end.
    pub ifindex: u32,
    /// MAC of the host end.
    pub host_mac: [u8; 6],
    /// MAC of the container's end.
    pub pod_mac: [u8; 6],
    /// Largest packet, bytes.
    pub mtu: u32,
    /// Name of the network in the runtime's configuration; empty if an earlier build attached the pod.
    #[serde(default)]
    pub network: String,
    /// True if another CNI plugin owns the pair.
    #[serde(default)]
    pub is_chained: bool,
    /// True if packets to the pod pass a queue that limits their rate.
    #[serde(default)]
    pub is_limited: bool,
    /// Ports of this node that lead to the pod.
    #[serde(default)]
    pub host_ports: Vec<HostPort>,
    /// Whether its sockets are balanced.
    #[serde(default)]
    pub sidecar: Sidecar,
}

/// Whether a pod's sockets keep their VIPs for a proxy in the pod.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sidecar {
    /// Its Workload asks for that.
    pub is_wanted: bool,
    /// The cookie of its network namespace, once it has asked; 0 if the kernel does not tell it.
    pub cookie: u64,
}

impl StoredEndpoint {
    /// Returns an address outside the node's pod CIDR of its family. Another node may give that one to a second pod.
    pub fn address_outside(&self, v4: Option<IpNetwork>, v6: Option<IpNetwork>) -> Option<IpAddr> {
        self.addresses.iter().copied().find(|ip| {
            let cidr = if ip.is_ipv4() { v4 } else { v6 };
            !self.is_chained && cidr.is_some_and(|cidr| !cidr.contains(*ip))
        })
    }

    /// Returns the name of its workload.
    pub fn workload(&self) -> WorkloadName {
        WorkloadName {
            namespace: self.namespace.as_str().into(),
            name: self.name.as_str().into(),
        }
    }
}

/// Endpoints and allocations. They share one file, so that they agree.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredEndpoints {
    pub ipam: Ipam,
    pub endpoints: Vec<StoredEndpoint>,
}

/// The agent's files.
#[derive(Debug)]
pub struct StateFiles {
    dir: PathBuf,
    /// A second copy of the endpoints.
    spare: Option<PathBuf>,
    has_damage: AtomicBool,
    writer: writer::Writer,
    _lock: Flock<File>,
}

/// Reason why the files cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum StateError {
    #[error("cannot {action} {path}: {source}")]
    Io {
        action: &'static str,
        path: PathBuf,
        source: io::Error,
    },
    /// Another agent uses the directory.
    #[error(
        "another clustermesh-node uses the state directory {0}: stop it, or give this one another state_dir"
    )]
    Locked(PathBuf),
    #[error("cannot read {path}: {source}")]
    Damaged {
        path: PathBuf,
        source: serde_json::Error,
    },
}

fn io_error(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> StateError {
    let path = path.to_owned();
    move |source| StateError::Io {
        action,
        path,
        source,
    }
}

impl StateFiles {
    /// Opens the directory and locks it until the value is dropped.
    pub fn open(dir: &Path) -> Result<Self, StateError> {
        fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(dir)
            .map_err(io_error("create", dir))?;
        let path = dir.join(LOCK_FILE);
        let file = OpenOptions::new()
            .create(true)
            .truncate(false)
            .write(true)
            .mode(0o600)
            .open(&path)
            .map_err(io_error("open", &path))?;
        let lock = Flock::lock(file, FlockArg::LockExclusiveNonblock)
            .map_err(|_| StateError::Locked(dir.to_owned()))?;
        Ok(Self {
            dir: dir.to_owned(),
            spare: None,
            has_damage: dir.join(DAMAGED_FILE).exists().into(),
            writer: writer::Writer::start().map_err(io_error("start the writer of", dir))?,
            _lock: lock,
        })
    }

    /// Keeps a second copy of the endpoints, which no server could restore. `run_dir` is in memory, and lives as long as the pods do.
    #[must_use]
    pub fn with_spare_in(mut self, run_dir: &Path) -> Self {
        self.spare = Some(run_dir.join(ENDPOINTS_FILE));
        self
    }

    /// Returns the path of the directory.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Returns the server's last facts about this node.
    pub fn facts(&self) -> Result<Option<NodeFacts>, StateError> {
        read_intact(&self.dir.join(NODE_FILE))
    }

    /// Stores the server's facts about this node.
    pub fn store_facts(&self, facts: &NodeFacts) -> Result<(), StateError> {
        self.write(NODE_FILE, facts)
    }

    /// Returns endpoints and allocations.
    pub fn endpoints(&self) -> Result<StoredEndpoints, StateError> {
        let found = match (read_intact(&self.dir.join(ENDPOINTS_FILE))?, &self.spare) {
            (None, Some(spare)) => read_intact(spare)?,
            (found, _) => found,
        };
        Ok(found.unwrap_or_default())
    }

    /// Stores endpoints and allocations.
    pub fn store_endpoints(&self, endpoints: &StoredEndpoints) -> Result<(), StateError> {
        if let Some(spare) = &self.spare {
            let bytes = serde_json::to_vec(endpoints).map_err(io::Error::from);
            if let Err(error) = bytes.and_then(|bytes| write_unsynced(spare, &bytes, PRIVATE)) {
                warn!(%error, path = %spare.display(), "cannot write the second copy of the endpoints; the next change retries");
            }
        }
        self.write(ENDPOINTS_FILE, endpoints)
    }

    /// The results of probes in the networks of this node.
    pub fn local_facts(
        &self,
    ) -> Result<Option<clustermesh_node_core::model::LocalFacts>, StateError> {
        read_intact(&self.dir.join(SHARED_NETWORKS_FILE))
    }

    /// The store from which the kernel's entries came.
    pub fn store_id(&self) -> Result<Option<u64>, StateError> {
        read_intact(&self.dir.join(STORE_FILE))
    }

    /// Stores the id of the store that the kernel's entries are from.
    pub fn store_store_id(&self, store_id: u64) -> Result<(), StateError> {
        self.write(STORE_FILE, &store_id)
    }

    /// Reads a file; `None` if it is not there.
    pub(crate) fn read<T: DeserializeOwned>(&self, name: &str) -> Result<Option<T>, StateError> {
        read(&self.dir.join(name))
    }

    /// Reads a file. One that is not there counts as empty.
    pub(crate) fn read_or_default<T: DeserializeOwned + Default>(
        &self,
        name: &str,
    ) -> Result<T, StateError> {
        Ok(self.read(name)?.unwrap_or_default())
    }

    /// Reads a file that restricts pods. A damaged one counts as empty, and sets [`Self::has_damage`].
    pub(crate) fn read_rules<T: DeserializeOwned + Default>(
        &self,
        name: &str,
    ) -> Result<T, StateError> {
        match self.read_or_default(name) {
            Err(StateError::Damaged { path, source }) => {
                warn!(error = %source, path = %path.display(), "a state file is damaged; new pods wait until the records have replaced it");
                // A rename works on a full disk, and the next run sees it too.
                fs::rename(&path, self.dir.join(DAMAGED_FILE)).map_err(io_error("move", &path))?;
                self.has_damage.store(true, Ordering::Relaxed);
                Ok(T::default())
            }
            read => read,
        }
    }

    /// Whether the files may lack rules. Their absence then allows nothing.
    pub(crate) fn has_damage(&self) -> bool {
        self.has_damage.load(Ordering::Relaxed)
    }

    /// Notes that the rules have been stored anew.
    pub(crate) fn end_damage(&self) {
        if self.has_damage.swap(false, Ordering::Relaxed) {
            self.flush();
            // If it stays, the next run only waits for its records too.
            let _ = fs::remove_file(self.dir.join(DAMAGED_FILE));
        }
    }

    /// Returns the encoded ledger, if it can be read.
    pub(crate) fn ledger(&self) -> Option<Vec<u8>> {
        fs::read(self.dir.join(LEDGER_FILE)).ok()
    }

    /// Stores the encoded ledger without waiting for the disk.
    pub(crate) fn store_ledger(&self, bytes: Vec<u8>) {
        self.store_bytes(LEDGER_FILE, bytes);
    }

    /// Replaces a file by these bytes without waiting for the disk.
    pub(crate) fn store_bytes(&self, name: &str, bytes: Vec<u8>) {
        self.writer
            .write_behind(self.dir.join(name), Box::new(move || Ok(bytes.clone())));
    }

    /// Replaces a file durably.
    pub(crate) fn write<T: Serialize>(&self, name: &str, value: &T) -> Result<(), StateError> {
        let path = self.dir.join(name);
        let bytes = serde_json::to_vec(value)
            .map_err(io::Error::from)
            .map_err(io_error("write", &path))?;
        let written = self.writer.write(path.clone(), bytes);
        written.map_err(io_error("write", &path))
    }

    /// Replaces a file without waiting for the disk. The writer logs a failure and retries.
    pub(crate) fn write_behind(&self, name: &str, value: impl Serialize + Send + 'static) {
        let contents = move || serde_json::to_vec(&value).map_err(io::Error::from);
        self.writer
            .write_behind(self.dir.join(name), Box::new(contents));
    }

    /// Waits until each earlier [`Self::write_behind`] is durable or has failed.
    pub(crate) fn flush(&self) {
        self.writer.flush();
    }
}

/// Takes a damaged file for a missing one. That suits only files whose absence allows no traffic.
fn read_intact<T: DeserializeOwned>(path: &Path) -> Result<Option<T>, StateError> {
    match read(path) {
        Err(StateError::Damaged { source, .. }) => {
            warn!(error = %source, path = %path.display(), "a state file is damaged; rebuilding it");
            Ok(None)
        }
        read => read,
    }
}

/// Reads one of the files, also without the directory's lock; `None` if it is not there.
pub(crate) fn read<T: DeserializeOwned>(path: &Path) -> Result<Option<T>, StateError> {
    let bytes = match fs::read(path) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(io_error("read", path)(error)),
    };
    let path = path.to_owned();
    serde_json::from_slice(&bytes)
        .map(Some)
        .map_err(|source| StateError::Damaged { path, source })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_second_agent_on_the_same_folder_is_told_so() {
        let dir = tempfile::tempdir().unwrap();
        let _first = StateFiles::open(dir.path()).unwrap();
        let error = StateFiles::open(dir.path()).unwrap_err();
        assert!(matches!(error, StateError::Locked(_)), "{error}");
    }

    #[test]
    fn allocations_survive_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let attachment = Attachment {
            container_id: "c".to_owned(),
            ifname: "eth0".to_owned(),
        };
        let mut stored = StoredEndpoints::default();
        stored.ipam.set_ranges("10.1.0.0/24".parse().ok(), None);
        let given = stored.ipam.allocate(&attachment, "w", 7).unwrap();
        StateFiles::open(dir.path())
            .unwrap()
            .store_endpoints(&stored)
            .unwrap();
        let mut read = StateFiles::open(dir.path()).unwrap().endpoints().unwrap();
        assert_eq!(read, stored);
        assert_eq!(read.ipam.allocate(&attachment, "w", 8).unwrap(), given);
    }

    #[test]
    fn what_is_stored_already_needs_no_room() {
        let dir = tempfile::tempdir().unwrap();
        let files = StateFiles::open(dir.path()).unwrap();
        files.store_store_id(7).unwrap();
        // This simulates a full disk: no new file can be written.
        fs::create_dir(dir.path().join(STORE_FILE).with_extension("new")).unwrap();
        files.store_store_id(7).unwrap();
        files.store_store_id(8).unwrap_err();
        assert_eq!(files.store_id().unwrap(), Some(7));
    }

    #[test]
    fn damage_is_remembered_until_the_rules_are_stored_anew() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join(RETAINED_FILE), "{").unwrap();
        let open = || StateFiles::open(dir.path()).unwrap();
        assert!(
            open()
                .read_rules::<Vec<u8>>(RETAINED_FILE)
                .unwrap()
                .is_empty()
        );
        assert!(open().has_damage());
        open().end_damage();
        assert!(!open().has_damage());
    }
}

//! Durable files of the agent, and the folder's lock. Each file is written to a temporary name, synced and renamed.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::net::IpAddr;
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

use clustermesh_api::manifest::{CiliumRule, ClusterNetworkPolicySpec, NetworkPolicySpec};
use clustermesh_node_core::dns::NamedService;
use clustermesh_node_core::egress::KnownEgress;
use clustermesh_node_core::encryption::mesh_prefixes::MeshPrefix;
use clustermesh_node_core::endpoints::ipam::{Attachment, Ipam};
use clustermesh_node_core::health::reachability::KnownNode;
use clustermesh_node_core::lb::external::HostPort;
use clustermesh_node_core::policy::{KnownAddress, Subject};
use clustermesh_process::files::{sync_directory_of, write_durably};
use ipnetwork::IpNetwork;
use nix::fcntl::{Flock, FlockArg};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// The server's facts about this node.
const NODE_FILE: &str = "node.json";
/// Endpoints and allocations.
const ENDPOINTS_FILE: &str = "endpoints.json";
/// Workloads, as ADD needs them.
const WORKLOADS_FILE: &str = "workloads.json";
/// Identities of the cluster's pods, as ADD needs them for new ones.
const IDENTITIES_FILE: &str = "identities.json";
/// The store from which the kernel's entries came.
const STORE_FILE: &str = "store.json";
/// Prefixes of the mesh, for strict mode.
const MESH_FILE: &str = "mesh.json";
/// Nodes that have answered echo requests.
const KNOWN_NODES_FILE: &str = "known-nodes.json";
/// Network policies, as ADD needs them.
const POLICIES_FILE: &str = "policies.json";
/// Policies of Cilium's kinds.
const CILIUM_POLICIES_FILE: &str = "cilium-policies.json";
/// Policies in tiers.
const TIER_POLICIES_FILE: &str = "tier-policies.json";
/// Addresses of names that policies allow.
pub(crate) const POLICY_NAMES_FILE: &str = "policy-names.json";
/// Names of services.
pub(crate) const NAMES_FILE: &str = "names.json";
/// Orders for the stand-by resolver.
pub(crate) const STANDBY_FILE: &str = "standby.json";
/// Answers with new addresses that the stand-by resolver has passed on. It writes this file itself.
pub(crate) const STANDBY_HEARD_FILE: &str = "standby-heard.json";
/// Entries of egress policies.
const EGRESS_FILE: &str = "egress.json";
/// All of these files.
pub const FILES: [&str; 15] = [
    STANDBY_FILE,
    STANDBY_HEARD_FILE,
    NODE_FILE,
    ENDPOINTS_FILE,
    WORKLOADS_FILE,
    IDENTITIES_FILE,
    STORE_FILE,
    MESH_FILE,
    KNOWN_NODES_FILE,
    POLICIES_FILE,
    CILIUM_POLICIES_FILE,
    TIER_POLICIES_FILE,
    POLICY_NAMES_FILE,
    NAMES_FILE,
    EGRESS_FILE,
];

/// The server's facts about this node, as of its last Welcome.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeFacts {
    /// Own cluster's id.
    pub cluster_id: u16,
    /// Limit of connected clusters, 255 or 511.
    pub max_connected_clusters: u32,
    /// IPv4 pod CIDR of this node.
    pub pod_cidr_v4: Option<IpNetwork>,
    /// IPv6 pod CIDR of this node.
    pub pod_cidr_v6: Option<IpNetwork>,
    /// All networks that are routed into the mesh.
    pub cluster_pod_cidrs: Vec<IpNetwork>,
    /// The cluster's ranges for virtual addresses of services. Earlier releases did not store them.
    #[serde(default)]
    pub service_cidrs: Vec<IpNetwork>,
}

/// A pod of this node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredEndpoint {
    /// The attachment.
    #[serde(flatten)]
    pub attachment: Attachment,
    /// Namespace of the workload.
    pub namespace: String,
    /// Name of the workload.
    pub name: String,
    /// Network namespace of the container.
    pub netns: String,
    /// Addresses.
    pub addresses: Vec<IpAddr>,
    /// Security identity.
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
    /// True if packets to the pod pass a queue that limits their rate.
    #[serde(default)]
    pub is_limited: bool,
    /// Ports of this node that lead to the pod.
    #[serde(default)]
    pub host_ports: Vec<HostPort>,
}

/// Endpoints and allocations. They share one file, so that they agree.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredEndpoints {
    /// Addresses.
    pub ipam: Ipam,
    /// Pods.
    pub endpoints: Vec<StoredEndpoint>,
}

/// A workload as ADD needs it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredWorkload {
    /// Namespace.
    pub namespace: String,
    /// Name.
    pub name: String,
    /// Labels.
    pub labels: std::collections::BTreeMap<String, String>,
    /// Security identity.
    pub identity: u32,
}

/// An identity of this cluster's pods, as ADD needs it for new ones.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredIdentity {
    /// Its number.
    pub identity: u32,
    /// All its labels.
    pub subject: Subject,
}

/// A network policy as ADD needs it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredPolicy {
    /// Namespace.
    pub namespace: String,
    /// Name.
    pub name: String,
    /// Its contents.
    pub spec: NetworkPolicySpec,
}

/// A policy of Cilium's kinds as ADD needs it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredCiliumPolicy {
    /// Namespace; empty if the policy applies to all.
    pub namespace: String,
    /// Name.
    pub name: String,
    /// Its contents.
    pub rules: Vec<CiliumRule>,
}

/// A policy in a tier as ADD needs it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredTierPolicy {
    /// Name.
    pub name: String,
    /// Its contents.
    pub spec: ClusterNetworkPolicySpec,
}

/// The agent's files.
#[derive(Debug)]
pub struct StateFiles {
    dir: PathBuf,
    writes: Mutex<()>,
    _lock: Flock<File>,
}

/// Reason why the files cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum StateError {
    /// A call failed.
    #[error("cannot {action} {path}: {source}")]
    Io {
        /// The action that failed.
        action: &'static str,
        /// The file.
        path: PathBuf,
        /// The error of the system.
        source: io::Error,
    },
    /// Another agent uses the folder.
    #[error(
        "another clustermesh-node uses the state folder {0}: stop it, or give this one another state_dir"
    )]
    Locked(PathBuf),
    /// The file is damaged.
    #[error(
        "cannot read {path} ({source}): move it away and start again. The agent then learns its contents anew and \
         attaches the endpoints again"
    )]
    Damaged {
        /// The file.
        path: PathBuf,
        /// The error of the parser.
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
    /// Opens the folder and locks it until the value is dropped.
    ///
    /// # Errors
    /// [`StateError::Locked`], or the folder cannot be made.
    pub fn open(dir: &Path) -> Result<Self, StateError> {
        fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(dir)
            .map_err(io_error("create", dir))?;
        let path = dir.join("lock");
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
            writes: Mutex::default(),
            _lock: lock,
        })
    }

    /// Returns the path of the folder.
    #[must_use]
    pub fn folder(&self) -> &Path {
        &self.dir
    }

    /// Returns the server's last facts about this node.
    ///
    /// # Errors
    /// [`StateError::Damaged`] or [`StateError::Io`].
    pub fn facts(&self) -> Result<Option<NodeFacts>, StateError> {
        self.read(NODE_FILE)
    }

    /// Stores the server's facts about this node.
    ///
    /// # Errors
    /// [`StateError::Io`].
    pub fn store_facts(&self, facts: &NodeFacts) -> Result<(), StateError> {
        self.write(NODE_FILE, facts)
    }

    /// Returns endpoints and allocations.
    ///
    /// # Errors
    /// [`StateError::Damaged`] or [`StateError::Io`].
    pub fn endpoints(&self) -> Result<StoredEndpoints, StateError> {
        Ok(self.read(ENDPOINTS_FILE)?.unwrap_or_default())
    }

    /// Stores endpoints and allocations.
    ///
    /// # Errors
    /// [`StateError::Io`].
    pub fn store_endpoints(&self, endpoints: &StoredEndpoints) -> Result<(), StateError> {
        self.write(ENDPOINTS_FILE, endpoints)
    }

    /// Returns the workloads that were last known.
    ///
    /// # Errors
    /// [`StateError::Damaged`] or [`StateError::Io`].
    pub fn workloads(&self) -> Result<Vec<StoredWorkload>, StateError> {
        Ok(self.read(WORKLOADS_FILE)?.unwrap_or_default())
    }

    /// Stores the known workloads.
    ///
    /// # Errors
    /// [`StateError::Io`].
    pub fn store_workloads(&self, workloads: &[StoredWorkload]) -> Result<(), StateError> {
        self.write(WORKLOADS_FILE, &workloads)
    }

    /// Identities that were known last.
    ///
    /// # Errors
    /// [`StateError::Damaged`] or [`StateError::Io`].
    pub fn identities(&self) -> Result<Vec<StoredIdentity>, StateError> {
        Ok(self.read(IDENTITIES_FILE)?.unwrap_or_default())
    }

    /// Stores the known identities.
    ///
    /// # Errors
    /// [`StateError::Io`].
    pub fn store_identities(&self, identities: &[StoredIdentity]) -> Result<(), StateError> {
        self.write(IDENTITIES_FILE, &identities)
    }

    /// The store from which the kernel's entries came.
    ///
    /// # Errors
    /// [`StateError::Damaged`] or [`StateError::Io`].
    pub fn store_id(&self) -> Result<Option<u64>, StateError> {
        self.read(STORE_FILE)
    }

    /// Stores the id of the store that the kernel's entries are from.
    ///
    /// # Errors
    /// [`StateError::Io`].
    pub fn store_store_id(&self, store_id: u64) -> Result<(), StateError> {
        self.write(STORE_FILE, &store_id)
    }

    /// Returns the learnt prefixes of the mesh; `None` if there never were any.
    ///
    /// # Errors
    /// [`StateError::Damaged`] or [`StateError::Io`].
    pub fn mesh_prefixes(&self) -> Result<Option<Vec<MeshPrefix>>, StateError> {
        self.read(MESH_FILE)
    }

    /// Stores the prefixes of the mesh.
    ///
    /// # Errors
    /// [`StateError::Io`].
    pub fn store_mesh_prefixes(&self, prefixes: &[MeshPrefix]) -> Result<(), StateError> {
        self.write(MESH_FILE, &prefixes)
    }

    /// Returns the nodes that have answered echo requests, and which of them were dead.
    ///
    /// # Errors
    /// [`StateError::Damaged`] or [`StateError::Io`].
    pub fn known_nodes(&self) -> Result<Vec<KnownNode>, StateError> {
        Ok(self.read(KNOWN_NODES_FILE)?.unwrap_or_default())
    }

    /// Stores the nodes that have answered.
    ///
    /// # Errors
    /// [`StateError::Io`].
    pub fn store_known_nodes(&self, nodes: &[KnownNode]) -> Result<(), StateError> {
        self.write(KNOWN_NODES_FILE, &nodes)
    }

    /// Returns the network policies that were last known.
    ///
    /// # Errors
    /// [`StateError::Damaged`] or [`StateError::Io`].
    pub fn policies(&self) -> Result<Vec<StoredPolicy>, StateError> {
        Ok(self.read(POLICIES_FILE)?.unwrap_or_default())
    }

    /// Stores the known network policies.
    ///
    /// # Errors
    /// [`StateError::Io`].
    pub fn store_policies(&self, policies: &[StoredPolicy]) -> Result<(), StateError> {
        self.write(POLICIES_FILE, &policies)
    }

    /// Returns the policies of Cilium's kinds that were last known.
    ///
    /// # Errors
    /// [`StateError::Damaged`] or [`StateError::Io`].
    pub fn cilium_policies(&self) -> Result<Vec<StoredCiliumPolicy>, StateError> {
        Ok(self.read(CILIUM_POLICIES_FILE)?.unwrap_or_default())
    }

    /// Stores the known policies of Cilium's kinds.
    ///
    /// # Errors
    /// [`StateError::Io`].
    pub fn store_cilium_policies(&self, policies: &[StoredCiliumPolicy]) -> Result<(), StateError> {
        self.write(CILIUM_POLICIES_FILE, &policies)
    }

    /// Returns the policies in tiers that were last known.
    ///
    /// # Errors
    /// [`StateError::Damaged`] or [`StateError::Io`].
    pub fn tier_policies(&self) -> Result<Vec<StoredTierPolicy>, StateError> {
        Ok(self.read(TIER_POLICIES_FILE)?.unwrap_or_default())
    }

    /// Stores the known policies in tiers.
    ///
    /// # Errors
    /// [`StateError::Io`].
    pub fn store_tier_policies(&self, policies: &[StoredTierPolicy]) -> Result<(), StateError> {
        self.write(TIER_POLICIES_FILE, &policies)
    }

    /// Returns the addresses of names that policies allow, as last known.
    ///
    /// # Errors
    /// [`StateError::Damaged`] or [`StateError::Io`].
    pub fn policy_names(&self) -> Result<Vec<KnownAddress>, StateError> {
        Ok(self.read(POLICY_NAMES_FILE)?.unwrap_or_default())
    }

    /// Stores the addresses of names that policies allow.
    ///
    /// # Errors
    /// [`StateError::Io`].
    pub fn store_policy_names(&self, names: &[KnownAddress]) -> Result<(), StateError> {
        self.write(POLICY_NAMES_FILE, &names)
    }

    /// Returns the entries of egress policies that were last known.
    ///
    /// # Errors
    /// [`StateError::Damaged`] or [`StateError::Io`].
    pub fn egress(&self) -> Result<KnownEgress, StateError> {
        Ok(self.read(EGRESS_FILE)?.unwrap_or_default())
    }

    /// Stores the entries of egress policies.
    ///
    /// # Errors
    /// [`StateError::Io`].
    pub fn store_egress(&self, known: &KnownEgress) -> Result<(), StateError> {
        self.write(EGRESS_FILE, known)
    }

    /// Returns the services that last had names; `None` if none were ever stored.
    ///
    /// # Errors
    /// [`StateError::Damaged`] or [`StateError::Io`].
    pub fn names(&self) -> Result<Option<Vec<NamedService>>, StateError> {
        self.read(NAMES_FILE)
    }

    /// Stores the services that have names.
    ///
    /// # Errors
    /// [`StateError::Io`].
    pub fn store_names(&self, names: &[&NamedService]) -> Result<(), StateError> {
        self.write(NAMES_FILE, &names)
    }

    /// The folder.
    pub(crate) fn dir(&self) -> &Path {
        &self.dir
    }

    fn read<T: DeserializeOwned>(&self, name: &str) -> Result<Option<T>, StateError> {
        read(&self.dir.join(name))
    }

    pub(crate) fn write<T: Serialize>(&self, name: &str, value: &T) -> Result<(), StateError> {
        // Two writers of one file would use the same temporary name.
        let _writing = self.writes.lock().unwrap_or_else(PoisonError::into_inner);
        let path = self.dir.join(name);
        let bytes = serde_json::to_vec(value)
            .map_err(io::Error::from)
            .map_err(io_error("write", &path))?;
        // On a full disk, the agent can continue as long as nothing changes.
        let written = if fs::read(&path).is_ok_and(|held| held == bytes) {
            sync_directory_of(&path)
        } else {
            write_durably(&path, &bytes)
        };
        written.map_err(io_error("write", &path))
    }
}

/// Reads one of the files, also without the folder's lock; `None` if it is not there.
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
        let given = stored.ipam.allocate(&attachment, 7).unwrap();
        StateFiles::open(dir.path())
            .unwrap()
            .store_endpoints(&stored)
            .unwrap();
        let mut read = StateFiles::open(dir.path()).unwrap().endpoints().unwrap();
        assert_eq!(read, stored);
        assert_eq!(read.ipam.allocate(&attachment, 8).unwrap(), given);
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
    fn a_damaged_file_is_named() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("endpoints.json"), "{").unwrap();
        let files = StateFiles::open(dir.path()).unwrap();
        let error = files.endpoints().unwrap_err().to_string();
        assert!(error.contains("endpoints.json"), "{error}");
    }
}

//! The key schema: every key that we read or write as one typed value, its text, and the prefixes to list and watch.
//!
//! Keys under `cilium/` are Cilium's and frozen. Those under [`OWN_PREFIX`] are ours and never leave the cluster.
//! A key has exactly one text, so that equal objects have equal keys: anything else is refused.

mod kind;
mod parse;

use std::{fmt, net::IpAddr};

pub use kind::{Kind, Origin, Tree};

use crate::{
    address::AddressOrPrefix,
    limits::MAX_KEY_BYTES,
    manifest::{ManifestKind, Scope},
};

/// Prefix of everything that follows Cilium's schema.
pub const CILIUM_PREFIX: &str = "cilium/";
/// Prefix of what this cluster offers.
pub const STATE_PREFIX: &str = "cilium/state/";
/// Prefix of the copies of other clusters.
pub const CACHE_PREFIX: &str = "cilium/cache/";
/// Prefix of the copies of other clusters' addresses.
pub const COPIED_ADDRESSES_PREFIX: &str = "cilium/cache/ip/v1/";
/// Prefix of cluster configurations.
pub const CLUSTER_CONFIG_PREFIX: &str = "cilium/cluster-config/";
/// Prefix of the canaries that end an initial list.
pub const SYNCED_PREFIX: &str = "cilium/synced/";
/// The heartbeat; also its own prefix, without a slash.
pub const HEARTBEAT_KEY: &str = "cilium/.heartbeat";
/// Prefix of our own records.
pub const OWN_PREFIX: &str = "clustermesh.io/";
/// Prefix of records with private keys. It lies outside [`OWN_PREFIX`], which all nodes and VMs may read.
pub const SECRETS_PREFIX: &str = "clustermesh.secrets/";
/// Prefix of the allocator's bookkeeping, which agents do not see.
pub const ALLOC_PREFIX: &str = "clustermesh.io/alloc/";
/// The CLI describes here a command that changes only running daemons, as JSON with `name`, `action` and `fields`. The
/// history adds the author.
pub const COMMAND_KEY: &str = "clustermesh.io/alloc/history/command";
/// It exists once a Workload has had [`LOCAL_LABEL`](crate::records::LOCAL_LABEL). Until then, peers get records unread.
pub const HAS_LOCAL_WORKLOADS_KEY: &str = "clustermesh.io/alloc/has-local-workloads";
/// The names of the peers in this cluster's group, separated by spaces. Pairs count, and members of linked groups do not.
pub const GROUP_KEY: &str = "clustermesh.io/alloc/group";
/// Prefix of stored Workloads.
pub const WORKLOADS_PREFIX: &str = ManifestKind::Workload.prefix();
/// Prefix of stored Services.
pub const STORED_SERVICES_PREFIX: &str = ManifestKind::Service.prefix();
/// Prefix of endpoint slices that no other cluster reads.
pub const LOCAL_SLICES_PREFIX: &str = "clustermesh.io/endpointslices/v1/";
/// Prefix of readiness records.
pub const READINESS_PREFIX: &str = "clustermesh.io/readiness/v1/";
/// Prefix of PeerViews, which limit what other clusters may see.
pub const PEER_VIEWS_PREFIX: &str = ManifestKind::PeerView.prefix();
/// Prefix of the operator's orders to take traffic away from clusters.
pub const EVACUATIONS_PREFIX: &str = ManifestKind::Evacuation.prefix();
/// Prefix of policies for egress gateways.
pub const EGRESS_POLICIES_PREFIX: &str = ManifestKind::EgressGatewayPolicy.prefix();
/// Prefix of addresses for egress gateways.
pub const EGRESS_POOLS_PREFIX: &str = ManifestKind::EgressIpPool.prefix();
/// Value: the id of a new store and the nodes whose records it still awaits, separated by spaces.
pub const AWAITED_NODES_KEY: &str = "clustermesh.io/awaited-nodes";
/// Prefix of session states.
pub const SESSIONS_PREFIX: &str = "clustermesh.io/sessions/v1/";

/// Why bytes are not a key of the schema.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum KeyError {
    /// Longer than [`MAX_KEY_BYTES`].
    #[error("key of {0} bytes is longer than {MAX_KEY_BYTES}")]
    TooLong(usize),
    /// Not UTF-8.
    #[error("key {0:?} is not UTF-8")]
    NotUtf8(String),
    /// No kind of record has such keys.
    #[error("key {0:?} is of no known kind")]
    UnknownKind(String),
    /// A part is empty, missing, superfluous or malformed.
    #[error("key {key:?}: {reason}")]
    Malformed {
        /// The key.
        key: String,
        /// The reason.
        reason: String,
    },
}

/// A key of the schema.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum RecordKey {
    /// `cilium/.heartbeat`.
    Heartbeat,
    /// `cilium/cluster-config/<C>`.
    ClusterConfig {
        /// The described cluster.
        cluster: String,
    },
    /// `cilium/synced/<C>/cilium/<tree>/<kind>/v1`: the initial list of that prefix is complete.
    /// Identities and addresses are named without `/id`, `/default` and, like all others, without the cluster.
    Synced {
        /// The described cluster.
        cluster: String,
        /// Tree of the complete prefix.
        tree: Tree,
        /// Kind of the complete prefix.
        kind: Kind,
    },
    /// `cilium/<tree>/nodes/v1/<C>/<node>`.
    Node {
        /// Published or copied.
        tree: Tree,
        /// The node's cluster.
        cluster: String,
        /// The node.
        name: String,
    },
    /// `cilium/state/ip/v1/default/<ip>` or `cilium/cache/ip/v1/<C>/<ip>`.
    Ip {
        /// The cluster that the address belongs to.
        origin: Origin,
        /// The address or prefix.
        address: AddressOrPrefix,
    },
    /// `cilium/state/identities/v1/id/<n>` or `cilium/cache/identities/v1/<C>/id/<n>`.
    Identity {
        /// The cluster that the identity belongs to.
        origin: Origin,
        /// The number.
        id: u32,
    },
    /// `cilium/<tree>/services/v1/<C>/<ns>/<name>`.
    Service {
        /// Published or copied.
        tree: Tree,
        /// The publishing cluster.
        cluster: String,
        /// Namespace.
        namespace: String,
        /// Service.
        name: String,
    },
    /// `cilium/<tree>/endpointslices/v1/<C>/<ns>/<slice>`.
    EndpointSlice {
        /// Published or copied.
        tree: Tree,
        /// The publishing cluster.
        cluster: String,
        /// Namespace.
        namespace: String,
        /// Slice.
        name: String,
    },
    /// A stored manifest: the prefix of its kind, then `<ns>/<name>`, or `<name>` for an object of the whole cluster.
    Manifest {
        /// Its type.
        kind: ManifestKind,
        /// Namespace; empty for an object of the whole cluster.
        namespace: String,
        /// Object.
        name: String,
    },
    /// `clustermesh.io/endpointslices/v1/<ns>/<slice>`: endpoints of a service that is not shared with other clusters.
    LocalEndpointSlice {
        /// Namespace.
        namespace: String,
        /// Slice.
        name: String,
    },
    /// `clustermesh.io/readiness/v1/<node>/<ip>`.
    Readiness {
        /// The node that probes.
        node: String,
        /// The probed endpoint's address.
        address: IpAddr,
    },
    /// `clustermesh.io/sessions/v1/<node>`.
    Session {
        /// The node.
        node: String,
    },
    /// `clustermesh.io/alloc/<path>`: the allocator's bookkeeping.
    Alloc {
        /// The key without the prefix.
        path: String,
    },
}

impl RecordKey {
    /// The bytes to store.
    #[must_use]
    pub fn to_bytes(&self) -> Vec<u8> {
        self.to_string().into_bytes()
    }

    /// Published or copied; `None` for keys that are neither.
    #[must_use]
    pub fn tree(&self) -> Option<Tree> {
        match self {
            Self::Synced { tree, .. }
            | Self::Node { tree, .. }
            | Self::Service { tree, .. }
            | Self::EndpointSlice { tree, .. } => Some(*tree),
            Self::Ip { origin, .. } | Self::Identity { origin, .. } => Some(origin.tree()),
            _ => None,
        }
    }

    /// The kind, for records that clusters exchange.
    #[must_use]
    pub fn kind(&self) -> Option<Kind> {
        match self {
            Self::Node { .. } => Some(Kind::Nodes),
            Self::Ip { .. } => Some(Kind::Ip),
            Self::Identity { .. } => Some(Kind::Identities),
            Self::Service { .. } => Some(Kind::Services),
            Self::EndpointSlice { .. } => Some(Kind::EndpointSlices),
            _ => None,
        }
    }

    /// The cluster that the key names; `None` for records of the store's own cluster that name none.
    #[must_use]
    pub fn cluster(&self) -> Option<&str> {
        match self {
            Self::ClusterConfig { cluster }
            | Self::Synced { cluster, .. }
            | Self::Node { cluster, .. }
            | Self::Service { cluster, .. }
            | Self::EndpointSlice { cluster, .. } => Some(cluster),
            Self::Ip { origin, .. } | Self::Identity { origin, .. } => origin.cluster(),
            _ => None,
        }
    }

    /// The key for the copy of a record that `cluster` has published. `None` for a key that is not copied, or that
    /// names another cluster.
    #[must_use]
    pub fn to_cache(&self, cluster: &str) -> Option<Self> {
        if self.tree() != Some(Tree::State) || self.cluster().is_some_and(|named| named != cluster)
        {
            return None;
        }
        let mut copy = self.clone();
        match &mut copy {
            Self::Synced { tree, .. }
            | Self::Node { tree, .. }
            | Self::Service { tree, .. }
            | Self::EndpointSlice { tree, .. } => *tree = Tree::Cache,
            Self::Ip { origin, .. } | Self::Identity { origin, .. } => {
                *origin = Origin::Copy(cluster.to_owned())
            }
            _ => return None,
        }
        Some(copy)
    }
}

impl fmt::Display for RecordKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Heartbeat => f.write_str(HEARTBEAT_KEY),
            Self::ClusterConfig { cluster } => write!(f, "{CLUSTER_CONFIG_PREFIX}{cluster}"),
            Self::Synced {
                cluster,
                tree,
                kind,
            } => {
                write!(f, "{SYNCED_PREFIX}{cluster}/{}{kind}/v1", tree.prefix())
            }
            Self::Node {
                tree,
                cluster,
                name,
            } => write!(f, "{}nodes/v1/{cluster}/{name}", tree.prefix()),
            Self::Ip { origin, address } => {
                let space = origin.cluster().unwrap_or("default");
                write!(f, "{}ip/v1/{space}/{address}", origin.tree().prefix())
            }
            Self::Identity { origin, id } => match origin {
                Origin::Own => write!(f, "{STATE_PREFIX}identities/v1/id/{id}"),
                Origin::Copy(cluster) => write!(f, "{CACHE_PREFIX}identities/v1/{cluster}/id/{id}"),
            },
            Self::Service {
                tree,
                cluster,
                namespace,
                name,
            } => write!(
                f,
                "{}services/v1/{cluster}/{namespace}/{name}",
                tree.prefix()
            ),
            Self::EndpointSlice {
                tree,
                cluster,
                namespace,
                name,
            } => write!(
                f,
                "{}endpointslices/v1/{cluster}/{namespace}/{name}",
                tree.prefix()
            ),
            Self::Manifest {
                kind,
                namespace,
                name,
            } => {
                let descriptor = kind.descriptor();
                let may_lack = descriptor
                    .kinds
                    .iter()
                    .any(|kind| kind.scope != Scope::Namespace);
                let slash = if may_lack && namespace.is_empty() {
                    ""
                } else {
                    "/"
                };
                write!(f, "{}{namespace}{slash}{name}", descriptor.prefix)
            }
            Self::LocalEndpointSlice { namespace, name } => {
                write!(f, "{LOCAL_SLICES_PREFIX}{namespace}/{name}")
            }
            Self::Readiness { node, address } => write!(f, "{READINESS_PREFIX}{node}/{address}"),
            Self::Session { node } => write!(f, "{SESSIONS_PREFIX}{node}"),
            Self::Alloc { path } => write!(f, "{ALLOC_PREFIX}{path}"),
        }
    }
}

/// The end of the range of all keys that start with `prefix`, as etcd clients compute it. If there is no such key, it
/// is a single zero byte, which means "to the end".
#[must_use]
pub fn prefix_end(prefix: &[u8]) -> Vec<u8> {
    let mut end = prefix.to_vec();
    while let Some(last) = end.pop() {
        if let Some(next) = last.checked_add(1) {
            end.push(next);
            return end;
        }
    }
    vec![0]
}

#[cfg(test)]
pub(crate) mod tests;

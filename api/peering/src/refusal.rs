//! The reasons for which a peer's record is not copied.

use std::net::{IpAddr, Ipv4Addr};

use clustermesh_api::validate::ValidationError;
use ipnetwork::{IpNetwork, Ipv4Network};

use super::owners::Conflict;

/// Why a peer's record is not copied. The text names the record.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// Not a record of the schema, or unreadable.
    #[error("{0}")]
    Malformed(String),
    /// The peer must not publish such a record.
    #[error(transparent)]
    Invalid(#[from] ValidationError),
    /// Another cluster owns the range.
    #[error("{object}: {} overlaps {} of cluster {}", conflict.claimed, conflict.owned, conflict.owner)]
    Conflict {
        /// The record's key.
        object: String,
        /// The owner and its range.
        conflict: Conflict,
    },
    /// The node's pod CIDR lies in a block that has no mapped addresses yet.
    #[error(
        "{object}: its pod CIDR {pod_cidr} has no mapped addresses yet; it gets them if cluster.mapped_pool has room"
    )]
    Unmapped {
        /// The record's key.
        object: String,
        /// The real one.
        pod_cidr: Ipv4Network,
    },
    /// Another node has its tunnel address.
    #[error(
        "{object}: the tunnel address for {real} is in use by cluster {owner}; the node gets a spare one if any is left"
    )]
    TunnelAddressTaken {
        /// The record's key.
        object: String,
        /// The node's address in its own cluster.
        real: Ipv4Addr,
        /// The other node's cluster.
        owner: String,
    },
    /// A node of another peer has the WireGuard key.
    #[error("{object}: its WireGuard key belongs to node {cluster}/{holder}")]
    KeyTaken {
        /// The record's key.
        object: String,
        /// Cluster of the node that has it.
        cluster: String,
        /// The node that has it.
        holder: String,
    },
    /// No node can have this range or address.
    #[error("{object}: {range} cannot belong to a node")]
    UnusableRange {
        /// The record's key.
        object: String,
        /// The range.
        range: IpNetwork,
    },
    /// Our operator has confined the peer to other ranges.
    #[error(
        "{object}: {range} lies outside the `{setting}` of peer {cluster}; if it is the peer's, add it there, or connect the clusters again"
    )]
    NotAgreed {
        /// The record's key.
        object: String,
        /// The range or address.
        range: IpNetwork,
        /// The key of `[[peers]]` that lacks it.
        setting: &'static str,
        /// The peer.
        cluster: String,
    },
    /// A node's address lies outside the subnets in which its cluster was first seen. The rest of the node is copied.
    #[error(
        "{object}: {address} lies outside the subnets in which peer {cluster} was first seen; if it is the peer's, add its subnet to \
         cluster.accepted_node_cidrs"
    )]
    AddressNotAccepted {
        /// The record's key.
        object: String,
        /// The address.
        address: IpAddr,
        /// The peer.
        cluster: String,
    },
    /// The address belongs to no accepted node or pod CIDR of the peer.
    #[error(
        "{object}: {address} is in no pod CIDR and of no node that was accepted from cluster {cluster}"
    )]
    NotOwned {
        /// The record's key.
        object: String,
        /// The address or prefix.
        address: String,
        /// The peer.
        cluster: String,
    },
    /// The tunnel endpoint is not a node of the peer.
    #[error("{object}: host {host} is no node that was accepted from cluster {cluster}")]
    UnknownHost {
        /// The record's key.
        object: String,
        /// The address of the machine.
        host: IpAddr,
        /// The peer.
        cluster: String,
    },
    /// The copy of the peer has no room.
    #[error(
        "{object}: no more than {records_max} records or {bytes_max} bytes are copied of cluster {cluster}"
    )]
    Quota {
        /// The record's key.
        object: String,
        /// The peer.
        cluster: String,
        /// Limit of records.
        records_max: usize,
        /// Limit of bytes.
        bytes_max: usize,
    },
    /// Our store has no space for a larger copy.
    #[error("{0}: the peer's copy has reached its share of this store; raise quota_bytes")]
    StoreShare(String),
    /// A reserved identity on an address that does not have it.
    #[error(
        "{object}: reserved identity {identity} is only taken on the addresses of nodes that have that role"
    )]
    ReservedIdentity {
        /// The record's key.
        object: String,
        /// The identity.
        identity: u32,
    },
}

impl Refusal {
    /// A short stable name, for metrics and counters.
    #[must_use]
    pub fn reason(&self) -> &'static str {
        match self {
            Self::Malformed(_) => "malformed",
            Self::Invalid(error) => error.violation.reason(),
            Self::Conflict { .. } => "overlap",
            Self::Unmapped { .. } => "unmapped",
            Self::TunnelAddressTaken { .. } => "tunnel-address-taken",
            Self::KeyTaken { .. } => "duplicate-key",
            Self::UnusableRange { .. } => "unusable-range",
            Self::NotAgreed { .. } => "not-agreed",
            Self::AddressNotAccepted { .. } => "address-not-accepted",
            Self::NotOwned { .. } => "not-owned",
            Self::UnknownHost { .. } => "unknown-host",
            Self::Quota { .. } | Self::StoreShare(_) => "quota",
            Self::ReservedIdentity { .. } => "reserved-identity",
        }
    }
}

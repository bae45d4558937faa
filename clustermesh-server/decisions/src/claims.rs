//! Node sessions: what a machine may claim, and the records that the server writes for it.

mod endpoint;
mod node;
mod pod_network;
mod sending;
mod srv6;
mod sync;
mod underlay;
mod wireguard;

use std::net::IpAddr;

use clustermesh_api::address::{AddressError, parse_address};
use clustermesh_rpc::v1::refused::Reason;
use ipnetwork::IpNetwork;

use crate::allocate::AllocateError;
use crate::cloud::CloudError;

pub use crate::sessions::{is_connected, is_stale};
pub(crate) use endpoint::upsert;
pub use endpoint::{plan_delete_endpoint, plan_readiness, plan_upsert};
pub use node::{
    MAX_UNDERLAY_ADDRESSES, NodeMemo, plan_hello, plan_hello_from, plan_remove_node, plan_session,
    remove_node,
};
pub use sending::{plan_sending, sending_in_force};
pub use sync::{SyncProgress, plan_sync};
pub(crate) use wireguard::rivals;

/// First host number of a node's pod CIDR that a pod may have; below are network, router and health addresses.
pub const FIRST_POD_INDEX: u128 = 4;
/// Host number of a node's router address in its pod CIDR.
pub const ROUTER_INDEX: u128 = 1;
/// Host number of a node's health address in its pod CIDR.
pub const HEALTH_INDEX: u128 = 2;

/// Why a claim of a machine is refused. The text names the object; [`ClaimError::reason`] goes on the wire.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ClaimError {
    /// The node's name breaks the rule of names.
    #[error("node name: {0}")]
    Name(String),
    /// Text that is no address.
    #[error("{object}: {source}")]
    Address {
        /// The object that names it.
        object: String,
        /// The parse error.
        source: AddressError,
    },
    /// Too few or too many of something.
    #[error("{object} has {count} {what}, 1 to {limit} are taken")]
    Count {
        /// The object that has them.
        object: String,
        /// The things that were counted.
        what: &'static str,
        /// How many.
        count: usize,
        /// The limit.
        limit: usize,
    },
    /// A text that is longer than any real one.
    #[error("{object}: a label, version or id has {bytes} bytes, at most {limit} are taken")]
    TooLong {
        /// The object that has the text.
        object: String,
        /// Its length.
        bytes: usize,
        /// The limit.
        limit: usize,
    },
    /// An underlay address that cannot be one.
    #[error("node {node}: {address} cannot be the address of a machine on the underlay")]
    UnusableUnderlay {
        /// The node.
        node: String,
        /// The address.
        address: IpAddr,
    },
    /// An underlay address inside the cluster's own pod or service CIDRs.
    #[error(
        "node {node}: underlay address {address} lies in {range}, which this cluster gives out itself"
    )]
    UnderlayInRange {
        /// The node.
        node: String,
        /// The address.
        address: IpAddr,
        /// Pod or service CIDR of the cluster.
        range: IpNetwork,
    },
    /// The block from which another CNI plugin takes a node's addresses cannot be the node's.
    #[error(
        "node {node} is chained, and cannot have its pod CIDR {cidr}. It must lie in the cluster's pod CIDR, have the size of the \
         server's `cluster.node_mask_size_v4` or `_v6`, and be free. If `clustermesh get nodes` shows it at another node, or this node with \
         another one, delete that node"
    )]
    PodCidrNotGranted {
        /// The node.
        node: String,
        /// The block.
        cidr: IpNetwork,
    },
    /// A node with cloud addresses cannot have a session.
    #[error("node {node}: {cause}")]
    Cloud {
        /// The node.
        node: String,
        /// The reason.
        cause: CloudError,
    },
    /// Another node has the underlay address.
    #[error(
        "node {node}: underlay address {address} belongs to node {holder}; if {holder} is gone, remove it with \
         `clustermesh delete node {holder}`. If both have that address, as on a NAT card, name the device of their shared \
         network in underlay_devices on both"
    )]
    UnderlayTaken {
        /// The node that asks.
        node: String,
        /// The address.
        address: IpAddr,
        /// The node that has it.
        holder: String,
    },
    /// A machine that joined by a token names an address that it may not have.
    #[error(
        "machine {node} may not name {address} as its own: the server sees it come from {seen}. If a load balancer hides it, add its \
         network to `machine_networks` in the servers' [enrolment]. Otherwise let it join again, with a new line of \
         `clustermesh vm token create`"
    )]
    UnderlayUnseen {
        /// The machine.
        node: String,
        /// The address.
        address: IpAddr,
        /// Address from which its session comes.
        seen: String,
    },
    /// A node gave an invalid WireGuard key or port.
    #[error("{0}: a WireGuard key is 44 characters of base64, with a UDP port above 0")]
    WireguardKey(String),
    /// Another node has the WireGuard key.
    #[error(
        "node {node}: its WireGuard key belongs to node {cluster}/{holder}. If {node} is a copy, delete wireguard.key from its \
         state directory and restart its agent. Otherwise remove {holder} with `clustermesh delete node` or `clustermesh vm revoke`"
    )]
    KeyTaken {
        /// The node that asks.
        node: String,
        /// Cluster of the node that has it.
        cluster: String,
        /// The node that has it.
        holder: String,
    },
    /// No pod CIDR for the node.
    #[error(transparent)]
    Allocate(#[from] AllocateError),
    /// The node has not sent its `Hello`.
    #[error("node {0} has no record: its session must begin with Hello")]
    UnknownNode(String),
    /// The address is outside the node's pod CIDRs.
    #[error("node {node} may not claim {address}: its pod CIDRs are {cidrs}")]
    NotOwned {
        /// The node.
        node: String,
        /// The address.
        address: IpAddr,
        /// Its pod CIDRs.
        cidrs: String,
    },
    /// The address is in the node's pod CIDR, but not for pods.
    #[error(
        "node {node} may not claim {address}: it is reserved in pod CIDR {cidr} (network, router, health or broadcast)"
    )]
    ReservedAddress {
        /// The node.
        node: String,
        /// The address.
        address: IpAddr,
        /// The pod CIDR.
        cidr: IpNetwork,
    },
    /// A machine outside Kubernetes claims a Workload other than its own.
    #[error("machine {node} may not claim {workload}: it is a workload itself and runs no others")]
    OnlyItself {
        /// The machine.
        node: String,
        /// Namespace and name of what it claims.
        workload: String,
    },
    /// An operator has cut the machine off.
    #[error(
        "machine {0} was revoked: run `clustermesh-vm leave` on it, then join with a new token"
    )]
    Revoked(String),
    /// A machine with a valid certificate has no record.
    #[error(
        "machine {0} is not known here, perhaps because a snapshot was restored: run `clustermesh-vm leave` on it, then join \
         with a new command from `clustermesh vm token create`"
    )]
    UnknownMachine(String),
    /// A node has the name of a machine that joined before it.
    #[error(
        "node {0}: a machine has joined under this name; the node's first session frees it, as does `clustermesh vm revoke {0}`"
    )]
    NameOfMachine(String),
    /// A node claims a machine's Workload for a pod.
    #[error(
        "Workload {namespace}/{name} belongs to machine {name}: rename the pod, or run `clustermesh vm revoke {name}`"
    )]
    WorkloadOfMachine {
        /// Namespace.
        namespace: String,
        /// Name.
        name: String,
    },
    /// A pod's Workload has replaced the machine's, or it was deleted.
    #[error(
        "Workload {namespace}/{name} is no longer that of machine {name}: run `clustermesh-vm leave` on the machine, then \
         join again; if a pod has the name, choose another one"
    )]
    Displaced {
        /// Namespace.
        namespace: String,
        /// Name.
        name: String,
    },
    /// A pod cannot have a node's address.
    #[error(
        "node {node} may not claim {address} for a pod: it is the address of node {holder}. If that is gone, run `clustermesh delete node {holder}`"
    )]
    AddressOfNode {
        /// The node that asks.
        node: String,
        /// The address.
        address: IpAddr,
        /// The node that has it.
        holder: String,
    },
    /// The address record belongs to another node.
    #[error("node {node} may not change {address}: it is held by node {holder}")]
    HeldByOther {
        /// The node.
        node: String,
        /// The address.
        address: IpAddr,
        /// The node that holds it.
        holder: String,
    },
    /// The node has no such endpoint.
    #[error("node {node} has no endpoint with address {address}")]
    NoEndpoint {
        /// The node.
        node: String,
        /// The address.
        address: IpAddr,
    },
    /// No Workload of that name was applied.
    #[error("Workload {namespace}/{name} does not exist: apply it with `clustermesh apply`")]
    UnknownWorkload {
        /// Namespace.
        namespace: String,
        /// Name.
        name: String,
    },
    /// The name is in use on another node that is alive.
    #[error("Workload {namespace}/{name} runs on node {holder}, which is connected")]
    NameTaken {
        /// Namespace.
        namespace: String,
        /// Name.
        name: String,
        /// The node.
        holder: String,
    },
    /// The Workload names another node.
    #[error("node {node} may not claim Workload {namespace}/{name}: its spec.node is {placed}")]
    PlacedElsewhere {
        /// The node that asks.
        node: String,
        /// Namespace.
        namespace: String,
        /// Name.
        name: String,
        /// The node that the Workload names.
        placed: String,
    },
    /// The node cannot be removed while its session is open.
    #[error(
        "node {0} is connected: stop its agent first; the session of a machine that died ends by itself after `session_ttl_seconds`"
    )]
    Connected(String),
    /// A stored record cannot be read.
    #[error("{object}: the stored record is damaged: {reason}")]
    Damaged {
        /// The record.
        object: String,
        /// Why it cannot be read.
        reason: String,
    },
}

impl ClaimError {
    /// The reason as the `Refused` message carries it.
    #[must_use]
    pub fn reason(&self) -> Reason {
        match self {
            Self::Name(_)
            | Self::Address { .. }
            | Self::UnusableUnderlay { .. }
            | Self::WireguardKey(_)
            | Self::Damaged { .. } => Reason::Invalid,
            Self::Count { .. } | Self::TooLong { .. } | Self::Allocate(_) => Reason::Limit,
            Self::UnderlayInRange { .. }
            | Self::PodCidrNotGranted { .. }
            | Self::Cloud { .. }
            | Self::UnderlayTaken { .. }
            | Self::KeyTaken { .. }
            | Self::NameTaken { .. }
            | Self::Connected(_) => Reason::Conflict,
            Self::UnknownWorkload { .. } => Reason::UnknownWorkload,
            Self::UnknownNode(_)
            | Self::NotOwned { .. }
            | Self::ReservedAddress { .. }
            | Self::UnderlayUnseen { .. }
            | Self::AddressOfNode { .. }
            | Self::HeldByOther { .. }
            | Self::OnlyItself { .. }
            | Self::PlacedElsewhere { .. }
            | Self::Revoked(_)
            | Self::UnknownMachine(_)
            | Self::NameOfMachine(_)
            | Self::WorkloadOfMachine { .. }
            | Self::Displaced { .. }
            | Self::NoEndpoint { .. } => Reason::NotOwned,
        }
    }
}

fn parse_all(
    object: &str,
    what: &'static str,
    addresses: &[String],
    limit: usize,
) -> Result<Vec<IpAddr>, ClaimError> {
    let count = addresses.len();
    if count == 0 || count > limit {
        return Err(ClaimError::Count {
            object: object.to_owned(),
            what,
            count,
            limit,
        });
    }
    let mut parsed = Vec::with_capacity(count);
    for text in addresses {
        let address = parse_address(text).map_err(|source| ClaimError::Address {
            object: object.to_owned(),
            source,
        })?;
        if !parsed.contains(&address) {
            parsed.push(address);
        }
    }
    Ok(parsed)
}

#[cfg(test)]
mod tests;

//! Numbers and addresses that exist once per cluster: identities, pod CIDRs of nodes, virtual addresses.
//!
//! A planner gets a [`Reader`] and writes guards and changes into a [`Draft`]. The leader's allocator proposes
//! the transaction. When a guard fails, it plans again with a newer one.

mod identity;
mod machine_block;
mod pod_cidr;
mod preemption;
pub(crate) mod reserved;
mod restart;
mod virtual_address;

use std::net::IpAddr;

use bytes::Bytes;
use clustermesh_api::identity_split::NumberingError;
use ipnetwork::IpNetwork;

use crate::address::Family;
use crate::draft::Draft;
use crate::reader::Reader;
use crate::txn::Txn;

pub use identity::{IDENTITIES_PER_RELEASE, Released, identity, plan_identity, plan_release};
pub(crate) use identity::{link, unlink};
pub use pod_cidr::{
    NodePodCidrs, assign_pod_cidrs, is_preempted, plan_pod_cidrs, pod_cidr_usage, pod_cidrs,
    release_pod_cidrs,
};
pub(crate) use pod_cidr::{block_holder, preempt_pod_cidrs, reserve_pod_cidr};
pub use reserved::{
    Lost, RESERVATION_BINDS_MS, RESERVATION_LASTS_MS, RESERVATIONS_MAX, Reservations,
    lost_allocations, plan_reserve,
};
pub use restart::{Settling, Start, connected_nodes, plan_start};
pub(crate) use virtual_address::hold;
pub use virtual_address::{
    VIRTUAL_ADDRESS_QUARANTINE_MS, VirtualAddressRequest, release_virtual_addresses,
    virtual_addresses,
};

/// A transaction and what it gives when it succeeds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Plan<T> {
    /// To be proposed; empty when the result is stored already.
    pub txn: Txn,
    /// The outcome, valid once `txn` has succeeded.
    pub result: T,
}

/// Why something was not allocated.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AllocateError {
    /// No number is free.
    #[error(
        "all {capacity} identities of cluster {cluster} are in use or in quarantine for one hour: remove Workloads \
         or use fewer distinct label sets"
    )]
    IdentitiesExhausted {
        /// This cluster.
        cluster: String,
        /// Numbers in the cluster's range.
        capacity: u32,
    },
    /// The rest is for other namespaces.
    #[error(
        "namespace {namespace} has {held} identities in use or in quarantine, and the last {free} are kept for other namespaces: \
         leave out labels that differ for each pod (Helm value identityLabels)"
    )]
    IdentityShare {
        /// The namespace.
        namespace: String,
        /// Its numbers.
        held: usize,
        /// Free numbers of the cluster.
        free: usize,
    },
    /// The label set names another cluster, or none.
    #[error("label set {labels:?} is not of cluster {cluster}")]
    ForeignLabels {
        /// The label set.
        labels: String,
        /// This cluster.
        cluster: String,
    },
    /// The cluster id has no place in the division of identities.
    #[error(transparent)]
    Numbering(#[from] NumberingError),
    /// Two label sets have one hash. With 128 bits this means a forged label set.
    #[error("label set {labels:?} has the hash of another one: change a label")]
    HashCollision {
        /// The label set that came second.
        labels: String,
    },
    /// No block is free.
    #[error(
        "no free /{mask} block for node {node} in pod CIDRs {cidrs}: add a pod CIDR to the list in cluster.pod_cidr_v4 or pod_cidr_v6 \
         (Helm value cluster.podCIDR), or remove nodes"
    )]
    PodCidrsExhausted {
        /// The node.
        node: String,
        /// Size asked for, bits.
        mask: u8,
        /// The cluster's ranges of that family.
        cidrs: String,
    },
    /// The cloud cannot deliver the block that the node has.
    #[error(
        "node {node} has the pod CIDR {cidr}, outside the subnets of its machine or at one of their ends: drain the node, run `clustermesh-node \
         cleanup` there, then `clustermesh delete node {node}`"
    )]
    PodCidrOutsideSubnets {
        /// The node.
        node: String,
        /// Its block.
        cidr: IpNetwork,
    },
    /// The settings contradict a block that is in use.
    #[error(
        "node {node} has pods in {cidr}, outside the configured pod range {cidrs}. Set cluster.pod_cidr_v4 or pod_cidr_v6 back, \
         or to a list or range that contains the old one. To move the range, remove the pods first"
    )]
    PodCidrOutsideRanges {
        /// The node.
        node: String,
        /// Its block.
        cidr: IpNetwork,
        /// The configured ranges of that family.
        cidrs: String,
    },
    /// Other settings contradict the store.
    #[error(transparent)]
    Contradiction(#[from] Box<crate::contradictions::Contradiction>),
    /// The cluster has no pod CIDR at all.
    #[error("cluster {0} has no pod CIDR: set one in the server's configuration")]
    NoPodCidr(String),
    /// No address is free.
    #[error(
        "no free {family} address for Service {service} in service CIDRs {cidrs}: add a service CIDR or remove Services"
    )]
    VirtualAddressesExhausted {
        /// Namespace and name.
        service: String,
        /// `IPv4` or `IPv6`.
        family: &'static str,
        /// The cluster's ranges of that family.
        cidrs: String,
    },
    /// The cluster has no range of the family asked for.
    #[error(
        "Service {service} asks for {family}, but the cluster has no service CIDR of that family"
    )]
    NoServiceCidr {
        /// Namespace and name.
        service: String,
        /// `IPv4` or `IPv6`.
        family: &'static str,
    },
    /// The manifest names an address that another Service has.
    #[error(
        "Service {service} cannot have address {address}: Service {holder} has it; delete that one first"
    )]
    ServiceAddressTaken {
        /// Namespace and name.
        service: String,
        /// The address.
        address: IpAddr,
        /// The Service that has it.
        holder: String,
    },
    /// The manifest names an address inside a pod CIDR.
    #[error("Service {service} cannot have address {address}: it is in the pod CIDR {cidr}")]
    ServiceAddressOfPods {
        /// Namespace and name.
        service: String,
        /// The address.
        address: IpAddr,
        /// The cluster's range.
        cidr: IpNetwork,
    },
    /// Bookkeeping that this version cannot read.
    #[error("allocator record {key} is damaged: {reason}")]
    Damaged {
        /// The key.
        key: String,
        /// Why it cannot be read.
        reason: String,
    },
}

fn plan<T>(
    reader: &dyn Reader,
    decide: impl FnOnce(&mut Draft<'_>) -> Result<T, AllocateError>,
) -> Result<Plan<T>, AllocateError> {
    let mut draft = Draft::new(reader);
    let result = decide(&mut draft)?;
    Ok(Plan {
        txn: draft.into_txn(),
        result,
    })
}

fn read_json<T: serde::de::DeserializeOwned>(key: &[u8], value: &[u8]) -> Result<T, AllocateError> {
    serde_json::from_slice(value).map_err(|error| AllocateError::Damaged {
        key: String::from_utf8_lossy(key).into_owned(),
        reason: error.to_string(),
    })
}

fn write_json<T: serde::Serialize>(value: &T) -> Bytes {
    // Bookkeeping records are flat structs of text and numbers, which serde_json always takes.
    serde_json::to_vec(value).unwrap_or_default().into()
}

fn join(cidrs: impl Iterator<Item = IpNetwork>) -> String {
    cidrs
        .map(|cidr| cidr.to_string())
        .collect::<Vec<_>>()
        .join(", ")
}

/// Keys of the allocator's bookkeeping; agents and peers never see them.
mod keys {
    use super::{Bytes, Family, IpAddr, IpNetwork};
    pub(super) use crate::block_index::POD_CIDRS;
    use crate::identity_usage::QUARANTINE_PREFIX;

    /// Value: the quarantine of a freed number.
    pub(super) fn quarantined_identity(id: u32) -> Bytes {
        format!("{QUARANTINE_PREFIX}{id}").into()
    }

    /// Value: label set and number. The hash keeps keys short, the value settles collisions.
    pub(super) fn label_set(labels: &str) -> Bytes {
        format!(
            "clustermesh.io/alloc/labels/{:032x}",
            fnv1a_128(labels.as_bytes())
        )
        .into()
    }

    /// Value: number given out last, decimal.
    pub(super) const IDENTITY_CURSOR: &str = "clustermesh.io/alloc/cursor/identity";

    /// Value: address given out last.
    pub(super) fn virtual_address_cursor(family: Family) -> Bytes {
        format!("clustermesh.io/alloc/cursor/vip-{}", family.name()).into()
    }

    pub(super) fn pod_cidr(cidr: IpNetwork) -> Bytes {
        format!("{POD_CIDRS}{cidr}").into()
    }

    pub(super) fn virtual_address(address: IpAddr) -> Bytes {
        format!("clustermesh.io/alloc/vips/{address}").into()
    }

    /// FNV-1a, 128 bits (draft-eastlake-fnv).
    fn fnv1a_128(bytes: &[u8]) -> u128 {
        const OFFSET: u128 = 0x6c62_272e_07bb_0142_62b8_2175_6295_c58d;
        const PRIME: u128 = 0x0000_0000_0100_0000_0000_0000_0000_013b;
        bytes.iter().fold(OFFSET, |hash, byte| {
            (hash ^ u128::from(*byte)).wrapping_mul(PRIME)
        })
    }

    #[cfg(test)]
    mod tests {
        #[test]
        fn hash_matches_the_published_vectors() {
            assert_eq!(
                super::fnv1a_128(b""),
                0x6c62_272e_07bb_0142_62b8_2175_6295_c58d
            );
            assert_eq!(
                super::fnv1a_128(b"a"),
                0xd228_cb69_6f1a_8caf_7891_2b70_4e4a_8964
            );
        }
    }
}

#[cfg(test)]
mod tests;

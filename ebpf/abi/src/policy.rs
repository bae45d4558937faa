//! Network policies, compiled: whose traffic is judged, and what is allowed.
//!
//! All maps are keyed by identity, so that one entry serves all replicas. They outlive their layout, so that pods stay
//! under their policies while programs change: whoever changes one of these types must change its size, too.
//!
//! A new kind of entry is no such change: programs that do not know it never look it up. If the layout stays, an agent attaches its
//! own programs before it writes entries.

use crate::{Address, IdentitySplit, RESERVED_IDENTITY_MAX};

/// Identities of this node's pods that policies select.
pub const POLICED_MAX: u32 = 1 << 14;
/// Entries of the policy map, all identities of the node together.
pub const POLICY_ENTRIES_MAX: u32 = 1 << 18;
/// Address ranges that policies name, all identities of the node together.
pub const BLOCKS_MAX: u32 = 1 << 17;

/// [`PolicedValue::flags`]: what comes to the pods needs an entry.
pub const POLICED_INGRESS: u32 = 1 << 0;
/// [`PolicedValue::flags`]: what the pods send needs an entry.
pub const POLICED_EGRESS: u32 = 1 << 1;
/// [`PolicedValue::flags`]: policies of these pods name address ranges.
pub const POLICED_BLOCKS: u32 = 1 << 2;
/// [`PolicedValue::flags`]: some entries of these pods deny.
pub const POLICED_DENIES: u32 = 1 << 3;
/// [`PolicedValue::flags`]: what this node itself sends to the pods needs an entry, too.
pub const POLICED_HOST: u32 = 1 << 4;
/// [`PolicedValue::flags`]: some entries of these pods redirect to the node's proxy.
pub const POLICED_PROXIED: u32 = 1 << 5;
/// [`PolicedValue::flags`]: what the pods send to this node itself needs an entry, unless it is for the node's resolver.
pub const POLICED_TO_HOST: u32 = 1 << 6;
/// [`PolicedValue::flags`]: the pods have L7 visibility. Their connections are tracked, also if no direction needs entries.
pub const POLICED_OBSERVED: u32 = 1 << 7;

/// [`PolicedValue::flags`]: some entries of these pods have [`DIRECTION_DNS`].
pub const POLICED_DNS: u32 = 1 << 8;
/// [`PolicedValue::flags`]: some of those are for another port than [`DNS_PORT`]. Without it, other packets cost no lookup.
pub const POLICED_DNS_OTHER_PORTS: u32 = 1 << 9;
/// Port of DNS.
pub const DNS_PORT: u16 = 53;

/// [`PolicedValue::flags`]: the pods use mTLS with some peers. They also have [`POLICED_OBSERVED`], for its conntrack entries.
pub const POLICED_MTLS: u32 = 1 << 12;
/// [`PolicedValue::flags`]: a label turns mTLS on for the pods, so they use it with all that have such a label.
pub const POLICED_MTLS_LABELLED: u32 = 1 << 13;
/// [`PolicedValue::flags`]: the pods accept TCP in clear text only from their own node, and send none to an address in a pod
/// CIDR that has no record.
pub const POLICED_MTLS_STRICT: u32 = 1 << 14;
/// [`PolicedValue::flags`]: some entries of these pods are only for this cluster's hosts, so those of peers count as [`of_peer`].
pub const POLICED_PEER_HOSTS: u32 = 1 << 15;
/// Port of the tunnels between proxies (HBONE).
pub const MTLS_PORT: u16 = 15_008;

/// [`PolicyKey::direction`]: to the pod.
pub const DIRECTION_INGRESS: u8 = 1;
/// [`PolicyKey::direction`]: from the pod.
pub const DIRECTION_EGRESS: u8 = 2;
/// Bit of [`PolicyKey::direction`]: the entry is about connections that the other entries drop. If it allows them, they go to
/// the node's proxy.
pub const DIRECTION_PROXIED: u8 = 1 << 3;
/// Bit of [`PolicyKey::direction`]: a new connection that is allowed passes the node's proxy, which only observes it.
pub const DIRECTION_OBSERVED: u8 = 1 << 2;
/// Bit of [`PolicyKey::direction`]: the entry drops the packet, whatever another one allows.
pub const DIRECTION_DENIES: u8 = 1 << 7;
/// Bit of [`PolicyKey::direction`]: the entry is about a range, and only about addresses in it that are outside the mesh.
pub const DIRECTION_OUTSIDE: u8 = 1 << 6;
/// Bits of [`PolicyKey::direction`] that no other entry combines: the connection must use mTLS.
///
/// Entries with [`IDENTITY_ANY`] as [`PolicyKey::own`] list the identities with a label for mTLS, once for all pods of the node.
/// Strict ones have [`DIRECTION_INGRESS`]. All with which a tunnel can work have [`DIRECTION_EGRESS`].
pub const DIRECTION_MTLS: u8 = DIRECTION_DENIES | DIRECTION_OBSERVED;

/// Bit of [`PolicyKey::direction`]: if another entry allows the packet, it is redirected to the node's resolver.
pub const DIRECTION_DNS: u8 = 1 << 5;
/// Bit of [`PolicyKey::direction`]: such a packet may ask for any name, so it goes to its server while no resolver runs.
pub const DIRECTION_DNS_ANY_NAME: u8 = 1 << 4;

/// [`PolicyKey::other`]: whoever it is, also outside the mesh.
pub const IDENTITY_ANY: u32 = 0;

/// Bit of [`PolicyKey::other`]: the rest is no identity, but the number of an address range.
pub const OTHER_IS_BLOCK: u32 = 1 << 31;

/// Bit of [`PolicyKey::other`]: the rest says which pods of one cluster are meant, see [`all_of_cluster`].
pub const OTHER_IS_CLUSTER: u32 = 1 << 30;

/// The value of [`PolicyKey::other`] that means all pods of an identity's cluster. If identities have 16 bits within their
/// cluster, it means one half of them, so that no program must know the division. A reserved identity is only itself.
#[must_use]
pub const fn all_of_cluster(identity: u32) -> u32 {
    if identity <= RESERVED_IDENTITY_MAX {
        return identity;
    }
    OTHER_IS_CLUSTER | IdentitySplit::CLUSTERS_511.cluster_of(identity)
}

/// The value of [`PolicyKey::other`] for a node, a health address or a gateway of another cluster. Other identities stay as they are.
/// No packet carries these numbers, which are reserved, and which Cilium does not use.
#[must_use]
pub const fn of_peer(identity: u32) -> u32 {
    match identity {
        crate::IDENTITY_HEALTH | crate::IDENTITY_REMOTE_NODE | crate::IDENTITY_INGRESS => {
            identity + 240
        }
        _ => identity,
    }
}

/// Bits of a [`PolicyKey`] before the protocol: they always count.
pub const POLICY_BASE_BITS: u32 = 72;
/// Bits of a [`PolicyKey`] with one protocol and every port.
pub const POLICY_PROTOCOL_BITS: u32 = POLICY_BASE_BITS + 8;
/// Bits of a [`PolicyKey`] with one port.
pub const POLICY_PORT_BITS: u32 = POLICY_PROTOCOL_BITS + 16;

/// Checks that apply to pods of an identity (hash map, by identity). Pods of other identities are under no policy.
#[repr(C)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct PolicedValue {
    /// `POLICED_*` bits.
    pub flags: u32,
}

/// Key of the longest-prefix-match trie, as the kernel wants it: bits, then data. A range of ports is a few prefixes.
#[repr(C)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct PolicyKey {
    /// [`POLICY_BASE_BITS`] to [`POLICY_PORT_BITS`].
    pub prefix_len_bits: u32,
    /// Identity of the pod on this node.
    pub own: u32,
    /// Identity of the other side, [`IDENTITY_ANY`], a [`BlockValue::other`], or [`all_of_cluster`].
    pub other: u32,
    /// `DIRECTION_*`, with the bits of the entry's kind.
    pub direction: u8,
    /// IP protocol number.
    pub protocol: u8,
    /// Port to which the connection is made, big-endian.
    pub port_be: [u8; 2],
}

/// [`PolicyValue::action`]: the entry is in force.
pub const POLICY_ALLOW: u16 = 1;

/// The decision on a new connection. Without an entry that allows it, it is dropped.
#[repr(C, align(4))]
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct PolicyValue {
    /// `POLICY_*`.
    pub action: u16,
    /// Zero.
    pub reserved: [u8; 2],
}

impl PolicyValue {
    /// An entry that is in force.
    pub const ALLOW: Self = Self {
        action: POLICY_ALLOW,
        reserved: [0; 2],
    };
}

/// Bits of a [`BlockKey`] before the address: they always count.
pub const BLOCK_BASE_BITS: u32 = 32;

/// Key of the address ranges (longest-prefix-match trie): bits, then data. An address belongs to the smallest range that
/// has it, so that a hole in a range is a range of its own.
///
/// Keys with [`IDENTITY_ANY`] as [`Self::own`] are further addresses of nodes, which the ipcache lacks. Their value is an identity.
#[repr(C)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct BlockKey {
    /// [`BLOCK_BASE_BITS`], and those of the prefix; of IPv4 in its mapped form.
    pub prefix_len_bits: u32,
    /// Identity of the pod on this node whose policies name the range.
    pub own: u32,
    /// The range's first address.
    pub address: Address,
}

/// How entries name the range.
#[repr(C)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct BlockValue {
    /// Value of [`PolicyKey::other`] that stands for the range, with [`OTHER_IS_BLOCK`].
    pub other: u32,
}

const _: () = assert!(size_of::<PolicedValue>() == 4 && size_of::<PolicyValue>() == 4);
const _: () = assert!(size_of::<PolicyKey>() == 16);
const _: () = assert!(size_of::<BlockKey>() == 24 && size_of::<BlockValue>() == 4);
const _: () =
    assert!(core::mem::offset_of!(PolicyValue, action) == 0 && cfg!(target_endian = "little"));

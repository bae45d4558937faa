//! Egress gateways: which packets for outside networks leave by another node, and under which address.
//!
//! The map is keyed by identity, so that one entry serves all replicas, and a pod is under its policies from its first
//! packet on. A value of zeros drops: what is not written yet lets nothing out.

use crate::Address;

/// Entries of the egress map, all identities together.
pub const EGRESS_ENTRIES_MAX: u32 = 1 << 17;

/// Bits of an [`EgressKey`] before the address: they always count.
pub const EGRESS_BASE_BITS: u32 = 32;

/// [`EgressValue::flags`]: an exception from a shorter prefix. The packet leaves as if there were no policy.
pub const EGRESS_EXCEPTION: u32 = 1 << 0;
/// [`EgressValue::flags`]: [`EgressValue::node_index`] is a gateway that lives. Without it the packet is dropped.
pub const EGRESS_OPEN: u32 = 1 << 1;
/// [`EgressValue::flags`]: this node is a gateway for such packets, and takes them from other nodes.
pub const EGRESS_SERVED: u32 = 1 << 2;
/// [`EgressValue::flags`]: the entry is for packets of other nodes. Pods of this one leave as if there were no policy.
pub const EGRESS_OTHERS: u32 = 1 << 3;

/// [`EgressValue::flags`]: names the gateways of the policy, whatever their order. A connection keeps its gateway as long as these
/// bits are the same.
pub const EGRESS_GROUP_SHIFT: u32 = 4;
/// See [`EGRESS_GROUP_SHIFT`].
pub const EGRESS_GROUP_MASK: u32 = 0xfff << EGRESS_GROUP_SHIFT;

/// Key of the longest-prefix-match trie, as the kernel wants it: bits, then data.
#[repr(C)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct EgressKey {
    /// [`EGRESS_BASE_BITS`] plus the bits of `address` that count.
    pub prefix_len_bits: u32,
    /// Identity of the pod.
    pub identity: u32,
    /// Mapped address of the destination.
    pub address: Address,
}

/// By which node packets leave.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct EgressValue {
    /// The gateway's index in the node map; [`crate::NODE_INDEX_LOCAL`] for this node.
    pub node_index: u32,
    /// `EGRESS_*` bits.
    pub flags: u32,
}

/// [`way_gateway`] of a connection that somebody outside has begun. Answers leave as if there were no policy.
pub const EGRESS_FROM_OUTSIDE: u32 = crate::NODE_INDEXES_MAX;
/// Seconds after the last datagram of such a connection in which answers leave in this way. The host's stack remembers
/// whom they answer for as long (Linux: `nf_conntrack_udp_timeout`).
pub const EGRESS_FROM_OUTSIDE_IDLE_SECONDS: u32 = 30;

/// In [`crate::ConnectionValue::egress_path`]: there is one.
const WAY_KNOWN: u32 = 1 << 17;
/// It is [`EGRESS_FROM_OUTSIDE`].
const WAY_OUTSIDE: u32 = 1 << 16;
/// The gateway's index lies around these two flags, because pinned connections outlive an upgrade.
const WAY_INDEX_LOW: u32 = 0xffff;
const WAY_INDEX_HIGH: u32 = 0b11 << 18;
/// Number of places by which the [`EGRESS_GROUP_MASK`] bits stand higher there than in [`EgressValue::flags`].
const WAY_GROUP_SHIFT: u32 = 16;

/// Makes the way of a connection: the gateway's index in the node map or [`EGRESS_FROM_OUTSIDE`], and the flags of the entry
/// by which it was chosen.
#[must_use]
pub const fn connection_way(gateway: u32, flags: u32) -> u32 {
    let index = (gateway & WAY_INDEX_LOW) | ((gateway << 2) & WAY_INDEX_HIGH);
    WAY_KNOWN
        | index
        | ((gateway >> 2) & WAY_OUTSIDE)
        | (flags & EGRESS_GROUP_MASK) << WAY_GROUP_SHIFT
}

/// The gateway's index, or [`EGRESS_FROM_OUTSIDE`].
#[must_use]
pub const fn way_gateway(way: u32) -> u32 {
    (way & WAY_INDEX_LOW) | ((way & WAY_INDEX_HIGH) >> 2) | ((way & WAY_OUTSIDE) << 2)
}

/// The [`EGRESS_GROUP_MASK`] bits by which it was chosen.
#[must_use]
pub const fn way_group(way: u32) -> u32 {
    way >> WAY_GROUP_SHIFT & EGRESS_GROUP_MASK
}

const _: () = assert!(size_of::<EgressKey>() == 24 && size_of::<EgressValue>() == 8);
const _: () = {
    let last = crate::NODE_INDEXES_MAX - 1;
    assert!(
        way_gateway(connection_way(last, u32::MAX)) == last
            && way_group(connection_way(last, 0)) == 0
    );
    assert!(
        connection_way(EGRESS_FROM_OUTSIDE, 0) == 0x3_0000
            && way_gateway(0x3_0000) == EGRESS_FROM_OUTSIDE
    );
    assert!(connection_way(0xffff, 0) == 0x2_ffff);
};

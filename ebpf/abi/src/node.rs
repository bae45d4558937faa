//! Node map: one entry moves or withdraws a node.

use crate::Address;

/// Entries of the node map, at a map scale of 1.
pub const NODES_MAX: u32 = 1 << 16;
/// The same at any scale. A connection has no more bits for its egress gateway.
pub const NODE_INDEXES_MAX: u32 = 1 << 18;
/// Largest factor for the maps that grow with the mesh. Hash maps and arrays take memory for their capacity, so it is a setting.
pub const MAP_SCALE_MAX: u32 = 16;

/// Addresses that the programs have noted for [`crate::CONFIG_DESTINATIONS`], and that the agent has not read yet.
pub const DESTINATIONS_MAX: u32 = 4_096;

/// Index that stands for the node itself; its slot is never filled.
pub const NODE_INDEX_LOCAL: u32 = 0;

/// [`NodeValue::flags`]: the slot is in use and traffic may be sent there.
pub const NODE_PRESENT: u16 = 1 << 0;
/// [`NodeValue::flags`]: traffic to the node goes by direct routing, not through the tunnel, and is
/// accepted from it that way. IPv6 packets to a node with an IPv4 endpoint use the tunnel all the same, unless they
/// are encrypted.
pub const NODE_DIRECT: u16 = 1 << 1;
/// [`NodeValue::flags`]: packets to the node leave through a WireGuard device, which
/// [`NodeValue::egress_ifindex`] then is: one without link addresses (`ARPHRD_NONE`).
pub const NODE_ENCRYPTED: u16 = 1 << 2;
/// [`NodeValue::flags`]: packets from the node's pods (from the node itself too with [`crate::CONFIG_ENCRYPT_NODES`])
/// are taken from a WireGuard device only.
pub const NODE_CLEAR_REFUSED: u16 = 1 << 3;
/// [`NodeValue::flags`]: packets to the node must be encrypted, but no key is there yet: they are dropped.
pub const NODE_WITHHELD: u16 = 1 << 4;

/// [`NodeValue::flags`]: [`NodeValue::path_mtu_bytes`] was measured to be less than what the devices take: TCP connections
/// of pods are told when they begin.
pub const NODE_NARROW: u16 = 1 << 5;
/// [`NodeValue::flags`]: the node is an egress gateway of pods: answers from outside networks may come from it.
pub const NODE_GATEWAY: u16 = 1 << 6;
/// [`NodeValue::flags`]: the node knows this node's pods by mapped addresses, see [`NodeValue::srv6_node`].
pub const NODE_STAND_IN: u16 = 1 << 7;
/// [`NodeValue::flags`]: the node is a VM that has joined by itself. It takes no part in direct server return, and has only its own permissions.
pub const NODE_MACHINE: u16 = 1 << 8;
/// [`NodeValue::flags`]: the node knows this one by its tunnel address, in place of [`crate::NodeConfig::underlay_v4`].
pub const NODE_TUNNEL_ADDRESS: u16 = 1 << 9;
/// [`NodeValue::flags`]: the node's cluster has another id for itself. Its identities get [`NodeValue::cluster_id`] on arrival.
pub const NODE_RENUMBERED: u16 = 1 << 10;
/// [`NodeValue::flags`]: directly routed packets are accepted from the node, although packets to it take the tunnel.
pub const NODE_DIRECT_ACCEPTED: u16 = 1 << 11;
/// [`NodeValue::flags`], with [`crate::CONFIG_CHAINED`]: the first plugin's network carries packets between the node's pods and ours.
pub const NODE_NATIVE: u16 = 1 << 12;
/// [`NodeValue::flags`], beside [`NODE_CLEAR_REFUSED`]: the host's own packets are still accepted in clear.
pub const NODE_HOST_CLEAR: u16 = 1 << 13;
/// [`NodeValue::flags`]: SRv6 packets may come from the locator that [`NodeValue::srv6_node`] names.
pub const NODE_LOCATOR: u16 = 1 << 14;
/// [`NodeValue::flags`]: pods' packets go to the SIDs of that locator. Other packets take the tunnel.
pub const NODE_SRV6: u16 = 1 << 15;

/// Size of the echo that tries native routing to a node with [`NODE_DIRECT_ACCEPTED`], IP header included.
///
/// Unlike a mark, size and sequence number are also in the reply. So the probe tries both directions, and needs no tunnel.
pub const NATIVE_PROBE_BYTES: u16 = 131;
/// Its sequence number.
pub const NATIVE_PROBE_SEQUENCE: u16 = 0xd1ec;

/// A node, by its index (array map).
#[repr(C)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct NodeValue {
    /// Tunnel end on the underlay, mapped.
    pub endpoint: Address,
    /// Cluster of the node.
    pub cluster_id: u16,
    /// `NODE_*` bits.
    pub flags: u16,
    /// Largest inner packet that the path takes, bytes; 0 = not known.
    pub path_mtu_bytes: u16,
    /// UDP port of the node's end of the tunnel, big-endian; 0 = the same as here.
    pub tunnel_port_be: [u8; 2],
    /// Device towards the node: of the underlay, or of WireGuard with [`NODE_ENCRYPTED`].
    pub egress_ifindex: u32,
    /// With [`NODE_LOCATOR`], the node's part of its SRv6 locator. With [`NODE_STAND_IN`], the first mapped address of this node's
    /// pod CIDR; zero stands for the [fixed range](crate::stand_in_half). The two flags exclude each other.
    pub srv6_node: u32,
    /// Present only in the layout that upgrade tests use.
    #[cfg(feature = "layout-next")]
    pub next_layout: u64,
}

/// Value of the map from an underlay address (mapped) to the node that sends from it.
#[repr(C)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct NodeAddressValue {
    /// Index into the node map.
    pub node_index: u32,
}

#[cfg(not(feature = "layout-next"))]
const _: () = assert!(size_of::<NodeValue>() == 32);
#[cfg(feature = "layout-next")]
const _: () = assert!(size_of::<NodeValue>() == 40);
const _: () = assert!(size_of::<NodeAddressValue>() == 4);

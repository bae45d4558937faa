//! Local endpoints: by address for delivery, by interface for the source check.
//!
//! Layouts in which these types have the same sizes share the maps while one takes over from the other. So a type with
//! another meaning must have another size.

use crate::Address;

/// Entries of the local endpoint maps.
pub const LOCAL_ENDPOINTS_MAX: u32 = 1 << 14;

/// [`EndpointValue::flags`]: an address of the host itself (router, health); delivered to `cm_host`.
pub const ENDPOINT_HOST: u32 = 1 << 0;
/// [`EndpointValue::flags`]: what the pod receives passes the queue of its host end, which limits the rate.
pub const ENDPOINT_QUEUED: u32 = 1 << 1;
/// [`EndpointValue::flags`]: as [`INTERFACE_BALANCED`]. Replies get reverse NAT.
pub const ENDPOINT_BALANCED: u32 = 1 << 4;

/// [`InterfaceValue::flags`]: the pod's packets for a VIP get DNAT in tc. Once set it stays, for the open connections.
pub const INTERFACE_BALANCED: u32 = 1 << 0;
/// [`InterfaceValue::flags`]: new TCP connections get that too, because the pod's sockets keep their VIPs for a sidecar.
pub const INTERFACE_SIDECAR: u32 = 1 << 1;

/// The source address that such a pod sees if it is its own backend. Its replies must leave the pod to get reverse NAT.
pub const HAIRPIN_V4: Address = crate::v4_mapped([169, 254, 42, 1]);
/// The same for IPv6: `100::42:1`, of the discard-only range (RFC 6666).
pub const HAIRPIN_V6: Address = [1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0x42, 0, 1];

/// A local endpoint, by its mapped address (hash map).
#[repr(C)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct EndpointValue {
    /// Host end of its veth pair, in the node's namespace.
    pub ifindex: u32,
    /// Security identity.
    pub identity: u32,
    /// MAC of the pod's interface.
    pub pod_mac: [u8; 6],
    /// MAC of the host end.
    pub host_mac: [u8; 6],
    /// `ENDPOINT_*` bits.
    pub flags: u32,
}

/// Addresses and identity with which the pod behind a host-end interface may send, by the interface's index (hash map).
#[repr(C)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct InterfaceValue {
    /// Allowed IPv4 source, mapped; zeros = none.
    pub address_v4: Address,
    /// Allowed IPv6 source; zeros = none.
    pub address_v6: Address,
    /// Security identity of the endpoint.
    pub identity: u32,
    /// `INTERFACE_*` bits.
    pub flags: u32,
}

const _: () = assert!(size_of::<EndpointValue>() == 24 && size_of::<InterfaceValue>() == 40);

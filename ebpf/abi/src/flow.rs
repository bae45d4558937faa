//! Flow records: what a program saw and decided, written to a ring buffer while somebody listens.

use crate::Address;

/// Bytes of the ring buffer.
pub const FLOW_RING_BYTES: u32 = 1 << 20;

/// [`FlowRecord::hook`]: pod's interface, packet from the pod.
pub const HOOK_FROM_POD: u8 = 1;
/// [`FlowRecord::hook`]: the pair between host and pods, packet from the host.
pub const HOOK_FROM_HOST: u8 = 2;
/// [`FlowRecord::hook`]: underlay device, packet from the network.
pub const HOOK_FROM_NETWORK: u8 = 3;
/// [`FlowRecord::hook`]: WireGuard device, packet from a peer.
pub const HOOK_FROM_WIREGUARD: u8 = 4;
/// [`FlowRecord::hook`]: a device that leads off the machine, packet that leaves.
pub const HOOK_TO_NETWORK: u8 = 5;
/// [`FlowRecord::hook`]: the pair between host and pods, packet that the host routes to a pod.
pub const HOOK_TO_PODS: u8 = 6;
/// [`FlowRecord::hook`]: as [`HOOK_FROM_HOST`], packet of one of the agent's own probes. Users see it as that one.
pub const HOOK_FROM_PROBE: u8 = 7;
/// [`FlowRecord::hook`]: the node's proxy, packet out of an mTLS tunnel. The agent sets it for a request or response.
pub const HOOK_PROXY: u8 = 8;
/// [`FlowRecord::hook`]: a refused socket call. The socket has no address yet, so the source begins with the cookie of its network
/// namespace. The agent replaces that, and the hook.
pub const HOOK_SOCKET: u8 = 9;

/// [`FlowRecord::verdict`]: delivered or forwarded on `path`.
pub const VERDICT_FORWARDED: u8 = 0;
/// [`FlowRecord::verdict`]: dropped for `reason`.
pub const VERDICT_DROPPED: u8 = 1;
/// [`FlowRecord::verdict`], set by the agent: forwarded on `path`, though policies that are only on trial would drop it.
/// The programs set it, without [`FlowRecord::policy_direction`], for a SYN that strict mTLS would drop.
pub const VERDICT_AUDITED: u8 = 2;

/// [`FlowRecord::policy_direction`] of a SYN: another backend has refused it, or has not answered.
pub const FLOW_MOVED: u8 = 1 << 7;

/// One packet as one program saw it.
#[repr(C)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FlowRecord {
    /// `bpf_ktime_get_ns`.
    pub time_ns: u64,
    /// Inner source, mapped.
    pub source: Address,
    /// Inner destination, mapped.
    pub destination: Address,
    /// Identity that the program took for the sender.
    pub source_identity: u32,
    /// [`crate::TrafficPath`] or [`crate::DropReason`], by `verdict`.
    pub path_or_reason: u16,
    /// TCP's flags as they stand in the packet, or ICMP's type; 0 where there is neither.
    pub flags_or_type: u8,
    /// Records that found no room in the ring since the last one of this processor; 255 = so many or more.
    pub lost_before: u8,
    /// Bytes of the inner IP packet.
    pub length_bytes: u32,
    /// Inner source port (0 where there is none), big-endian.
    pub source_port_be: [u8; 2],
    /// Inner destination port (0 where there is none), big-endian.
    pub destination_port_be: [u8; 2],
    /// Inner IP protocol.
    pub protocol: u8,
    /// `HOOK_*`.
    pub hook: u8,
    /// `VERDICT_*`.
    pub verdict: u8,
    /// Of a packet that a policy dropped, or would drop, the pod's side on which it did: [`crate::DIRECTION_INGRESS`] or
    /// [`crate::DIRECTION_EGRESS`]; else 0 or [`FLOW_MOVED`].
    pub policy_direction: u8,
    /// Identity of the receiver, by its address; 0 if it was not looked up.
    pub destination_identity: u32,
}

const _: () = assert!(size_of::<FlowRecord>() == 64);

/// Denied calls that the programs have noted, and that the agent has not read yet.
pub const DENIALS_MAX: u32 = 1_024;

/// [`DeniedCall::reason`] of [`crate::DropReason::PolicyDenied`].
pub const DENIED_BY_POLICY: i32 = 0;
/// That of [`crate::DropReason::NoProxy`].
pub const DENIED_NO_PROXY: i32 = 1;
/// That of [`crate::DropReason::MtlsRequired`].
pub const DENIED_MTLS_REQUIRED: i32 = 2;

/// TCP or UDP calls between two workloads that the node has denied. They are noted even if nobody listens for flows.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct DeniedCall {
    /// As in [`FlowRecord`].
    pub source: Address,
    /// As in [`FlowRecord`].
    pub destination: Address,
    /// As in [`FlowRecord`].
    pub source_identity: u32,
    /// As in [`FlowRecord`].
    pub destination_identity: u32,
    /// Destination port, big-endian.
    pub port_be: [u8; 2],
    /// IP protocol.
    pub protocol: u8,
    /// [`crate::DIRECTION_INGRESS`] or [`crate::DIRECTION_EGRESS`]. The programs know it only for [`DENIED_BY_POLICY`], else it is 0.
    pub direction: u8,
    /// A `Denial.Reason` of the API.
    pub reason: i32,
}

const _: () = assert!(size_of::<DeniedCall>() == 48);

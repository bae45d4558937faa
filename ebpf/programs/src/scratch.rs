//! Per-CPU memory through which the stages of a program share the packet that they handle.
//!
//! A *stage* is a global function (`no_mangle`, never inlined). The verifier checks it once per program, whatever state its
//! callers are in, and its stack frame is gone when it returns. On Linux 5.10 it takes only the context and numbers, so
//! all else is here. The verifier does not track the contents of maps either: paths that differ only in this memory are
//! pruned as equal, which they are not while it lies on the stack.
//!
//! Tail calls would need a pinned program array, which an upgrade cannot switch together with the links.

use core::marker::PhantomPinned;

use aya_ebpf::macros::map;
use aya_ebpf::maps::PerCpuArray;
use clustermesh_ebpf_abi::{CONFIG_FLOWS, DropReason, EndpointValue, IpcacheValue, NodeConfig};

use crate::conntrack::pod::Connection;
use crate::lookup::Keys;
use crate::packet::frame::Frame;
use crate::packet::parse::{Family, PROTOCOL_TCP, Packet, Words};
use crate::packet::transport::flow_fields;
use crate::verdict::{Action, config};

/// The packet that is being handled. Each CPU, and each load of the programs, has its own.
#[map]
static SCRATCH: PerCpuArray<Scratch> = PerCpuArray::with_max_entries(1, 0);

/// Holds what an earlier packet left, until it is written.
#[repr(C)]
pub struct Scratch {
    pub seen: Seen,
    /// `DIRECTION_*` of the policies that dropped a packet last.
    pub policy_direction: u8,
    /// See [`clustermesh_ebpf_abi::FlowRecord::lost_before`].
    pub lost: u8,
    /// Destination port of the packet that policies denied last. [`Seen::ports`] may lack that of UDP.
    pub denied_port: u16,
    /// Ports and destination of the SYN that was moved last, folded; 0 once it has its flow record.
    pub moved: u32,
    /// Not 0: the packet that policies judged last belongs to an open TCP connection.
    pub is_open: u32,
    pub connection: Connection,
    pub keys: Keys,
}

impl Scratch {
    /// This CPU's.
    #[inline(always)]
    pub fn here() -> Option<&'static mut Self> {
        // SAFETY: tc programs run with softirqs disabled, so none interrupts another. For stages, see `Seen::shared`.
        SCRATCH.get_ptr_mut(0).map(|all| unsafe { &mut *all })
    }
}

/// As [`crate::lookup::ipcache`], for the destination of the packet in [`Scratch`].
#[inline(always)]
pub fn receiver_entry() -> Option<&'static IpcacheValue> {
    let all = Scratch::here()?;
    all.keys.ipcache.of(&all.seen.packet.destination)
}

/// [`Keys::identity_of`] the destination of the packet in [`Scratch`]. It is a stage, because it has many paths and many callers.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn receiver_identity() -> u32 {
    Scratch::here().map_or(0, |all| all.keys.identity_of(&all.seen.packet.destination))
}

/// Contents of the outer headers.
pub struct Outer {
    pub family: Family,
    pub source: Words,
    pub congested: bool,
    /// Bytes behind the IP header, as that says.
    pub payload_bytes: u32,
}

/// The sender of a packet on its way out.
#[derive(Clone, Copy, PartialEq, Eq)]
#[repr(u32)]
pub enum Sender {
    Pod,
    /// The proxy, for a pod or VM.
    Proxy,
    /// The host itself.
    Host,
    /// The host, for somebody else.
    HandedOn,
    /// The node's resolver under the identity of a pod, or its gateway. Only the tunnel carries an identity that is not the source's.
    OtherIdentity,
}

/// Facts about the packet that is being handled. Flow records are made of them.
#[repr(C)]
pub struct Seen {
    /// Inner packet, as far as it was parsed.
    pub packet: Packet,
    /// Identity of its sender.
    pub identity: u32,
    /// Not 0: the records do not place that identity on the sending node. See [`crate::policy::identity`].
    pub recorded_identity: u32,
    /// Ports as they stand in the packet; 0 where there are none, or [`Seen::read_ports`] has skipped them.
    pub ports: u32,
    /// See [`crate::pipeline::route::Next::Done`].
    pub action: Action,
    /// Largest packet that the path to its receiver takes, if this one is longer.
    pub path_mtu_bytes: u32,
    /// Not 0: the packet goes to the proxy by this device, in place of the pod.
    pub proxy_ifindex: u32,
    /// Not 0: the packet passes, and strict mTLS would drop it.
    pub is_audited: u32,
    /// Not 0: one address of this IPv6 packet is an IPv4 address in `packet`. See [`crate::nat64`].
    pub translated: u32,
    /// The bits in which the mapped destination on the wire differs from the real one in `packet`.
    pub mapped_bits: u32,
    /// Identity of the destination, once [`crate::pipeline::route::forward`] has found it on another node.
    pub receiver: u32,
    /// Index of the node to which [`crate::forward::deliver::to_node`] has sent it.
    pub node_index: u32,
    pub sender: Sender,
    /// The `INTERFACE_*` bits of the pod that has sent it.
    pub interface_flags: u32,
    /// After [`Action::ARRIVED`]: its receiver, the bits of [`crate::pipeline::inbound`], and the action that counts its delivery.
    pub endpoint: EndpointValue,
    pub arrival: u32,
    pub delivered: Action,
    /// Of a packet that is addressed to the host.
    pub outer: Outer,
    /// The RST or ICMP error that has replaced the packet.
    pub reply: Packet,
    /// A stage uses this struct while its caller holds a `&mut` to it. The compiler assumes that such a reference is
    /// exclusive only for `Unpin` types.
    shared: PhantomPinned,
}

impl Seen {
    /// Forgets the previous packet. A program calls it once, before it can drop or forward.
    ///
    /// # Errors
    /// None in fact: the map's only entry always exists.
    #[inline(always)]
    pub fn begin() -> Result<&'static mut Self, DropReason> {
        let all = Scratch::here().ok_or(DropReason::NotConfigured)?;
        all.keys.ipcache.forget();
        all.is_open = 0;
        let seen = &mut all.seen;
        seen.packet = Packet::EMPTY;
        seen.identity = 0;
        seen.recorded_identity = 0;
        seen.ports = 0;
        seen.proxy_ifindex = 0;
        seen.is_audited = 0;
        seen.translated = 0;
        seen.mapped_bits = 0;
        Ok(seen)
    }

    #[inline(always)]
    pub fn here() -> Result<&'static mut Self, DropReason> {
        Ok(&mut Scratch::here().ok_or(DropReason::NotConfigured)?.seen)
    }

    /// Reads the packet's ports, and its flags or type, for TCP or if flow records are wanted. Policies need this done.
    #[inline(always)]
    pub fn read_ports(&mut self, config: &NodeConfig, frame: Frame) {
        let is_wanted = self.packet.protocol == PROTOCOL_TCP || config.flags & CONFIG_FLOWS != 0;
        if is_wanted && !self.packet.later_fragment {
            let protocol = self.packet.protocol.into();
            let found = flow_fields(frame.skb, self.packet.transport_offset, protocol);
            self.ports = found as u32;
            self.packet.flags_or_type = (found >> 32) as u8;
        }
    }
}

/// Runs the body of a stage. The caller reads the result with [`Action::of_stage`].
#[inline(always)]
pub fn stage(body: impl FnOnce(&NodeConfig, &mut Seen) -> Result<Action, DropReason>) -> u32 {
    let outcome = match (config(), Seen::here()) {
        (Ok(config), Ok(seen)) => body(config, seen),
        _ => Err(DropReason::NotConfigured),
    };
    Action::of(outcome).number()
}

//! Egress gateways: what pods send to external networks through another node, and the replies.
//!
//! ```text
//! pod ─▶ from_pod: an entry for its identity and the destination? ─▶ tunnel to the gateway, or dropped
//! gateway: from_network: an entry that says so? ─▶ mark, SNAT ─▶ external host
//! reply ─▶ gateway: reverse NAT ─▶ from_host ─▶ tunnel ─▶ from_network: from a gateway of this pod? ─▶ pod
//! ```
//!
//! Netfilter of a selected machine routes its programs' packets to `from_host`, under the machine's address in the mesh.
//!
//! The programs do SNAT for TCP and UDP ([`snat`]). Netfilter of the gateway's host does the rest, by the mark.
//!
//! A connection keeps its gateway: see [`gateway`]. These packets always take the tunnel. Routed as they are, any router on the way
//! could send them out by itself.
//!
//! Without the agent the entries stay. A pod that they select then leaves through the last gateway that was alive, or not
//! at all.

pub mod gateway;
pub mod snat;

use aya_ebpf::maps::lpm_trie::Key;
use clustermesh_ebpf_abi::{
    CONFIG_EGRESS, EGRESS_ADDRESS_MASK, EGRESS_BASE_BITS, EGRESS_EXCEPTION, EGRESS_GROUP_MASK,
    EGRESS_MARK_BIT, EGRESS_OPEN, EGRESS_OTHERS, EGRESS_SERVED, ENDPOINT_HOST, IDENTITY_WORLD,
    NODE_GATEWAY, NodeConfig, NodeValue, RESERVED_IDENTITY_MAX,
};

use crate::lookup::{endpoint, ipcache};
use crate::maps::{EGRESS, EgressData};
use crate::packet::frame::Frame;
use crate::packet::parse::{Packet, Words};
use crate::scratch::Seen;

/// Set beside an index if there is an entry.
const FOUND: u64 = 1 << 31;
const INDEX_MASK: u64 = clustermesh_ebpf_abi::NODE_INDEXES_MAX as u64 - 1;

/// An `EgressKey`, written by words.
#[repr(C)]
struct EgressWords {
    prefix_len_bits: u32,
    identity: u32,
    address: [u32; 4],
}

/// The entry of an identity and an external address. Plain numbers: see [`crate::pipeline::route::Next`].
#[derive(Clone, Copy)]
pub struct Entry {
    /// `EGRESS_*` bits; 0 where there is no entry.
    flags: u32,
    /// The gateway of new connections.
    node_index: u32,
    is_there: bool,
}

impl Entry {
    /// Looks for the entry of an identity.
    #[inline(always)]
    pub fn find(config: &NodeConfig, identity: u32, address: &Words) -> Self {
        if config.flags & CONFIG_EGRESS == 0 {
            return Self::of(0);
        }
        let [a, b, c, d] = address.0;
        Self::of(egress_entry(identity, a, b, c, d))
    }

    /// Looks for the entry of the packet that an ICMP error quotes. `identity` is that of the error's receiver, who must
    /// have sent the quoted packet. Other packets have no such entry.
    #[inline(always)]
    pub fn of_quoted(frame: Frame, identity: u32) -> Self {
        Self::of(gateway::egress_quoted(frame.skb, identity))
    }

    /// From the result of [`egress_entry`].
    #[inline(always)]
    const fn of(found: u64) -> Self {
        Self {
            flags: (found >> 32) as u32,
            node_index: (found & INDEX_MASK) as u32,
            is_there: found & FOUND != 0,
        }
    }

    /// True if packets of this node's pods may leave only by a gateway.
    #[inline(always)]
    pub const fn is_there(self) -> bool {
        self.is_there && self.flags & EGRESS_OTHERS == 0
    }

    /// The path of a pod's packet: a gateway's index, `EGRESS_FROM_OUTSIDE` or [`gateway::NO_GATEWAY`].
    #[inline(always)]
    pub fn gateway(self, frame: Frame) -> u32 {
        let chosen = if self.flags & EGRESS_OPEN == 0 {
            gateway::NO_GATEWAY
        } else {
            self.node_index
        };
        gateway::egress_gateway(frame.skb, chosen, self.flags & EGRESS_GROUP_MASK)
    }

    /// True if this node takes such packets from others.
    #[inline(always)]
    pub const fn is_served(self) -> bool {
        self.flags & EGRESS_SERVED != 0
    }

    /// Sets the mark that names the packet's SNAT address.
    #[inline(always)]
    pub fn mark(self, frame: Frame) {
        frame.set_mark(EGRESS_MARK_BIT | self.flags & EGRESS_ADDRESS_MASK);
    }
}

/// True if another node may send the packet out through this one; the packet then gets its mark. Destinations that the
/// mesh knows are refused: they would take this node's host for the sender.
#[inline(always)]
pub fn takes(frame: Frame, config: &NodeConfig, seen: &Seen) -> bool {
    let entry = Entry::find(config, seen.identity, &seen.packet.destination);
    if !entry.is_served() || ipcache(&seen.packet.destination).is_some() {
        return false;
    }
    entry.mark(frame);
    true
}

/// Tracks an external packet that enters a pod of this node, so that replies take no gateway.
#[inline(always)]
pub fn arrived(frame: Frame, config: &NodeConfig, packet: &Packet, identity: u32) {
    if Entry::find(config, identity, &packet.source).is_there() {
        gateway::egress_arrived(frame.skb);
    }
}

/// True if the packet is the reply of an external address to a pod of this node, through one of its gateways. A machine that is
/// itself a workload counts as a pod.
#[inline(always)]
pub fn is_reply(frame: Frame, config: &NodeConfig, sender: &NodeValue, seen: &Seen) -> bool {
    if sender.flags & NODE_GATEWAY == 0 || seen.identity != IDENTITY_WORLD {
        return false;
    }
    match endpoint(&seen.packet.destination) {
        Some(pod) if pod.flags & ENDPOINT_HOST == 0 || pod.identity > RESERVED_IDENTITY_MAX => {
            Entry::find(config, pod.identity, &seen.packet.source).is_there()
                // Routers on the way send errors under their own addresses.
                || Entry::of_quoted(frame, pod.identity).is_there()
        }
        _ => false,
    }
}

/// The entry for an address: flags in the upper half, index and [`FOUND`] in the lower one; 0 = none, or an exception. The
/// verifier walks it once, as it does not depend on who calls it. It takes five numbers at most.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn egress_entry(identity: u32, a: u32, b: u32, c: u32, d: u32) -> u64 {
    let key = EgressWords {
        prefix_len_bits: EGRESS_BASE_BITS + 128,
        identity,
        address: [a, b, c, d],
    };
    // SAFETY: same size and layout, weaker alignment.
    let key: &Key<EgressData> = unsafe { &*core::ptr::from_ref(&key).cast() };
    match EGRESS.get(key) {
        Some(value) if value.flags & EGRESS_EXCEPTION == 0 => {
            u64::from(value.flags) << 32 | FOUND | u64::from(value.node_index) & INDEX_MASK
        }
        _ => 0,
    }
}

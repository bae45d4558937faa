//! Single packets for a service: to a backend on any node, and back. They are external, or from pods whose sockets nobody
//! has balanced.
//!
//! ```text
//! client ─▶ from_network: for a node port or an external address? ─▶ cm_host, egress: to_pods selects, DNAT and SNAT
//!        ─▶ from_host ─▶ pod, here or on another node
//! pod ─▶ from_pod or from_network ─▶ cm_host, ingress: from_pods, reverse NAT ─▶ client, by the device of its packets
//! ```
//!
//! Both addresses change. SNAT gives the client an address of this node, so that replies come back here. Nothing else
//! of the node sends from it, so its ports are free. If only backends of this node are wanted, the client keeps its
//! address, because their replies come by here in any case.
//!
//! The host's stack reaches backends that the mesh does not know, and this host itself. For them the first address of
//! this node's pods, which no pod has, is the SNAT address, so that their replies leave by `cm_host`. Each connection
//! has two entries in the conntrack table, one for the packets of each side: see [`crate::nat::session`].
//!
//! TCP and UDP. Fragments and packets with IP options or extension headers are left to the host's stack.
//!
//! Egress SNAT uses the same sessions: see [`crate::egress::snat`].
//!
//! This file has the tc stages. [`select`] decides, and knows no hook.

pub mod affinity;
mod host;
pub mod host_snat;
pub mod maglev;
pub mod moved;
pub mod select;
pub mod socket;
pub mod socket_address;

use aya_ebpf::bindings::__sk_buff;
use aya_ebpf::helpers::generated::{bpf_redirect, bpf_redirect_neigh};
use clustermesh_ebpf_abi::{
    CONFIG_BALANCE, CONNECTION_OF_BACKEND, CONNECTION_OF_CLIENT, DropReason,
};

use crate::conntrack::entry::lookup;
use crate::conntrack::seconds;
use crate::forward::deliver::PACKET_HOST;
use crate::lb::host_snat::is_for_first;
use crate::lb::select::Selection;
use crate::maps::CONFIG;
use crate::nat::NatScratch;
use crate::packet::frame::Frame;
use crate::verdict::Action;

/// Takes a packet from a device of the underlay that nothing else of ours has taken. Switches flood frames of other
/// machines, which answer them.
#[inline(always)]
pub fn from_external(frame: Frame) -> Action {
    let Some(config) = CONFIG.get(0) else {
        return Action::PASS;
    };
    if frame.packet_type() != PACKET_HOST {
        return Action::PASS;
    }
    if config.flags & CONFIG_BALANCE != 0 && lb_redirect(frame.skb, config.host_ifindex, 0) != 0 {
        Action::REDIRECTED
    } else {
        Action::PASS
    }
}

/// Sends a packet for a service out of `cm_host`, where [`to_backend`] finds it; 0 = it is for none. Without a backend the
/// host's stack refuses it where it is for the host. `is_inside`: it comes by `cm_host`.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn lb_redirect(skb: *mut __sk_buff, host_ifindex: u32, is_inside: u32) -> u32 {
    let frame = Frame { skb };
    let Some(scratch) = NatScratch::here() else {
        return 0;
    };
    if !scratch.read(frame, CONNECTION_OF_CLIENT) || !scratch.is_for_service(is_inside != 0) {
        return 0;
    }
    // SAFETY: takes two numbers.
    unsafe { bpf_redirect(host_ifindex, 0) };
    1
}

/// Applies NAT to a packet that leaves `cm_host`, if it is for a service.
///
/// # Errors
/// `NoBackend`, `ConnectionsFull`.
#[inline(always)]
pub fn to_backend(frame: Frame) -> Result<(), DropReason> {
    match lb_dnat(frame.skb) {
        BROKEN => Err(DropReason::NoBackend),
        REFUSED => Err(DropReason::ConnectionsFull),
        _ => Ok(()),
    }
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn lb_dnat(skb: *mut __sk_buff) -> u32 {
    let frame = Frame { skb };
    let (Some(scratch), Some(config)) = (NatScratch::here(), CONFIG.get(0)) else {
        return 0;
    };
    if !scratch.read(frame, CONNECTION_OF_CLIENT) {
        return 0;
    }
    match scratch.select(config, frame.came_in_on()) {
        Selection::NoService => 0,
        Selection::TableFull => REFUSED,
        Selection::Backend if scratch.rewrite(frame) => REWRITTEN,
        Selection::Backend | Selection::NoBackend => BROKEN,
    }
}

/// Takes a packet that pods send to the host. A reply to a client gets reverse NAT and is sent to the client. A packet for
/// a service is sent to where it gets its backend.
#[inline(always)]
pub fn from_pods(frame: Frame) -> Action {
    let Some(config) = CONFIG.get(0) else {
        return Action::PASS;
    };
    if config.flags & CONFIG_BALANCE == 0 {
        return Action::PASS;
    }
    match lb_reverse_nat(frame.skb, config.host_ifindex) {
        REWRITTEN => Action::REDIRECTED,
        BROKEN => Action::IGNORE,
        _ if lb_redirect(frame.skb, config.host_ifindex, 1) != 0 => Action::REDIRECTED,
        _ => Action::PASS,
    }
}

/// Applies reverse NAT to a reply that leaves `cm_host`, and sends it to the client; false if the packet is none. The
/// host's stack has it from itself or from somebody outside the mesh.
#[inline(always)]
pub fn from_stack(frame: Frame) -> bool {
    match CONFIG.get(0) {
        Some(config) if config.flags & CONFIG_BALANCE != 0 => {
            is_for_first(frame, config)
                && lb_reverse_nat(frame.skb, config.host_ifindex) == REWRITTEN
        }
        _ => false,
    }
}

/// Results of [`lb_dnat`] and [`lb_reverse_nat`], beside 0 for a packet that is none of theirs.
const REWRITTEN: u32 = 1;
const BROKEN: u32 = 2;
const REFUSED: u32 = 3;

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn lb_reverse_nat(skb: *mut __sk_buff, host_ifindex: u32) -> u32 {
    let frame = Frame { skb };
    let Some(scratch) = NatScratch::here() else {
        return 0;
    };
    if !scratch.read(frame, CONNECTION_OF_BACKEND) || !lookup(&scratch.packet, &mut scratch.to) {
        return 0;
    }
    scratch.note_reply(seconds());
    if !scratch.rewrite(frame) {
        return BROKEN;
    }
    let ifindex = scratch.to.ifindex;
    // SAFETY: these take numbers; without parameters the kernel asks its routes.
    unsafe {
        if ifindex == host_ifindex {
            // The client is a pod: `from_host` routes to it.
            bpf_redirect(ifindex, 0);
        } else {
            bpf_redirect_neigh(ifindex, core::ptr::null_mut(), 0, 0);
        }
    }
    REWRITTEN
}

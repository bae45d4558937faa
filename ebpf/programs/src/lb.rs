//! Single packets for a service: to a backend on any node, and back. They come from outside, or from pods whose sockets nobody
//! has balanced.
//!
//! ```text
//! client ─▶ from_network: for a node port or an external address? ─▶ cm_host, outwards: to_pods chooses and translates
//!        ─▶ from_host ─▶ pod, here or on another node
//! pod ─▶ from_pod or from_network ─▶ cm_host, inwards: from_pods translates back ─▶ client, by the device of its packets
//! ```
//!
//! Both addresses change. An address of this node stands for the client, so that answers come back here. Nothing else
//! of the node sends from it, so its ports are free. If only backends of this node are wanted, the client keeps its
//! address, because their answers come by here in any case.
//!
//! The host's stack reaches backends that the mesh does not know, and this host itself. For them the first address of
//! this node's pods, which no pod has, stands for the client, so that their answers leave by `cm_host`. Each connection
//! has two entries in the connection table, one for the packets of each side: see [`crate::nat::session`].
//!
//! TCP and UDP. Fragments and packets with IP options or extension headers are left to the host's stack.
//!
//! An egress gateway translates connections of pods in the same way: see [`snat`].
//!
//! This file has the tc stages. [`select`] decides, and knows no hook.

mod host;
pub mod host_snat;
pub mod maglev;
pub mod select;
pub mod socket;
pub mod socket_address;

use aya_ebpf::bindings::__sk_buff;
use aya_ebpf::helpers::generated::{bpf_redirect, bpf_redirect_neigh};
use clustermesh_ebpf_abi::{
    CONFIG_BALANCE, CONNECTION_OF_BACKEND, CONNECTION_OF_CLIENT, DropReason,
};

use crate::conntrack::entry::recall;
use crate::conntrack::seconds;
use crate::forward::deliver::PACKET_HOST;
use crate::lb::host_snat::is_for_first;
use crate::lb::select::Selection;
use crate::maps::CONFIG;
use crate::nat::BalanceRoom;
use crate::packet::frame::Frame;
use crate::verdict::Action;

/// Takes a packet from a device of the underlay that nothing else of ours has taken. Switches flood frames of other
/// machines, which answer them.
#[inline(always)]
pub fn from_outside(frame: Frame) -> Action {
    let Some(config) = CONFIG.get(0) else {
        return Action::PASS;
    };
    if frame.packet_type() != PACKET_HOST {
        return Action::PASS;
    }
    if config.flags & CONFIG_BALANCE != 0 && lead_in(frame.skb, config.host_ifindex, 0) != 0 {
        Action::REDIRECTED
    } else {
        Action::PASS
    }
}

/// Sends a packet for a service out of `cm_host`, where [`to_backend`] finds it; 0 = it is for none. Without a backend the
/// host's stack refuses it where it is for the host. `is_inside`: it comes by `cm_host`.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn lead_in(skb: *mut __sk_buff, host_ifindex: u32, is_inside: u32) -> u32 {
    let frame = Frame { skb };
    let Some(room) = BalanceRoom::here() else {
        return 0;
    };
    if !room.read(frame, CONNECTION_OF_CLIENT) || !room.is_for_service(is_inside != 0) {
        return 0;
    }
    // SAFETY: takes two numbers.
    unsafe { bpf_redirect(host_ifindex, 0) };
    1
}

/// Translates a packet that leaves `cm_host`, if it is for a service.
///
/// # Errors
/// `NoBackend`, `ConnectionsFull`.
#[inline(always)]
pub fn to_backend(frame: Frame) -> Result<(), DropReason> {
    match translate_in(frame.skb) {
        BROKEN => Err(DropReason::NoBackend),
        REFUSED => Err(DropReason::ConnectionsFull),
        _ => Ok(()),
    }
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn translate_in(skb: *mut __sk_buff) -> u32 {
    let frame = Frame { skb };
    let (Some(room), Some(config)) = (BalanceRoom::here(), CONFIG.get(0)) else {
        return 0;
    };
    if !room.read(frame, CONNECTION_OF_CLIENT) {
        return 0;
    }
    match room.select(config, frame.came_in_on()) {
        Selection::NoService => 0,
        Selection::TableFull => REFUSED,
        Selection::Backend if room.rewrite(frame) => TRANSLATED,
        Selection::Backend | Selection::NoBackend => BROKEN,
    }
}

/// Takes a packet that pods send to the host. An answer to a client is translated and sent to the client. A packet for
/// a service is sent to where it gets its backend.
#[inline(always)]
pub fn from_pods(frame: Frame) -> Action {
    let Some(config) = CONFIG.get(0) else {
        return Action::PASS;
    };
    if config.flags & CONFIG_BALANCE == 0 {
        return Action::PASS;
    }
    match translate_back(frame.skb, config.host_ifindex) {
        TRANSLATED => Action::REDIRECTED,
        BROKEN => Action::IGNORE,
        _ if lead_in(frame.skb, config.host_ifindex, 1) != 0 => Action::REDIRECTED,
        _ => Action::PASS,
    }
}

/// Translates an answer to a client that leaves `cm_host`, and sends it to the client; false if the packet is none. The
/// host's stack has it from itself or from somebody outside the mesh.
#[inline(always)]
pub fn from_stack(frame: Frame) -> bool {
    match CONFIG.get(0) {
        Some(config) if config.flags & CONFIG_BALANCE != 0 => {
            is_for_first(frame, config)
                && translate_back(frame.skb, config.host_ifindex) == TRANSLATED
        }
        _ => false,
    }
}

/// Results of [`translate_in`] and [`translate_back`], beside 0 for a packet that is none of theirs.
const TRANSLATED: u32 = 1;
const BROKEN: u32 = 2;
const REFUSED: u32 = 3;

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn translate_back(skb: *mut __sk_buff, host_ifindex: u32) -> u32 {
    let frame = Frame { skb };
    let Some(room) = BalanceRoom::here() else {
        return 0;
    };
    if !room.read(frame, CONNECTION_OF_BACKEND) || !recall(&room.packet, &mut room.to) {
        return 0;
    }
    room.note_answer(seconds());
    if !room.rewrite(frame) {
        return BROKEN;
    }
    let ifindex = room.to.ifindex;
    // SAFETY: these take numbers; without parameters the kernel asks its routes.
    unsafe {
        if ifindex == host_ifindex {
            // A pod asked: `from_host` knows the way.
            bpf_redirect(ifindex, 0);
        } else {
            bpf_redirect_neigh(ifindex, core::ptr::null_mut(), 0, 0);
        }
    }
    TRANSLATED
}

//! Balances the packets of a pod with a sidecar. Its sockets keep their VIPs, so that its own iptables rules and proxy see these.
//!
//! ```text
//! pod ─▶ from_pod: for a VIP? select, DNAT ─▶ policies ─▶ backend
//! backend ─▶ policies ─▶ reverse NAT ─▶ pod
//! ```
//!
//! So policies, flows and egress gateways see the same addresses as with socket load balancing. The source port moves below the
//! ephemeral range, because the pod may have a direct connection from the same port to the same backend.

use aya_ebpf::bindings::__sk_buff;
use clustermesh_ebpf_abi::{
    CONNECTION_ASKED, CONNECTION_SIDECAR, CONNECTION_SIDECAR_REPLY, DropReason, FrontendValue,
    HAIRPIN_V4, HAIRPIN_V6, INTERFACE_SIDECAR, OUTSIDE_NOT_PODS, TrafficPath, frontend_tag, mixed,
};

use super::select::lb_choose;
use super::socket::{contains, frontend};
use super::socket_address::SocketAddress;
use super::{BROKEN, FOUND, REFUSED, lb_find_reply, lb_rewrite};
use crate::answer::{self, Why};
use crate::conntrack::entry::{forget, lookup};
use crate::conntrack::{is_full, seconds};
use crate::egress::snat::fragments::{snat_first_fragment, snat_later_fragment};
use crate::egress::snat::{icmp, read};
use crate::forward::deliver::into_sender;
use crate::maps::INTERFACES;
use crate::nat::session::{PORT_TRIES_MAX, part};
use crate::nat::{ERROR, FIRST_FRAGMENT, LATER_FRAGMENT, NatScratch, WHOLE};
use crate::nat64;
use crate::packet::frame::{ETHERNET_BYTES, Frame};
use crate::packet::parse::{Family, Words};
use crate::scratch::{Scratch, stage};
use crate::verdict::Action;

/// The first of Linux's default ephemeral ports.
const EPHEMERAL_FIRST: u32 = 32_768;
/// Sessions get the unprivileged ports below that.
const PORT_FIRST: u32 = 1_024;
const PORTS: u32 = EPHEMERAL_FIRST - PORT_FIRST;

/// Result of [`sidecar_find`], beside [`FOUND`] and 0: the packet may begin a session.
const NEW: u32 = 8;

/// Applies NAT to a pod's packet for a VIP, and to [`crate::scratch::Seen`]. `flags` are the pod's `INTERFACE_*` bits. The source must
/// have been checked. Anything but [`Action::PASS`] has been the end of the packet's way.
#[inline(always)]
pub fn request(frame: Frame, flags: u32) -> Action {
    if flags == 0 {
        return Action::PASS;
    }
    match sidecar_request(frame.skb, flags) {
        0 => Action::PASS,
        outcome => Action::of_stage(sidecar_conclude(frame.skb, outcome)),
    }
}

/// Passes on the verdict of a pod's policies. A denied packet leaves no session, or a pod without any access could fill conntrack.
///
/// # Errors
/// That of `verdict`.
#[inline(always)]
pub fn settle(frame: Frame, verdict: Result<Action, DropReason>) -> Result<Action, DropReason> {
    if verdict.is_err() && is_balanced(frame) {
        sidecar_forget(frame.skb);
    }
    verdict
}

/// Applies reverse NAT to a packet for a pod that `is_balanced`, if it is a reply of a session or an ICMP error about one.
#[inline(always)]
pub fn reply(frame: Frame, is_balanced: bool) {
    if is_balanced {
        sidecar_reply(frame.skb);
    }
}

/// Whether the pod that has sent the frame may have sessions.
#[inline(always)]
pub fn is_balanced(frame: Frame) -> bool {
    let interface = INTERFACES.get_ptr(frame.ifindex());
    // SAFETY: one number, read at once.
    interface.is_some_and(|of| unsafe { (*of).flags } != 0)
}

/// Deletes the session whose NAT the packet has had, if nobody has answered it.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn sidecar_forget(skb: *mut __sk_buff) -> u32 {
    let is_read = read(skb, CONNECTION_SIDECAR) == WHOLE;
    let Some(scratch) = NatScratch::here().filter(|_| is_read) else {
        return 0;
    };
    scratch.to.source = scratch.packet.source.0;
    scratch.to.destination = scratch.packet.destination.0;
    scratch.to.ports = scratch.packet.ports;
    scratch.make_reply_key();
    if lookup(&scratch.reply_key, &mut scratch.back) && scratch.back.flags == CONNECTION_ASKED {
        scratch.packet.destination = Words(scratch.back.source);
        scratch.packet.ports = scratch.back.ports.rotate_right(16);
        forget(&scratch.packet, &scratch.back);
        forget(&scratch.reply_key, &scratch.back);
    }
    0
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn sidecar_request(skb: *mut __sk_buff, flags: u32) -> u32 {
    let Some(Scratch { seen, .. }) = Scratch::here() else {
        return 0;
    };
    let is_v4 = seen.packet.family == Family::V4;
    if seen.packet.destination.equals(&hairpin(is_v4)) {
        return sidecar_reply(skb);
    }
    let kind = read(skb, CONNECTION_SIDECAR);
    let found = match kind {
        0 => 0,
        ERROR => return icmp::rewrite(skb, CONNECTION_SIDECAR, true),
        LATER_FRAGMENT => snat_later_fragment(),
        _ => match sidecar_find(flags) {
            NEW => open(),
            found => found,
        },
    };
    rewrite(skb, kind, found)
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn sidecar_reply(skb: *mut __sk_buff) -> u32 {
    let kind = read(skb, CONNECTION_SIDECAR_REPLY);
    let found = match kind {
        0 => 0,
        ERROR => return icmp::rewrite(skb, CONNECTION_SIDECAR_REPLY, false),
        LATER_FRAGMENT => snat_later_fragment(),
        _ => lb_find_reply(),
    };
    rewrite(skb, kind, found)
}

#[inline(always)]
fn rewrite(skb: *mut __sk_buff, kind: u8, found: u32) -> u32 {
    if kind == FIRST_FRAGMENT {
        snat_first_fragment((found == FOUND).into());
    }
    if found == FOUND {
        lb_rewrite(skb)
    } else {
        found
    }
}

/// Goes on with a packet that was for a VIP. A Service without backends refuses the connection, as it does for sockets.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn sidecar_conclude(skb: *mut __sk_buff, outcome: u32) -> u32 {
    stage(|_, seen| {
        let frame = Frame { skb };
        let action = match (outcome, NatScratch::here()) {
            (FOUND, Some(scratch)) => {
                seen.packet.destination = Words(scratch.to.destination);
                // `settle` would not find the session of a packet that policies deny after its translation.
                if nat64::is_translated(&seen.packet.destination) {
                    return Err(DropReason::Nat64Refused);
                }
                if seen.ports != 0 && scratch.fragment != ERROR {
                    seen.ports = scratch.to.ports;
                }
                // A pod always reaches itself, so no policy is asked.
                if !seen.packet.destination.equals(&seen.packet.source) {
                    return Ok(Action::PASS);
                }
                Action::forward(TrafficPath::Local)
            }
            (REFUSED, _) => return Err(DropReason::ConnectionsFull),
            _ if answer::make(frame, ETHERNET_BYTES, Why::UNKNOWN_POD) == Action::PASS => {
                Action::answer(DropReason::NoBackend)
            }
            _ => return Err(DropReason::NoBackend),
        };
        into_sender(frame, seen.packet.family)?;
        Ok(action)
    })
}

/// Looks for the packet's session, and notes the packet there. A retransmitted SYN selects anew, so it leaves a backend that has died.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn sidecar_find(flags: u32) -> u32 {
    let Some(scratch) = NatScratch::here() else {
        return 0;
    };
    if lookup(&scratch.packet, &mut scratch.to) {
        let now = seconds();
        let goes_on = !scratch.begins()
            && (scratch.is_unchanged(now)
                || ((scratch.is_tcp() || sidecar_has_backend() != 0)
                    && scratch.note_request(now, scratch.end())));
        if goes_on {
            return FOUND;
        }
        scratch.forget_earlier(now);
    }
    if !scratch.is_tcp() || (scratch.begins() && flags & INTERFACE_SIDECAR != 0) {
        NEW
    } else {
        0
    }
}

/// Not 0: the backend in [`NatScratch::to`] is still one of the packet's Service.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn sidecar_has_backend() -> u32 {
    let Some(scratch) = NatScratch::here().filter(|_| sidecar_service() != 0) else {
        return 0;
    };
    let (list_id, count) = scratch.list();
    if list_id == scratch.to.list_id() {
        return 1;
    }
    let list = FrontendValue {
        list_id,
        backend_count: count as u16,
        flags: 0,
    };
    let backend = SocketAddress {
        address: scratch.to.destination,
        port: (scratch.to.ports >> 16) as u16,
    };
    (contains(&list, &backend, frontend_tag(scratch.service)) != Some(false)).into()
}

/// Puts the Service that the packet is for into [`NatScratch::service`], as [`super::socket::called`] finds it; 0 = there is none.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn sidecar_service() -> u32 {
    let Some(scratch) = NatScratch::here() else {
        return 0;
    };
    let [a, b, c, d] = scratch.packet.destination.0;
    let protocol = scratch.packet.protocol & 0xff;
    scratch.frontend = [a, b, c, d, (scratch.packet.ports >> 16) | (protocol << 16)];
    scratch.service = scratch.frontend;
    // SAFETY: same size and alignment, any bytes are valid.
    let is_served = |of: &NatScratch| frontend(unsafe { &*of.service.as_ptr().cast() }).is_some();
    let is_found = is_served(scratch)
        || (scratch.find_external(true)
            && scratch.frontend_flags & OUTSIDE_NOT_PODS == 0
            && is_served(scratch));
    is_found.into()
}

/// Opens a session, if the packet is for a Service.
#[inline(always)]
fn open() -> u32 {
    let Some(scratch) = NatScratch::here().filter(|_| sidecar_service() != 0) else {
        return 0;
    };
    if scratch.begins() && is_full(seconds()) {
        REFUSED
    } else if lb_choose() != 0 && (0..PORT_TRIES_MAX).any(|attempt| sidecar_port(attempt) != 0) {
        FOUND
    } else {
        BROKEN
    }
}

/// One attempt to open the session; 0 = the port is taken. The first attempt gives each ephemeral port one of its own, so that the pod has
/// as many connections to a backend as without NAT. It keeps a port that the pod has bound below that range.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn sidecar_port(attempt: u32) -> u32 {
    let Some(scratch) = NatScratch::here() else {
        return 0;
    };
    scratch.to.source = scratch.packet.source.0;
    if Words(scratch.to.destination).equals(&scratch.packet.source) {
        scratch.to.source = hairpin(scratch.is_v6 == 0).0;
    }
    let own = u32::from(u16::from_be(scratch.packet.ports as u16));
    let port = if attempt != 0 {
        let hash = mixed(scratch.hash() ^ scratch.packet.ports);
        PORT_FIRST + part(mixed(hash.wrapping_add(attempt)), PORTS)
    } else if own >= EPHEMERAL_FIRST {
        PORT_FIRST + (own - EPHEMERAL_FIRST) % PORTS
    } else {
        own
    };
    let now = seconds();
    scratch.to.ifindex = 0;
    (scratch.take_port((port as u16).to_be().into(), 0, now) && scratch.note_first(now)).into()
}

#[inline(always)]
const fn hairpin(is_v4: bool) -> Words {
    // SAFETY: same size, any bytes are valid.
    const BOTH: [[u32; 4]; 2] = unsafe { core::mem::transmute([HAIRPIN_V4, HAIRPIN_V6]) };
    Words(if is_v4 { BOTH[0] } else { BOTH[1] })
}

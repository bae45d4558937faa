//! Redirects the connections that a pod's egress rules select.
//!
//! ```text
//! pod ─▶ proxy_leave ─▶ proxy ─▶ proxy_request ─▶ server       The proxy connects from the pod's address.
//! pod ◀─ proxy_to_pod ◀─ proxy ◀─ proxy_answer ◀─ server
//! ```
//!
//! The proxy's packets go on as the pod's own: by its egress gateway, and through the server's ingress rules. So a connection
//! between two pods of one node may pass the proxy twice.

use aya_ebpf::bindings::__sk_buff;
use aya_ebpf::helpers::generated::bpf_sk_fullsock;
use clustermesh_ebpf_abi::{
    BALANCED_PORT_FIRST, CONNECTION_FROM_POD, CONNECTION_PROXIED, DIRECTION_DENIES,
    DIRECTION_EGRESS, DIRECTION_OBSERVED, DIRECTION_PROXIED, DropReason, POLICED_DENIES,
    POLICED_OBSERVED, POLICED_PROXIED, PROXY_EGRESS_MARK_BIT, PROXY_OBSERVED_MARK_BIT, proxy_mark,
};

use super::observed::proxy_observes;
use super::{HAS_PASSED, IS_PODS, device, redirect, under_rules, with_tcp, workload_at};
use crate::conntrack::pod::{self, Standing};
use crate::forward::deliver::to_proxy;
use crate::packet::frame::Frame;
use crate::packet::parse::PROTOCOL_TCP;
use crate::policy::dns::has_egress_entry;
use crate::policy::{IS_EGRESS, policed};
use crate::scratch::{Scratch, receiver_identity};
use crate::verdict::{Action, config};

/// The source ports of the proxy's own connections.
const PROXY_PORTS: core::ops::Range<u16> = 1_024..BALANCED_PORT_FIRST;

/// Decides about a pod's packet after the `plain` verdict. `flags` are the pod's `POLICED_*` bits.
///
/// # Errors
/// Those of the plain verdict.
#[inline(always)]
pub fn leave(
    frame: Frame,
    flags: u32,
    plain: Result<(), DropReason>,
) -> Result<Action, DropReason> {
    let how = match plain {
        _ if flags & POLICED_PROXIED == 0 => return plain.map(|()| Action::PASS),
        Ok(()) => flags | HAS_PASSED,
        Err(DropReason::PolicyDenied) => flags,
        Err(reason) => return Err(reason),
    };
    Ok(Action::of_stage(proxy_leave(frame.skb, how)))
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn proxy_leave(skb: *mut __sk_buff, how: u32) -> u32 {
    let has_passed = how & HAS_PASSED != 0;
    let plain = if has_passed {
        Action::PASS
    } else {
        Action::refuse(DropReason::PolicyDenied)
    };
    with_tcp(plain, |seen, connection| {
        let frame = Frame { skb };
        let place = pod::find_tcp(frame, true)?;
        if has_passed {
            if how & POLICED_OBSERVED != 0 && proxy_observe_egress(skb, seen.identity) != 0 {
                return Ok(Action::REDIRECTED);
            }
            if place.is_first {
                // An earlier connection of the proxy with these ports would take the replies.
                connection.forget_upstream();
            }
            return Ok(Action::PASS);
        }
        let (own, how) = (seen.identity, how | IS_EGRESS);
        let what = u32::from(DIRECTION_EGRESS | DIRECTION_PROXIED)
            | (u32::from(PROTOCOL_TCP) << 8)
            | (u32::from(place.port) << 16);
        let is_denied = how & POLICED_DENIES != 0
            && has_egress_entry(own, how, what | u32::from(DIRECTION_DENIES)) != 0;
        if is_denied || has_egress_entry(own, how, what) == 0 {
            return Err(DropReason::PolicyDenied);
        }
        let ifindex = device();
        if ifindex == 0 {
            return Err(DropReason::NoProxy);
        }
        connection.admit(place)?;
        let known = under_rules(connection, place).ok_or(DropReason::PolicyDenied)?;
        connection.note_with(place, true, Standing::Request, known, CONNECTION_PROXIED);
        frame.set_mark(proxy_mark(receiver_identity()) | PROXY_EGRESS_MARK_BIT);
        to_proxy(frame, ifindex);
        // Counters and flows get the proxy's connection.
        Ok(Action::REDIRECTED)
    })
}

/// Not 0: it has redirected an allowed packet of the pod, for L7 visibility.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn proxy_observe_egress(skb: *mut __sk_buff, own: u32) -> u32 {
    let frame = Frame { skb };
    // The proxy would take a query past `rules.dns`.
    if frame.is_for_resolver() {
        return 0;
    }
    let Some(Scratch { connection, .. }) = Scratch::here() else {
        return 0;
    };
    // The proxy reads only the mark of the SYN.
    let is_first = connection.tcp_place().is_first;
    let other = if is_first { receiver_identity() } else { 0 };
    if proxy_observes(own, other, DIRECTION_EGRESS.into(), CONNECTION_FROM_POD) == 0 {
        return 0;
    }
    frame.set_mark(proxy_mark(other) | PROXY_EGRESS_MARK_BIT | PROXY_OBSERVED_MARK_BIT);
    to_proxy(frame, device());
    1
}

/// Not 0: a pod's SYN needs another source port, because the proxy may use this one towards the same server.
///
/// If the server is on this node and has L7 rules too, the proxy accepts its own connections beside those of the pod. Both have the
/// pod's address, so only their ports keep them apart.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn proxy_owns_port(skb: *mut __sk_buff) -> u32 {
    let (Some(Scratch { seen, .. }), Ok(config)) = (Scratch::here(), config()) else {
        return 0;
    };
    let (own, mut ports) = (seen.identity, [0_u16; 2]);
    let how = policed(config, own) | IS_EGRESS;
    if how & POLICED_PROXIED == 0
        || (Frame { skb })
            .load(seen.packet.transport_offset, &mut ports)
            .is_err()
        || !PROXY_PORTS.contains(&u16::from_be(ports[0]))
    {
        return 0;
    }
    // Other connections keep their ports, and need no NAT session.
    let what =
        u32::from(DIRECTION_EGRESS) | (u32::from(PROTOCOL_TCP) << 8) | (u32::from(ports[1]) << 16);
    if has_egress_entry(own, how, what | u32::from(DIRECTION_PROXIED)) == 0
        && has_egress_entry(own, how, what | u32::from(DIRECTION_OBSERVED)) == 0
    {
        return 0;
    }
    let server = workload_at(&seen.packet.destination);
    (server != 0 && policed(config, server) & POLICED_PROXIED != 0).into()
}

/// Lets the proxy send for a pod. [`Action::TO_STACK`] stands for all its other packets.
#[unsafe(no_mangle)]
#[inline(never)]
pub(super) extern "C" fn proxy_request(skb: *mut __sk_buff) -> u32 {
    with_tcp(Action::IGNORE, |seen, connection| {
        let own = workload_at(&seen.packet.source);
        if own == 0 {
            return Ok(Action::TO_STACK);
        }
        seen.identity = own;
        let place = pod::find_tcp(Frame { skb }, true)?;
        connection.set_upstream();
        if place.is_first {
            if socket_mark(skb) != PROXY_EGRESS_MARK_BIT {
                // The receiver's ingress rules have a connection with the ports of an earlier one.
                connection.forget_upstream();
                return Ok(Action::TO_STACK);
            }
            if policed(config()?, seen.identity) & POLICED_PROXIED == 0 {
                return Ok(Action::IGNORE);
            }
        }
        let known = connection.known(true);
        if !place.is_first && known.flags & CONNECTION_FROM_POD == 0 {
            return Ok(Action::TO_STACK);
        }
        connection.note(place, true, Standing::Request, known);
        Ok(Action::PASS)
    })
}

/// A packet loses its mark on a veth pair, but keeps its socket.
#[inline(always)]
pub(super) fn socket_mark(skb: *mut __sk_buff) -> u32 {
    // SAFETY: the context is valid, and each pointer is checked.
    unsafe {
        let socket = (&raw const (*skb).__bindgen_anon_2.sk).read_volatile();
        if socket.is_null() {
            return 0;
        }
        let socket = bpf_sk_fullsock(socket);
        if socket.is_null() {
            return 0;
        }
        (&raw const (*socket).mark).read_volatile()
    }
}

/// Redirects a server's reply to the proxy. [`IS_PODS`] for all other packets to a pod.
#[unsafe(no_mangle)]
#[inline(never)]
pub(super) extern "C" fn proxy_answer(skb: *mut __sk_buff) -> u32 {
    let Some(Scratch {
        seen, connection, ..
    }) = Scratch::here()
    else {
        return IS_PODS;
    };
    let frame = Frame { skb };
    if seen.packet.protocol != PROTOCOL_TCP || seen.packet.later_fragment {
        return IS_PODS;
    }
    let Ok(place) = pod::find_tcp(frame, false) else {
        return IS_PODS;
    };
    connection.set_upstream();
    let known = connection.known(true);
    if place.is_first || known.flags & CONNECTION_FROM_POD == 0 {
        return IS_PODS;
    }
    connection.note(place, false, Standing::Reply, known);
    redirect(frame, seen)
}

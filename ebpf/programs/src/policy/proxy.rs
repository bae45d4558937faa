//! Redirects connections that HTTP rules select to the node's proxy, which has a network namespace behind one veth pair.
//!
//! ```text
//! client ─▶ proxy_ingress ─▶ proxy ─▶ from_proxy ─▶ pod         No address or port is rewritten.
//! client ◀─ from_proxy ◀──── proxy ◀─ proxy_egress ◀─ pod
//! ```
//!
//! The proxy answers from the pod's address, and connects to the pod from the client's. The client's connection has the pod's
//! usual conntrack entry, with [`CONNECTION_PROXIED`]. The proxy's own has one under [another key](Connection::set_upstream),
//! so the two may have the same ports. Only pods with [`POLICED_PROXIED`] come here.
//!
//! Under [egress rules](outgoing) the pod is the client, and both entries have [`CONNECTION_FROM_POD`]. A machine that is
//! itself a workload counts as a pod: `from_host` sees its packets, and its stack gets those of the proxy.

pub mod mtls;
mod observed;
mod outgoing;
mod routed;

use aya_ebpf::bindings::__sk_buff;
use clustermesh_ebpf_abi::{
    CONFIG_MTLS, CONNECTION_FROM_POD, CONNECTION_OBSERVED, CONNECTION_PROXIED, DIRECTION_DENIES,
    DIRECTION_INGRESS, DIRECTION_PROXIED, DropReason, ENDPOINT_HOST, NodeConfig, POLICED_DENIES,
    POLICED_OBSERVED, POLICED_PROXIED, POLICY_PORT_BITS, PROXY_OBSERVED_MARK_BIT, proxy_mark,
};

use super::{enforce_policy, machine, policed};
use crate::conntrack::pod::{self, Connection, Known, Place, Standing};
use crate::forward::deliver::to_proxy;
use crate::lookup::endpoint;
use crate::maps::PROXY;
use crate::packet::frame::Frame;
use crate::packet::parse::{PROTOCOL_TCP, Words};
use crate::scratch::{Scratch, Seen};
use crate::verdict::{Action, config};

pub use outgoing::{leave, proxy_owns_port};
pub use routed::route;

/// The bits of a conntrack entry that tell on which side of the proxy its pod is.
const SIDE: u32 = CONNECTION_PROXIED | CONNECTION_FROM_POD;

/// Beside `POLICED_*` bits: the plain entries let the packet pass.
const HAS_PASSED: u32 = 1 << 31;

/// Results of [`proxy_ingress`].
const ADMITTED: u32 = 0;
const DENIED: u32 = 1;
const NO_PROXY: u32 = 2;
const FULL: u32 = 3;
const OVER_QUOTA: u32 = 4;
/// Of [`outgoing::proxy_answer`]: the packet is for the pod itself.
const IS_PODS: u32 = 5;

/// The host's end of the proxy's veth pair; 0 without a proxy.
#[inline(always)]
fn device() -> u32 {
    PROXY.get(0).map_or(0, |ifindex| *ifindex)
}

/// Identity of the pod or machine of this node that has an address; 0 if there is none.
#[inline(always)]
fn workload_at(address: &Words) -> u32 {
    let [a, b, c, d] = address.0;
    proxy_workload(a, b, c, d)
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn proxy_workload(a: u32, b: u32, c: u32, d: u32) -> u32 {
    let address = Words([a, b, c, d]);
    match endpoint(&address) {
        Some(pod) if pod.flags & ENDPOINT_HOST == 0 => pod.identity,
        _ => config().map_or(0, |config| machine(config, &address)),
    }
}

/// Whether the proxy has sent the packet.
#[inline(always)]
pub fn is_sender(frame: Frame) -> bool {
    frame.ifindex() == device()
}

/// Decides about a packet for a pod with HTTP rules. It may set [`Seen::proxy_ifindex`].
///
/// # Errors
/// Those of the plain verdict, or `NoProxy`.
#[inline(always)]
pub fn enter(frame: Frame, seen: &Seen, own: u32, flags: u32) -> Result<(), DropReason> {
    // First, because the plain entries would take a reply to the proxy for a new connection that the pod may answer.
    let mut outcome = outgoing::proxy_answer(frame.skb);
    if outcome == IS_PODS {
        let how = match super::conclude(enforce_policy(frame.skb, own, seen.identity, flags)) {
            Ok(()) => flags | HAS_PASSED,
            Err(DropReason::PolicyDenied) => flags,
            Err(reason) => return Err(reason),
        };
        outcome = proxy_ingress(frame.skb, own, how);
    }
    match outcome {
        ADMITTED => Ok(()),
        NO_PROXY => Err(DropReason::NoProxy),
        FULL => Err(DropReason::ConnectionsFull),
        OVER_QUOTA => Err(DropReason::ConnectionQuota),
        _ => Err(DropReason::PolicyDenied),
    }
}

/// [`Scratch::connection`] is as `enforce_policy` has left it.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn proxy_ingress(skb: *mut __sk_buff, own: u32, how: u32) -> u32 {
    let Some(Scratch {
        seen,
        connection,
        keys,
        ..
    }) = Scratch::here()
    else {
        return DENIED;
    };
    let (frame, packet) = (Frame { skb }, &seen.packet);
    let plain = if how & HAS_PASSED == 0 {
        DENIED
    } else {
        ADMITTED
    };
    // `enforce_policy` has not looked for the connection of these.
    if packet.later_fragment || packet.source.equals(&packet.destination) || !connection.is_tcp() {
        return plain;
    }
    if packet.protocol != PROTOCOL_TCP {
        // An ICMP error about a TCP connection belongs to the socket that has sent the quoted packet.
        if plain == ADMITTED && connection.known(false).flags & SIDE == CONNECTION_PROXIED {
            return redirect(frame, seen);
        }
        connection.set_upstream();
        return if connection.known(true).flags & CONNECTION_FROM_POD != 0 {
            redirect(frame, seen)
        } else {
            plain
        };
    }
    let place = connection.tcp_place();
    if plain == ADMITTED {
        if how & POLICED_OBSERVED != 0
            && observed::proxy_observes(own, seen.identity, DIRECTION_INGRESS.into(), 0) != 0
        {
            seen.proxy_ifindex = device();
            frame.set_mark(proxy_mark(seen.identity) | PROXY_OBSERVED_MARK_BIT);
            return ADMITTED;
        }
        if place.is_first {
            // A proxy that has crashed may have left an entry with these ports, which would take the pod's replies.
            connection.forget_upstream();
        }
        return ADMITTED;
    }
    keys.policy.prefix_len_bits = POLICY_PORT_BITS;
    keys.policy.own = own;
    let flags = how & !HAS_PASSED;
    let what = u32::from(DIRECTION_INGRESS | DIRECTION_PROXIED)
        | (u32::from(PROTOCOL_TCP) << 8)
        | (u32::from(place.port) << 16);
    let is_denied = flags & POLICED_DENIES != 0
        && keys.name(
            packet,
            seen.identity,
            flags,
            what | u32::from(DIRECTION_DENIES),
        );
    if is_denied || !keys.name(packet, seen.identity, flags, what) {
        return DENIED;
    }
    match connection.admit(place) {
        Ok(()) => {}
        Err(DropReason::ConnectionsFull) => return FULL,
        Err(_) => return OVER_QUOTA,
    }
    // A connection from before the rule gets a reset from the proxy's kernel, which does not know it.
    let Some(known) = under_rules(connection, place) else {
        return DENIED;
    };
    connection.note_with(place, false, Standing::Request, known, CONNECTION_PROXIED);
    redirect(frame, seen)
}

/// Looks up a connection that HTTP rules select. `None` if it began as an observed one, whose requests the proxy does not check.
#[inline(always)]
fn under_rules(connection: &mut Connection, place: Place) -> Option<Known> {
    let mut known = connection.known(place.is_first);
    let was_observed = known.flags & CONNECTION_OBSERVED != 0;
    known.flags &= !CONNECTION_OBSERVED;
    (place.is_first || !was_observed).then_some(known)
}

#[inline(always)]
fn redirect(frame: Frame, seen: &mut Seen) -> u32 {
    seen.proxy_ifindex = device();
    if seen.proxy_ifindex == 0 {
        return NO_PROXY;
    }
    frame.set_mark(proxy_mark(seen.identity));
    ADMITTED
}

/// Redirects what a pod sends on a connection of the proxy. [`Action::PASS`] for all its other packets.
#[inline(always)]
pub fn reply(frame: Frame, flags: u32) -> Action {
    if flags & POLICED_PROXIED == 0 {
        return Action::PASS;
    }
    Action::of_stage(proxy_egress(frame.skb))
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn proxy_egress(skb: *mut __sk_buff) -> u32 {
    with_tcp(Action::PASS, |_, connection| {
        let frame = Frame { skb };
        let place = pod::find_tcp(frame, true)?;
        connection.set_upstream();
        let known = connection.known(true);
        if place.is_first || !known.is_there() || known.flags & CONNECTION_FROM_POD != 0 {
            return Ok(Action::PASS);
        }
        connection.note(place, true, Standing::Reply, known);
        match device() {
            0 => Err(DropReason::NoProxy),
            // Counters and flows have the client's connection already.
            ifindex => {
                to_proxy(frame, ifindex);
                Ok(Action::REDIRECTED)
            }
        }
    })
}

/// Handles a packet of the proxy that is none of mTLS. [`Action::PASS`]: it is a reply to a client, or a request for a pod. It leaves
/// as a packet of the pod with [`Seen::identity`]. [`Action::ARRIVED`]: it may enter the workload at its destination.
#[inline(always)]
pub fn from_proxy(frame: Frame, config: &NodeConfig, seen: &Seen) -> Action {
    let mut action = Action::of_stage(proxy_downstream(frame.skb));
    if action == Action::TO_STACK {
        action = Action::of_stage(outgoing::proxy_request(frame.skb));
    }
    if action == Action::PASS && config.flags & CONFIG_MTLS != 0 {
        return mtls::leave(frame, seen.identity, policed(config, seen.identity));
    }
    if action == Action::TO_STACK {
        action = Action::of_stage(proxy_to_pod(frame.skb));
    }
    action
}

/// [`Action::TO_STACK`] stands for a packet that is no reply to a redirected connection.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn proxy_downstream(skb: *mut __sk_buff) -> u32 {
    with_tcp(Action::IGNORE, |seen, connection| {
        let own = workload_at(&seen.packet.source);
        if own == 0 {
            return Ok(Action::TO_STACK);
        }
        seen.identity = own;
        let place = pod::find_tcp(Frame { skb }, true)?;
        let known = connection.known(true);
        if place.is_first || known.flags & SIDE != CONNECTION_PROXIED {
            return Ok(Action::TO_STACK);
        }
        connection.note_with(place, true, Standing::Reply, known, CONNECTION_PROXIED);
        Ok(Action::PASS)
    })
}

/// The proxy may connect to pods with HTTP rules, and answer their redirected connections.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn proxy_to_pod(skb: *mut __sk_buff) -> u32 {
    with_tcp(Action::IGNORE, |seen, connection| {
        let frame = Frame { skb };
        let own = workload_at(&seen.packet.destination);
        if own == 0 {
            return Ok(Action::IGNORE);
        }
        let place = pod::find_tcp(frame, false)?;
        let mut known = connection.known(true);
        let (mut standing, mut more) = (Standing::Reply, CONNECTION_PROXIED);
        if place.is_first || known.flags & SIDE != SIDE {
            connection.set_upstream();
            known = connection.known(true);
            let is_allowed = if place.is_first {
                policed(config()?, own) & POLICED_PROXIED != 0
            } else {
                known.is_there() && known.flags & CONNECTION_FROM_POD == 0
            };
            if !is_allowed {
                return Ok(Action::IGNORE);
            }
            (standing, more) = (Standing::Request, 0);
        }
        connection.note_with(place, false, standing, known, more);
        seen.endpoint.identity = own;
        Ok(Action::ARRIVED)
    })
}

/// Runs the body of a stage for a TCP packet with its header. Other packets get `otherwise`.
#[inline(always)]
fn with_tcp(
    otherwise: Action,
    body: impl FnOnce(&mut Seen, &mut Connection) -> Result<Action, DropReason>,
) -> u32 {
    let outcome = match Scratch::here() {
        None => Err(DropReason::NotConfigured),
        Some(Scratch { seen, .. })
            if seen.packet.protocol != PROTOCOL_TCP || seen.packet.later_fragment =>
        {
            Ok(otherwise)
        }
        Some(Scratch {
            seen, connection, ..
        }) => body(seen, connection),
    };
    Action::of(outcome).number()
}

//! Redirects a pod's connections to a VIP with routes.
//!
//! ```text
//! pod ─▶ proxy_route ─▶ proxy ─ socket in the pod's namespace ─▶ from_pod ─▶ backend
//! pod ◀─ proxy_to_pod ◀─ proxy
//! ```
//!
//! No policy is asked about the VIP. The proxy's connection to the backend is the pod's own, so the policies of both ends apply to that.
//! The SYN decides and the conntrack entry remembers it, so a route that comes or goes disturbs no open connection.

use aya_ebpf::bindings::__sk_buff;
use clustermesh_ebpf_abi::{
    CONFIG_ROUTES, CONNECTION_PROXIED, DropReason, NodeConfig, PROXY_ROUTED_MARK_BIT, ROUTED_ALL,
    routed_mark,
};

use super::outgoing::socket_mark;
use super::{SIDE, device, with_tcp};
use crate::conntrack::pod::{self, Standing};
use crate::forward::deliver::to_proxy;
use crate::lb::routed::Key;
use crate::packet::frame::Frame;
use crate::verdict::Action;

/// [`Action::PASS`] for all other packets of a pod. The source must have been checked.
#[inline(always)]
pub fn route(frame: Frame, config: &NodeConfig) -> Action {
    if config.flags & CONFIG_ROUTES == 0 {
        return Action::PASS;
    }
    Action::of_stage(proxy_route(frame.skb))
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn proxy_route(skb: *mut __sk_buff) -> u32 {
    with_tcp(Action::PASS, |seen, connection| {
        let (frame, packet) = (Frame { skb }, &seen.packet);
        let mut port = 0_u16;
        if frame.load(packet.transport_offset + 2, &mut port).is_err() {
            return Ok(Action::PASS);
        }
        let mut key = Key::new(packet.destination.0, port);
        let Some(pods) = key.find() else {
            return Ok(Action::PASS);
        };
        let place = pod::find_tcp(frame, true)?;
        let known = connection.known(true);
        let was_routed = known.flags & SIDE == SIDE;
        key.ifindex = frame.ifindex();
        let is_routed = if place.is_first {
            // The proxy itself connects to a VIP if only kube-proxy knows its backends.
            (pods == ROUTED_ALL || key.find().is_some())
                && socket_mark(skb) != PROXY_ROUTED_MARK_BIT
        } else {
            was_routed
        };
        if !is_routed {
            if was_routed {
                // An earlier connection had these ports.
                connection.note(place, true, Standing::Request, known);
            }
            return Ok(Action::PASS);
        }
        let ifindex = device();
        if ifindex == 0 {
            return Err(DropReason::NoProxy);
        }
        connection.admit(place)?;
        connection.note_with(place, true, Standing::Request, known, CONNECTION_PROXIED);
        frame.set_mark(routed_mark(key.ifindex));
        to_proxy(frame, ifindex);
        // Counters and flows get the proxy's connection.
        Ok(Action::REDIRECTED)
    })
}

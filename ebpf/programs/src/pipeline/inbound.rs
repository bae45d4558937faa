//! The stages of every packet for a pod or the host of this node, wherever it comes from.

use aya_ebpf::bindings::__sk_buff;
use clustermesh_ebpf_abi::{ENDPOINT_BALANCED, ENDPOINT_HOST, EndpointValue, TrafficPath};

use crate::egress;
use crate::forward::deliver::{redirect_to_host, to_endpoint, to_ingress, to_proxy};
use crate::lb::unanswered::follow_datagram;
use crate::lb::{moved, sidecar};
use crate::packet::frame::Frame;
use crate::packet::parse::Packet;
use crate::policy::{ingress, may_enter, may_enter_machine, policed};
use crate::scratch::{Seen, stage};
use crate::verdict::Action;

/// Bits of [`Seen::arrival`]. This node's own host has sent the packet.
pub const FROM_OWN_HOST: u32 = 1;
/// It is from outside the mesh, and has come by no egress gateway.
pub const EXTERNAL: u32 = 1 << 1;
/// The proxy has taken it out of a tunnel of mTLS.
pub const OUT_OF_MTLS: u32 = 1 << 2;
/// The proxy has sent it, and the policies have judged the connection for which it stands.
pub const JUDGED: u32 = 1 << 3;
/// Another CNI plugin has brought it to the egress of the pod's interface.
pub const AT_INTERFACE: u32 = 1 << 4;

/// Runs the stages if `found` is [`Action::ARRIVED`]. `unpack` removes the headers of a tunnel.
#[inline(always)]
pub fn run(frame: Frame, found: Action, unpack: impl FnOnce() -> Action) -> Action {
    if found != Action::ARRIVED {
        return found;
    }
    Action::of_stage(inbound_policy(frame.skb))
        .then(unpack)
        .then(|| Action::of_stage(inbound_deliver(frame.skb)))
}

/// Notes that the packet is for a pod.
#[inline(always)]
pub const fn at_pod(
    seen: &mut Seen,
    pod: &EndpointValue,
    path: TrafficPath,
    arrival: u32,
) -> Action {
    seen.endpoint = *pod;
    seen.arrival = arrival;
    seen.delivered = Action::forward(path);
    Action::ARRIVED
}

/// Notes that the packet is for the host, which may be a workload itself.
#[inline(always)]
pub const fn at_host(seen: &mut Seen, arrival: u32) -> Action {
    seen.endpoint.flags = ENDPOINT_HOST;
    seen.arrival = arrival;
    seen.delivered = Action::forward(TrafficPath::ToHost);
    Action::ARRIVED
}

/// Asks mTLS, the ingress rules and the L7 rules. They may choose the proxy in place of the receiver.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn inbound_policy(skb: *mut __sk_buff) -> u32 {
    stage(|config, seen| {
        let (frame, own) = (Frame { skb }, seen.endpoint.identity);
        if seen.arrival & JUDGED != 0 {
            return Ok(Action::PASS);
        }
        if seen.arrival & OUT_OF_MTLS != 0 {
            ingress(frame, seen, own, policed(config, own))?;
        } else if seen.endpoint.flags & ENDPOINT_HOST != 0 {
            may_enter_machine(frame, config, seen)?;
        } else {
            may_enter(
                frame,
                config,
                &seen.endpoint,
                seen,
                seen.arrival & FROM_OWN_HOST != 0,
            )?;
        }
        Ok(Action::PASS)
    })
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn inbound_deliver(skb: *mut __sk_buff) -> u32 {
    stage(|config, seen| {
        let (frame, packet, endpoint) = (Frame { skb }, &seen.packet, &seen.endpoint);
        if seen.arrival & EXTERNAL != 0 {
            egress::arrived(frame, config, packet, endpoint.identity);
        }
        follow_datagram(frame, config, packet, true);
        reverse_nat(
            frame,
            packet,
            endpoint.flags & ENDPOINT_BALANCED != 0 && seen.proxy_ifindex == 0,
        );
        if seen.arrival & AT_INTERFACE != 0 {
            if seen.proxy_ifindex == 0 {
                return Ok(seen.delivered.passed_on());
            }
            // Only an ingress hook can redirect into a namespace and keep the mark. `from_pod` does that there.
            to_ingress(seen.proxy_ifindex);
            return Ok(seen.delivered);
        }
        if endpoint.flags & ENDPOINT_HOST == 0 {
            to_endpoint(frame, endpoint, packet.family)?;
        } else {
            redirect_to_host(frame, config, packet.family)?;
        }
        if seen.proxy_ifindex != 0 {
            // The last redirect counts.
            to_proxy(frame, seen.proxy_ifindex);
        }
        Ok(seen.delivered)
    })
}

/// Undoes the balancing of [`super::outbound`] for a reply, and hides a refusal that another backend can make up for.
#[inline(always)]
pub fn reverse_nat(frame: Frame, packet: &Packet, has_sidecar: bool) {
    moved::refusal::answer(frame, packet);
    moved::reply(frame);
    sidecar::reply(frame, has_sidecar);
}

//! Hook: ingress of the host end of a pod's veth pair, that is, what the pod sends. The proxy's pair has it, too.

use aya_ebpf::bindings::__sk_buff;
use aya_ebpf::macros::classifier;
use aya_ebpf::programs::TcContext;
use clustermesh_ebpf_abi::{
    CONFIG_CHAINED, DropReason, ENDPOINT_HOST, HOOK_FROM_POD, HOOK_PROXY, NodeConfig, TrafficPath,
};

use crate::answer::{self, Why};
use crate::features;
use crate::forward::deliver::{back_to_pod, to_host, to_proxy};
use crate::forward::srv6;
use crate::lb;
use crate::lookup::{endpoint, is_node, mesh};
use crate::nat64::{self, Origin};
use crate::packet::frame::{ETHERNET_BYTES, Frame};
use crate::packet::own_device::{self, Inside};
use crate::packet::parse;
use crate::pipeline::route::{Next, forward};
use crate::pipeline::{chained, inbound, outbound};
use crate::policy::proxy::{self, mtls};
use crate::scratch::{Seen, Sender, stage};
use crate::verdict::{Action, conclude, config};

/// A result of [`pod_identify`] that no other [`Action`] has.
const OF_PROXY: Action = Action::of_stage(2 << 16);

/// Entry point.
#[classifier]
#[inline(always)]
pub fn from_pod(context: TcContext) -> i32 {
    let frame = Frame::of(&context);
    let identify = || match Action::of_stage(pod_identify(frame.skb)) {
        OF_PROXY => match Action::of_stage(pod_proxy(frame.skb)) {
            Action::ARRIVED => deliver(frame),
            action => action,
        },
        action => action,
    };
    let route = || Action::of_stage(pod_route(frame.skb));
    conclude(
        HOOK_FROM_POD,
        outbound::run(frame, Origin::Pod, identify, route),
    )
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn pod_identify(skb: *mut __sk_buff) -> u32 {
    Action::of(identify(Frame { skb })).number()
}

#[inline(always)]
fn identify(frame: Frame) -> Result<Action, DropReason> {
    let seen = Seen::begin()?;
    let config = config()?;
    if own_device::read(frame, &mut seen.packet)? == Inside::Arp {
        return Ok(outbound::NOT_OURS);
    }
    if parse::is_link_scoped(&seen.packet) && !nat64::is_for_alias(&seen.packet) {
        return Ok(Action::IGNORE);
    }
    nat64::source();
    seen.read_ports(config, frame);
    match outbound::interface(frame) {
        Some(interface) => outbound::identify_pod(interface, seen),
        None if proxy::is_sender(frame) => Ok(OF_PROXY),
        None => Err(DropReason::SourceNotOwn),
    }
}

/// Finds the workload for which the proxy sends, or to which it does.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn pod_proxy(skb: *mut __sk_buff) -> u32 {
    stage(|config, seen| {
        let frame = Frame { skb };
        let is_chained = config.flags & CONFIG_CHAINED != 0;
        // The proxy's own packets lose their marks on the veth pair. This one is from `to_chained`.
        if is_chained && frame.mark() != 0 {
            to_proxy(frame, frame.ifindex());
            return Ok(Action::REDIRECTED);
        }
        seen.sender = Sender::Proxy;
        let action = match mtls::from_proxy(frame, config) {
            Action::ARRIVED => return Ok(at_workload(seen, inbound::OUT_OF_MTLS)),
            Action::TO_STACK => proxy::from_proxy(frame, config, seen),
            action => action,
        };
        match action {
            Action::ARRIVED => Ok(at_workload(seen, inbound::JUDGED)),
            Action::PASS if is_chained => chained::send_as_pod(frame, &seen.packet),
            action => Ok(action),
        }
    })
}

#[inline(always)]
fn at_workload(seen: &mut Seen, arrival: u32) -> Action {
    match endpoint(&seen.packet.destination) {
        Some(pod) if pod.flags & ENDPOINT_HOST == 0 => {
            inbound::at_pod(seen, pod, TrafficPath::Local, arrival)
        }
        _ => inbound::at_host(seen, arrival),
    }
}

/// Delivers a packet of the proxy, which no pod of this node has sent.
#[inline(always)]
fn deliver(frame: Frame) -> Action {
    let action = inbound::run(frame, Action::ARRIVED, || Action::PASS);
    // Under L7 rules, counters and flows have the client's connection already.
    if Seen::here().is_ok_and(|seen| seen.arrival == inbound::OUT_OF_MTLS) {
        mtls::mtls_settle(frame.skb);
        conclude(HOOK_PROXY, action);
    }
    if action.is_sent() {
        Action::REDIRECTED
    } else {
        Action::IGNORE
    }
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn pod_route(skb: *mut __sk_buff) -> u32 {
    stage(|config, seen| route(Frame { skb }, config, seen))
}

#[inline(always)]
fn route(frame: Frame, config: &NodeConfig, seen: &mut Seen) -> Result<Action, DropReason> {
    let (why, reason) = match forward(frame, config, seen, Sender::Pod) {
        Next::Done => return Ok(seen.action),
        // The kernel routes to the world.
        Next::Elsewhere => {
            mesh::refuse_destination(config, &seen.packet.destination)?;
            // The reply to a client of a Service needs reverse NAT.
            if !features::srv6() || lb::is_reply_to_node(frame, config) {
                return to_host(frame, config, seen.packet.family);
            }
            match srv6::to_router(frame) {
                Action::PASS => return to_host(frame, config, seen.packet.family),
                action if action != Action::refuse(DropReason::TooBig) => return Ok(action),
                _ => (Why::too_big(seen.path_mtu_bytes), DropReason::TooBig),
            }
        }
        // The host would answer the pod, whose address the proxy uses.
        Next::TooBig if is_node(&seen.packet.destination) || seen.sender == Sender::Proxy => {
            (Why::too_big(seen.path_mtu_bytes), DropReason::TooBig)
        }
        // This node's host would send it out by itself, not through the gateway.
        Next::TooBigForGateway => (Why::too_big(seen.path_mtu_bytes), DropReason::TooBig),
        // The kernel tells the sender: its route for pods is as narrow as the path.
        Next::Host | Next::EgressSnat | Next::TooBig => {
            return to_host(frame, config, seen.packet.family);
        }
        Next::UnknownPod => (Why::UNKNOWN_POD, DropReason::UnknownPod),
    };
    if answer::make(frame, ETHERNET_BYTES, why) != Action::PASS {
        return Err(reason);
    }
    back_to_pod(frame, seen.packet.family)?;
    Ok(Action::answer(reason))
}

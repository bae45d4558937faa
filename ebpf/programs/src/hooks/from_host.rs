//! Hook: ingress of `cm_net`, that is, what the host routes into `cm_host` for pods.

use aya_ebpf::bindings::__sk_buff;
use aya_ebpf::macros::classifier;
use aya_ebpf::programs::TcContext;
use clustermesh_ebpf_abi::{
    DropReason, HOOK_FROM_HOST, HOOK_FROM_PROBE, IDENTITY_INGRESS, INGRESS_MARK, MARK_MASK,
    NodeConfig, PROBE_MARK, RESERVED_IDENTITY_MAX,
};

use crate::answer::{self, Why};
use crate::forward::deliver::{redirect_to_host, to_host};
use crate::forward::next_hop;
use crate::lb;
use crate::lb::host_snat::is_clients;
use crate::lookup::is_underlay;
use crate::nat64::{self, Origin};
use crate::packet::frame::{ETHERNET_BYTES, Frame};
use crate::packet::own_device::{self, Inside};
use crate::packet::parse;
use crate::pipeline::route::{Next, forward};
use crate::pipeline::{inbound, outbound};
use crate::policy::{dns, host};
use crate::scratch::{Seen, Sender, stage};
use crate::verdict::{Action, conclude, config};

/// Entry point.
#[classifier]
#[inline(always)]
pub fn from_host(context: TcContext) -> i32 {
    let frame = Frame::of(&context);
    let identify = || Action::of_stage(host_identify(frame.skb));
    let route = || Action::of_stage(host_route(frame.skb));
    let action = outbound::run(frame, Origin::Host, identify, route);
    let hook = if frame.mark() & MARK_MASK == PROBE_MARK {
        HOOK_FROM_PROBE
    } else {
        HOOK_FROM_HOST
    };
    conclude(hook, action)
}

/// Ends another program as this one would for a packet after [`lb::shortcut`], for which the other stages do nothing.
#[inline(always)]
pub(super) fn handed_on(frame: Frame) -> i32 {
    let found = Action::of_stage(host_identify(frame.skb))
        .then(|| Action::of_stage(host_route_handed_on(frame.skb)));
    next_hop::apply(frame, found);
    conclude(HOOK_FROM_HOST, inbound::run(frame, found, || Action::PASS))
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn host_identify(skb: *mut __sk_buff) -> u32 {
    Action::of(identify(Frame { skb })).number()
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn host_route(skb: *mut __sk_buff) -> u32 {
    stage(|config, seen| {
        let frame = Frame { skb };
        let sender = sender(frame, seen);
        route(frame, config, seen, sender)
    })
}

/// As [`host_route`], without the verifier steps of other senders.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn host_route_handed_on(skb: *mut __sk_buff) -> u32 {
    stage(|config, seen| route(Frame { skb }, config, seen, Sender::HandedOn))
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
    let is_hosts = host::identify_sender(frame);
    let asker = dns::take_asker(frame, config)?;
    seen.sender = if asker != 0 {
        seen.identity = asker;
        Sender::OtherIdentity
    } else if is_hosts {
        Sender::Host
    } else {
        Sender::HandedOn
    };
    Ok(Action::PASS)
}

#[inline(always)]
fn sender(frame: Frame, seen: &mut Seen) -> Sender {
    match seen.sender {
        Sender::Host
            if frame.mark() & MARK_MASK == INGRESS_MARK
                && seen.identity <= RESERVED_IDENTITY_MAX =>
        {
            seen.identity = IDENTITY_INGRESS;
            Sender::OtherIdentity
        }
        sender @ (Sender::Host | Sender::OtherIdentity) => sender,
        _ => Sender::HandedOn,
    }
}

#[inline(always)]
fn route(
    frame: Frame,
    config: &NodeConfig,
    seen: &mut Seen,
    sender: Sender,
) -> Result<Action, DropReason> {
    let (why, reason) = match forward(frame, config, seen, sender) {
        Next::Done => return Ok(seen.action),
        Next::Host | Next::EgressSnat => return to_host(frame, config, seen.packet.family),
        // For a service whose backend is this host or outside the mesh.
        Next::Elsewhere
            if lb::host_backend::is_marked(frame)
                || is_clients(config, &seen.packet)
                || (seen.translated != 0 && is_underlay(config, &seen.packet.destination)) =>
        {
            return to_host(frame, config, seen.packet.family);
        }
        // The host's stack would only send it here again.
        Next::Elsewhere => return Err(DropReason::NoRoute),
        Next::TooBig if sender == Sender::HandedOn && lb::has_snat(config, &seen.packet) => {
            if lb::may_fragment(frame, &seen.packet) {
                return to_host(frame, config, seen.packet.family);
            }
            // `from_pods` applies reverse NAT to the error.
            (Why::too_big(seen.path_mtu_bytes), DropReason::TooBig)
        }
        // With direct routing, the host's routes leave no room for the tunnel that carries this identity.
        Next::TooBig if seen.identity == IDENTITY_INGRESS => {
            (Why::too_big(seen.path_mtu_bytes), DropReason::TooBig)
        }
        // A VM's moved connection has the route of its first backend.
        Next::TooBig if sender == Sender::Host && seen.identity > RESERVED_IDENTITY_MAX => {
            (Why::too_big(seen.path_mtu_bytes), DropReason::TooBig)
        }
        Next::TooBig | Next::TooBigForGateway => return Err(DropReason::TooBig),
        Next::UnknownPod => (Why::UNKNOWN_POD, DropReason::UnknownPod),
    };
    if answer::make(frame, ETHERNET_BYTES, why) != Action::PASS {
        return Err(reason);
    }
    redirect_to_host(frame, config, seen.packet.family)?;
    Ok(Action::answer(reason))
}

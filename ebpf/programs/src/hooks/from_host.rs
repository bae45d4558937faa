//! Hook: ingress of `cm_net`, that is, what the host routes into `cm_host` for pods.

use aya_ebpf::macros::classifier;
use aya_ebpf::programs::TcContext;
use clustermesh_ebpf_abi::{
    DropReason, HOOK_FROM_HOST, HOOK_FROM_PROBE, IDENTITY_INGRESS, INGRESS_MARK, MARK_MASK,
    PROBE_MARK, RESERVED_IDENTITY_MAX,
};

use crate::forward::deliver::{redirect_to_host, to_host};
use crate::forward::route::{Next, Sender, forward};
use crate::lb;
use crate::lb::host_snat::is_clients;
use crate::lb::moved;
use crate::nat64::{self, Origin};
use crate::packet::answer::{self, Why};
use crate::packet::frame::{ETHERNET_BYTES, Frame};
use crate::packet::own_device::{self, Inside};
use crate::packet::parse;
use crate::policy::{dns, host, machine_may_send};
use crate::scratch::Seen;
use crate::verdict::{Action, conclude, config};

/// Entry point.
#[classifier]
pub fn from_host(context: TcContext) -> i32 {
    let frame = Frame::of(&context);
    let action = nat64::leave(frame, Origin::Host, Action::of(handle(frame)));
    let hook = if frame.mark() & MARK_MASK == PROBE_MARK {
        HOOK_FROM_PROBE
    } else {
        HOOK_FROM_HOST
    };
    conclude(hook, action)
}

#[inline(always)]
fn handle(frame: Frame) -> Result<Action, DropReason> {
    let seen = Seen::begin()?;
    let config = config()?;
    if own_device::read(frame, &mut seen.packet)? == Inside::Arp {
        return Ok(Action::PASS);
    }
    if parse::is_link_scoped(&seen.packet) {
        return Ok(Action::IGNORE);
    }
    let refused = nat64::enter(frame, Origin::Host);
    if refused != Action::PASS {
        return Ok(refused);
    }
    seen.read_ports(config, frame);
    let is_hosts = host::identify_sender(frame);
    let asker = dns::take_asker(frame, config)?;
    let sender = if asker != 0 {
        seen.identity = asker;
        Sender::OtherIdentity
    } else if is_hosts {
        // Not for a node: nftables has already evaluated its policies, for the first backend.
        if seen.identity > RESERVED_IDENTITY_MAX {
            moved::request(frame, seen);
        }
        let action = machine_may_send(frame, config, seen)?;
        if action != Action::PASS {
            return Ok(action);
        }
        if frame.mark() & MARK_MASK == INGRESS_MARK && seen.identity <= RESERVED_IDENTITY_MAX {
            seen.identity = IDENTITY_INGRESS;
            Sender::OtherIdentity
        } else {
            Sender::Host
        }
    } else {
        Sender::HandedOn
    };
    let (why, reason) = match forward(frame, config, seen, sender) {
        Next::Done => return Ok(seen.action),
        Next::Host | Next::EgressSnat => return to_host(frame, config, seen.packet.family),
        // For a service whose backend is this host or outside the mesh.
        Next::Elsewhere
            if lb::host_backend::is_marked(frame) || is_clients(config, &seen.packet) =>
        {
            return to_host(frame, config, seen.packet.family);
        }
        // The host's stack would only send it here again.
        Next::Elsewhere => return Err(DropReason::NoRoute),
        Next::TooBig if !is_hosts && lb::has_snat(config, &seen.packet) => {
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
    moved::reply(frame);
    redirect_to_host(frame, config, seen.packet.family)?;
    Ok(Action::answer(reason))
}

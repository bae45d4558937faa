//! The stages of every packet that a pod, the proxy or the host of this node sends.

use aya_ebpf::bindings::__sk_buff;
use clustermesh_ebpf_abi::{DropReason, InterfaceValue, RESERVED_IDENTITY_MAX};

use super::inbound;
use crate::forward::deliver::to_host;
use crate::lb::unanswered::follow_datagram;
use crate::lb::{moved, sidecar};
use crate::maps::INTERFACES;
use crate::nat64::{self, Origin};
use crate::packet::frame::Frame;
use crate::packet::parse::Words;
use crate::policy::proxy::{self, mtls};
use crate::policy::{machine_may_send, may_leave, policed};
use crate::scratch::{Seen, Sender, stage};
use crate::verdict::Action;

/// Ends a packet's way and leaves it to the kernel, for which [`Action::PASS`] cannot stand here.
pub const NOT_OURS: Action = Action::of_stage(1 << 16);

/// Runs the stages. `identify` parses the packet and sets [`Seen::sender`].
/// `route` finds the receiver, and encapsulates and encrypts for another node.
#[inline(always)]
pub fn run(
    frame: Frame,
    origin: Origin,
    identify: impl FnOnce() -> Action,
    route: impl FnOnce() -> Action,
) -> Action {
    let found = identify()
        .then(|| balance(frame, origin))
        .then(|| nat64::destination(frame, origin))
        .then(|| policy(frame, origin))
        .then(route);
    if found == NOT_OURS {
        return Action::PASS;
    }
    let action = nat64::leave(frame, origin, inbound::run(frame, found, || Action::PASS));
    if action.is_answer() {
        outbound_answer(frame.skb);
    }
    action
}

/// The pod behind the frame's interface.
#[inline(always)]
pub fn interface(frame: Frame) -> Option<&'static InterfaceValue> {
    // SAFETY: the entry may be replaced while it is read, which no packet can provoke.
    INTERFACES
        .get_ptr(frame.ifindex())
        .map(|value| unsafe { &*value })
}

/// Makes that pod the sender.
///
/// # Errors
/// `SourceNotOwn`.
#[inline(always)]
pub fn identify_pod(interface: &InterfaceValue, seen: &mut Seen) -> Result<Action, DropReason> {
    seen.sender = Sender::Pod;
    seen.identity = interface.identity;
    seen.interface_flags = interface.flags;
    // A translated IPv6 packet has an IPv4 source here.
    let own = if seen.packet.source.is_mapped() {
        &interface.address_v4
    } else {
        &interface.address_v6
    };
    if Words::from_value(own).equals(&seen.packet.source) {
        Ok(Action::PASS)
    } else {
        Err(DropReason::SourceNotOwn)
    }
}

/// Gives a workload's packet its backend, where `connect()` has not chosen the final one.
#[inline(always)]
fn balance(frame: Frame, origin: Origin) -> Action {
    Action::of_stage(stage(
        #[inline(always)]
        |config, seen| {
            let is_pod = origin == Origin::Pod;
            // Not for a node: nftables has already evaluated its policies, for the first backend.
            let is_workload = if is_pod {
                seen.sender == Sender::Pod
            } else {
                seen.sender == Sender::Host && seen.identity > RESERVED_IDENTITY_MAX
            };
            // A translated packet has been here in its own family.
            if !is_workload || seen.translated != 0 {
                return Ok(Action::PASS);
            }
            if is_pod {
                // Routes find no VIP in a packet that has its backend.
                let taken = sidecar::request(frame, seen.interface_flags)
                    .then(|| proxy::route(frame, config));
                if taken != Action::PASS {
                    return Ok(taken);
                }
            }
            moved::request(frame, seen, || proxy::proxy_owns_port(frame.skb));
            follow_datagram(frame, config, &seen.packet, false);
            Ok(Action::PASS)
        },
    ))
}

/// Asks the egress rules, the L7 rules and mTLS. They may send the packet to the proxy or the resolver.
#[inline(always)]
fn policy(frame: Frame, origin: Origin) -> Action {
    Action::of_stage(if origin == Origin::Pod {
        outbound_pod_policy(frame.skb)
    } else {
        outbound_host_policy(frame.skb)
    })
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn outbound_pod_policy(skb: *mut __sk_buff) -> u32 {
    stage(|config, seen| {
        let frame = Frame { skb };
        if seen.sender != Sender::Pod {
            return Ok(Action::PASS);
        }
        let action = sidecar::settle(frame, may_leave(frame, config, seen))?;
        if action == Action::PASS && frame.is_for_resolver() {
            return to_host(frame, config, seen.packet.family);
        }
        Ok(action)
    })
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn outbound_host_policy(skb: *mut __sk_buff) -> u32 {
    stage(|config, seen| {
        let (frame, own) = (Frame { skb }, seen.identity);
        match seen.sender {
            Sender::Host => machine_may_send(frame, config, seen),
            Sender::OtherIdentity => Ok(mtls::of_resolver(frame, own, policed(config, own))),
            _ => Ok(Action::PASS),
        }
    })
}

/// The node has turned the packet into a reset or an ICMP error for its sender.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn outbound_answer(skb: *mut __sk_buff) -> u32 {
    stage(|_, seen| {
        let frame = Frame { skb };
        inbound::reverse_nat(frame, &seen.reply, sidecar::is_balanced(frame));
        Ok(Action::PASS)
    })
}

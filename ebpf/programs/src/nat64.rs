//! NAT46 and NAT64: the ways to and from the translator, which is the program `to_nat64`.
//!
//! ```text
//! IPv6 pod ─▶ from_pod ─ tunnel ─▶ from_network ─▶ to_nat64 ─▶ IPv4 pod, host, or egress SNAT
//! IPv4 pod ─▶ from_pod ─▶ to_nat64 ─▶ from_pod again ─ tunnel ─▶ IPv6 pod
//! host, external client or egress reply ─▶ to_pods ─▶ to_nat64 ─▶ from_host ─ tunnel ─▶ IPv6 pod
//! ```
//!
//! The node of the IPv4 side translates. So between nodes a packet is always IPv6, with one address inside the prefix. The programs
//! evaluate only this form, and [`source`] and [`destination`] put the real IPv4 address into [`Seen::packet`] first. Source checks, policies, egress
//! gateways, encryption and flows then see both real addresses, and need no entries of their own. [`leave`] corrects the last step.
//!
//! No route leads to the translator. Only the functions here redirect to it, after their checks.

pub mod alias;
pub mod header;
pub mod icmp;
pub mod transport;

use aya_ebpf::bindings::__sk_buff;
use aya_ebpf::helpers::generated::bpf_redirect;
use clustermesh_ebpf_abi::{
    DropReason, EGRESS_ADDRESS_MASK, EGRESS_MARK_BIT, ENDPOINT_HOST, Nat64Config, NodeConfig,
    PROXY_MTLS_EGRESS_MARK, TrafficPath, is_alias,
};

use crate::answer::{self, Why};
use crate::features;
use crate::forward::deliver::{back_to_pod, redirect_to_host};
use crate::lookup::{endpoint, ipcache, is_own_host, mesh};
use crate::maps::{CONFIG, INTERFACES, NAT64};
use crate::packet::frame::{ETHERNET_BYTES, Frame};
use crate::packet::parse::{self, Family, PROTOCOL_ICMP, PROTOCOL_ICMPV6, Packet, Words};
use crate::scratch::{Scratch, Seen, Sender, stage};
use crate::verdict::Action;

/// Values of [`Seen::translated`]: the end of an IPv6 packet that stands for an IPv4 address.
const SOURCE: u32 = 1;
const DESTINATION: u32 = 2;

/// The place at which a packet has entered the programs.
#[derive(Clone, Copy, PartialEq, Eq)]
#[repr(u32)]
pub enum Origin {
    Pod,
    Host,
    Tunnel,
}

/// The translator's settings, if there is one.
#[inline(always)]
pub fn settings() -> Option<&'static Nat64Config> {
    // Before Linux 6.8 the verifier also walks stages that nothing calls.
    if !features::nat64() {
        return None;
    }
    NAT64.get(0).filter(|settings| settings.ifindex != 0)
}

/// Whether an IPv6 address stands for the IPv4 address in its last word.
#[inline(always)]
pub const fn has_prefix(settings: &Nat64Config, address: &Words) -> bool {
    let ([a, b, c], words) = (settings.prefix, &address.0);
    (words[0] ^ a) | (words[1] ^ b) | (words[2] ^ c) == 0
}

/// The IPv6 address that stands for an IPv4 address.
#[inline(always)]
pub const fn embedded(settings: &Nat64Config, address: u32) -> Words {
    let [a, b, c] = settings.prefix;
    Words([a, b, c, address])
}

/// Whether the packet is for an alias, which looks like a broadcast address.
#[inline(always)]
pub fn is_for_alias(packet: &Packet) -> bool {
    settings().is_some()
        && packet.family == Family::V4
        && is_alias(u32::from_be(packet.destination.0[3]))
}

/// Puts the real source into a parsed packet.
#[inline(always)]
pub fn source() {
    if features::nat64() {
        nat64_source();
    }
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn nat64_source() -> u32 {
    if let (Some(settings), Ok(seen)) = (settings(), Seen::here()) {
        if has_prefix(settings, &seen.packet.source) {
            seen.packet.source = Words::mapped(seen.packet.source.0[3]);
            seen.translated = SOURCE;
        }
        // `leave` reads it.
        seen.action = Action::PASS;
    }
    0
}

/// Puts the real destination into a packet that has its backend. A packet of this node for an alias goes to the translator instead,
/// so its source must have been checked. Anything but [`Action::PASS`] has been the end of the packet's way.
#[inline(always)]
pub fn destination(frame: Frame, origin: Origin) -> Action {
    if !features::nat64() {
        return Action::PASS;
    }
    Action::of_stage(nat64_destination(frame.skb, origin as u32))
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn nat64_destination(skb: *mut __sk_buff, origin: u32) -> u32 {
    stage(|config, seen| {
        let (frame, packet) = (Frame { skb }, &mut seen.packet);
        let Some(settings) = settings() else {
            return Ok(Action::PASS);
        };
        if origin != Origin::Tunnel as u32 && is_for_alias(packet) {
            if seen.sender == Sender::Pod && packet.datagram != 0 {
                // The host's route cuts the large fragments again. The last one must not overtake them.
                redirect_to_host(frame, config, Family::V4)?;
            } else if matches!(seen.sender, Sender::Pod | Sender::Host) {
                to_translator(settings);
            } else {
                return Err(DropReason::Nat64Refused);
            }
            return Ok(Action::REDIRECTED);
        }
        if has_prefix(settings, &packet.destination) {
            if seen.translated == SOURCE {
                return Err(DropReason::Nat64Refused);
            }
            packet.destination = Words::mapped(packet.destination.0[3]);
            seen.translated = DESTINATION;
        }
        Ok(Action::PASS)
    })
}

/// The backend for which an address in a list stands.
#[inline(always)]
pub fn real(mut listed: Words) -> Words {
    if let Some(settings) = settings() {
        let last = listed.0[3];
        if has_prefix(settings, &listed) {
            return Words::mapped(last);
        }
        if listed.is_mapped() {
            alias::resolve(last, &mut listed);
        }
    }
    listed
}

/// Undoes [`source`] and [`destination`], for a stage that writes the packet's addresses into an answer.
#[inline(always)]
pub fn restore(seen: &mut Seen) {
    if features::nat64()
        && seen.translated != 0
        && let Some(settings) = NAT64.get(0)
    {
        let end = translated_end(seen);
        *end = embedded(settings, end.0[3]);
    }
}

#[inline(always)]
const fn translated_end(seen: &mut Seen) -> &mut Words {
    if seen.translated == SOURCE {
        &mut seen.packet.source
    } else {
        &mut seen.packet.destination
    }
}

/// The protocol and port for the policies of the pod that sends (`is_egress`) or gets the packet. The IPv4 side of a translated echo
/// has ICMP of its own family.
#[inline(always)]
pub fn as_seen_by_pod(seen: &Seen, is_egress: bool, port_be: u16) -> (u8, u16) {
    let protocol = seen.packet.protocol;
    let own_end = if is_egress { SOURCE } else { DESTINATION };
    if !features::nat64() || seen.translated != own_end || protocol != PROTOCOL_ICMPV6 {
        return (protocol, port_be);
    }
    match u16::from_be(port_be) {
        128 => (PROTOCOL_ICMP, 8_u16.to_be()),
        129 => (PROTOCOL_ICMP, 0),
        _ => (protocol, port_be),
    }
}

/// Ends the way of a packet that has got `action`.
#[inline(always)]
pub fn leave(frame: Frame, origin: Origin, action: Action) -> Action {
    if !features::nat64() {
        return action;
    }
    Action::of_stage(nat64_leave(frame.skb, origin as u32, action.number()))
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn nat64_leave(skb: *mut __sk_buff, origin: u32, action: u32) -> u32 {
    let Some(settings) = settings() else {
        return action;
    };
    let (Some(Scratch { seen, .. }), Some(config)) = (Scratch::here(), CONFIG.get(0)) else {
        return action;
    };
    if seen.translated == 0 {
        return action;
    }
    let (frame, mut action) = (Frame { skb }, Action::of_stage(action));
    if !action.is_answer() {
        action = Action::of(correct(frame, config, settings, seen, action));
    }
    if action.is_answer() {
        // The flow record has the real address.
        let end = translated_end(seen);
        *end = Words::mapped(end.0[3]);
        if origin != Origin::Tunnel as u32 {
            action =
                Action::of(send_answer(frame, config, settings, seen, origin).map(|()| action));
        }
    }
    action.number()
}

/// Redirects a packet that has arrived on the node of its IPv4 address to the translator. The proxy, the resolver and the host's routes
/// know no such address, so they get none of these packets.
#[inline(always)]
fn correct(
    frame: Frame,
    config: &NodeConfig,
    settings: &Nat64Config,
    seen: &Seen,
    action: Action,
) -> Result<Action, DropReason> {
    if seen.action == Action::refuse(DropReason::TooBig) {
        return answered(frame, Why::too_big(seen.path_mtu_bytes), DropReason::TooBig);
    }
    if action == Action::REDIRECTED || (action.is_sent() && seen.proxy_ifindex != 0) {
        return Err(DropReason::Nat64Refused);
    }
    let (mark, mut kept_mark) = (frame.mark(), 0);
    if action == Action::forward(TrafficPath::ToHost) {
        if frame.is_for_resolver() || mark & PROXY_MTLS_EGRESS_MARK == PROXY_MTLS_EGRESS_MARK {
            return Err(DropReason::Nat64Refused);
        }
        if !is_own_host(config, &seen.packet.destination) {
            if seen.translated == SOURCE {
                return Err(DropReason::Nat64Refused);
            }
            if mark & EGRESS_MARK_BIT == 0 {
                return answered(frame, Why::UNKNOWN_POD, DropReason::NoEgressGateway);
            }
            // The translator sets the bit again. Until then, egress SNAT must not take the packet.
            kept_mark = mark & EGRESS_ADDRESS_MASK;
        }
    } else if action != Action::forward(TrafficPath::Local)
        && action != Action::forward(TrafficPath::TunnelIn)
    {
        return Ok(action);
    }
    if seen.translated == DESTINATION {
        frame.set_mark(kept_mark);
        to_translator(settings);
    }
    Ok(action)
}

#[inline(always)]
fn answered(frame: Frame, why: Why, reason: DropReason) -> Result<Action, DropReason> {
    match answer::make(frame, ETHERNET_BYTES, why) {
        Action::PASS => Ok(Action::answer(reason)),
        _ => Err(reason),
    }
}

#[inline(always)]
fn send_answer(
    frame: Frame,
    config: &NodeConfig,
    settings: &Nat64Config,
    seen: &Seen,
    origin: u32,
) -> Result<(), DropReason> {
    if seen.translated == DESTINATION && origin == Origin::Host as u32 {
        return redirect_to_host(frame, config, Family::V6);
    }
    back_to_pod(frame, Family::V6)?;
    if seen.translated == SOURCE {
        frame.set_mark(0);
        to_translator(settings);
    } else if let Some(pod) = endpoint(&seen.packet.source) {
        // An earlier step may have addressed the frame to the host.
        frame.store(0, &pod.pod_mac)?;
    }
    Ok(())
}

/// The last redirect counts.
#[inline(always)]
fn to_translator(settings: &Nat64Config) {
    // SAFETY: takes two numbers.
    unsafe { bpf_redirect(settings.ifindex, 0) };
}

/// Takes a packet that leaves `cm_host`, if it is for an alias. It refuses forwarded packets that would pass for translated ones.
#[inline(always)]
pub fn from_stack(frame: Frame) -> Action {
    if !features::nat64() {
        return Action::PASS;
    }
    Action::of_stage(nat64_from_stack(frame.skb))
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn nat64_from_stack(skb: *mut __sk_buff) -> u32 {
    stage(|config, _| {
        let (frame, packet) = (Frame { skb }, &mut Seen::begin()?.packet);
        let Some(settings) = settings().filter(|_| parse::addresses(frame, packet)) else {
            return Ok(Action::PASS);
        };
        let (source, device) = (&packet.source, frame.came_in_on());
        // The host's addresses are also the SNAT addresses of external clients.
        let is_hosts =
            || device == 0 || endpoint(source).is_some_and(|of| of.flags & ENDPOINT_HOST != 0);
        if packet.family == Family::V6 {
            let is_translated =
                has_prefix(settings, source) || has_prefix(settings, &packet.destination);
            return if is_translated && !is_hosts() {
                Err(DropReason::Nat64Refused)
            } else {
                Ok(Action::PASS)
            };
        }
        // A VM's own SYN may move, so it gets to the translator by `from_host`.
        if !is_alias(u32::from_be(packet.destination.0[3]))
            || (device == 0 && INTERFACES.get_ptr(config.host_ifindex).is_some())
        {
            return Ok(Action::PASS);
        }
        // The translated packet gets the identity of its source. `from_pod` has checked those that come by `cm_host`.
        if device != config.host_ifindex
            && !is_hosts()
            && (endpoint(source).is_some()
                || ipcache(source).is_some()
                || mesh::unknown(config, source) != 0)
        {
            return Err(DropReason::Nat64Refused);
        }
        to_translator(settings);
        Ok(Action::REDIRECTED)
    })
}

/// Whether a backend's address stands for one of the other family.
#[inline(always)]
pub fn is_translated(address: &Words) -> bool {
    let [a, b, c, d] = address.0;
    features::nat64() && nat64_is_translated(a, b, c, d) != 0
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn nat64_is_translated(a: u32, b: u32, c: u32, d: u32) -> u32 {
    let address = Words([a, b, c, d]);
    let is_translated = |settings| {
        has_prefix(settings, &address) || (address.is_mapped() && is_alias(u32::from_be(d)))
    };
    settings().is_some_and(is_translated).into()
}

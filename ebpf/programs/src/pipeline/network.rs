//! Packets from other machines, in clear or out of WireGuard: checked before anything in them is believed.

mod srv6;
mod tunnel;

use aya_ebpf::bindings::__sk_buff;
use clustermesh_ebpf_abi::{
    CONFIG_BALANCE, CONFIG_CHAINED, CONFIG_DIRECT, CONFIG_POLICY, CONFIG_WORLD, DropReason,
    ENDPOINT_HOST, IDENTITY_HEALTH, IDENTITY_REMOTE_NODE, IDENTITY_WORLD, NODE_CLEAR_REFUSED,
    NODE_DIRECT, NODE_DIRECT_ACCEPTED, NODE_INDEX_LOCAL, NODE_MACHINE, NodeConfig, NodeValue,
    TRANSLATED_MARK_BIT, TrafficPath, WireTraffic,
};

use self::tunnel::{ingress_tunnel, ingress_unpack};
use super::inbound;
use crate::answer::{self, Why};
use crate::features;
use crate::forward::classify::{Kind, is_translated};
use crate::forward::deliver::{send, to_host};
use crate::forward::fib;
use crate::lookup::{endpoint, in_pod_cidr, ipcache, is_node, mesh};
use crate::maps::{INTERFACES, NODES};
use crate::nat64::{self, Origin};
use crate::packet::frame::{ETHERNET_BYTES, ETHERTYPE_IPV4, Frame};
use crate::packet::ip::{IP_OFFSET, V4_SOURCE, V6_SOURCE};
use crate::packet::parse::{self, Family, Words};
use crate::policy::{cleartext, identity};
use crate::scratch::{Seen, stage};
use crate::verdict::{Action, count_wire, is_guarded};

/// Offset of the type in an Ethernet header.
const ETHERTYPE_OFFSET: u32 = 12;

/// How packets came to this machine.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Wire {
    /// As anybody on the way could read and write them.
    Clear,
    /// Out of WireGuard, which has checked that the peer may use the (outer) source.
    Encrypted,
}

impl Wire {
    /// From the argument of a stage.
    #[inline(always)]
    const fn of(number: u32) -> Self {
        if number == Self::Clear as u32 {
            Self::Clear
        } else {
            Self::Encrypted
        }
    }

    /// Counts a packet from another node that was taken.
    #[inline(always)]
    fn count(self, bytes: u32) {
        match self {
            Self::Clear => count_wire(WireTraffic::ClearIn, bytes),
            Self::Encrypted => count_wire(WireTraffic::EncryptedIn, bytes),
        }
    }

    /// Refuses what came in clear from a node that is to encrypt.
    ///
    /// # Errors
    /// `ClearReceived`.
    #[inline(always)]
    fn check(self, node: &NodeValue) -> Result<(), DropReason> {
        if self == Self::Clear && node.flags & NODE_CLEAR_REFUSED != 0 {
            return Err(DropReason::ClearReceived);
        }
        Ok(())
    }
}

/// Enters the stage for a frame of that [class](crate::forward::classify::class). Entry points do nothing but call stages, so
/// that each stage has nearly the whole stack.
#[inline(always)]
pub fn dispatch(frame: Frame, wire: Wire, class: u32) -> Action {
    const TUNNEL: u32 = Kind::Tunnel as u32;
    const DIRECT: u32 = Kind::Direct as u32;
    const HOST: u32 = Kind::Host as u32;
    const OTHER: u32 = Kind::Other as u32;
    const SKIPPED: u32 = Kind::Skipped as u32;
    let skb = frame.skb;
    match class {
        TUNNEL => match Action::of_stage(ingress_tunnel(skb, wire as u32)) {
            Action::PASS => to_stack(frame, wire),
            found => {
                let action = inbound::run(frame, found, || Action::of_stage(ingress_unpack(skb)));
                nat64::leave(frame, Origin::Tunnel, identity::confirm(frame, action))
            }
        },
        DIRECT => inbound::run(
            frame,
            Action::of_stage(ingress_direct(skb, wire as u32)),
            || Action::PASS,
        ),
        HOST => to_stack(frame, wire),
        OTHER if wire == Wire::Encrypted => Action::of_stage(ingress_other(skb)),
        OTHER if features::srv6() => inbound::run(frame, srv6::receive(frame), || Action::PASS),
        OTHER | SKIPPED => Action::PASS,
        refusal => Action::of_stage(refusal),
    }
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn ingress_direct(skb: *mut __sk_buff, wire: u32) -> u32 {
    stage(|config, seen| direct(Frame { skb }, config, Wire::of(wire), seen))
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn ingress_host(skb: *mut __sk_buff) -> u32 {
    stage(|config, seen| to_stack_in_clear(Frame { skb }, config, seen))
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn ingress_other(skb: *mut __sk_buff) -> u32 {
    stage(|_, seen| to_other_address(Frame { skb }, seen))
}

/// Handles a packet out of WireGuard for an address that is neither a pod's nor the tunnel's end. The host's routes
/// tell whether it is another address of the host. Packets that the host would hand on are refused, or a peer could use
/// it as a router.
#[inline(always)]
fn to_other_address(frame: Frame, seen: &mut Seen) -> Result<Action, DropReason> {
    let mut ethertype = 0_u16;
    frame.load(ETHERTYPE_OFFSET, &mut ethertype)?;
    let packet = &mut seen.packet;
    if ethertype == ETHERTYPE_IPV4 {
        let mut ends = [0_u32; 2];
        frame.load(IP_OFFSET + V4_SOURCE, &mut ends)?;
        packet.source = Words::mapped(ends[0]);
        packet.destination = Words::mapped(ends[1]);
    } else {
        let mut ends = [0_u32; 8];
        frame.load(IP_OFFSET + V6_SOURCE, &mut ends)?;
        packet.family = Family::V6;
        packet.source = Words([ends[0], ends[1], ends[2], ends[3]]);
        packet.destination = Words([ends[4], ends[5], ends[6], ends[7]]);
    }
    if fib::would_forward(frame, &seen.packet) {
        return Err(DropReason::NotForHere);
    }
    cleartext::count_opened(frame);
    Ok(Action::PASS)
}

/// A packet for the host itself.
#[inline(always)]
fn to_stack(frame: Frame, wire: Wire) -> Action {
    let found = Action::of_stage(ingress_machine(frame.skb));
    let check = || {
        Action::of_stage(if wire == Wire::Clear {
            ingress_host(frame.skb)
        } else {
            cleartext::count_opened(frame);
            ingress_opened(frame.skb)
        })
    };
    if found != Action::ARRIVED {
        return found.then(check);
    }
    let mut checked = Action::PASS;
    // The packet keeps the device that `check` has given it, unless the proxy takes it.
    let action = inbound::run(frame, found, || {
        checked = check();
        let is_proxied = Seen::here().is_ok_and(|seen| seen.proxy_ifindex != 0);
        if is_proxied && (checked == Action::PASS || checked.is_sent()) {
            Action::PASS
        } else {
            Action::TO_STACK
        }
    });
    if action == Action::TO_STACK {
        checked
    } else {
        action
    }
}

/// NodePorts get the packets of pods at `cm_host`, however those have come.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn ingress_opened(skb: *mut __sk_buff) -> u32 {
    stage(|config, seen| match config.flags & CONFIG_BALANCE {
        0 => Ok(Action::PASS),
        _ => from_routed_pod(Frame { skb }, config, seen),
    })
}

/// Pods of a node with direct routing reach a machine's underlay address outside the tunnel. Its policies apply there, too.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn ingress_machine(skb: *mut __sk_buff) -> u32 {
    stage(|config, seen| {
        let frame = Frame { skb };
        if !is_policed_machine(config) {
            return Ok(Action::PASS);
        }
        // The machine's nftables table evaluates what other hosts send from their own addresses.
        let source = ipcache(&seen.outer.source);
        let Some(source) = source.filter(|_| !is_node(&seen.outer.source)) else {
            return Ok(Action::PASS);
        };
        seen.identity = routed_identity(source.identity);
        match seen.outer.family {
            Family::V4 => parse::ipv4(frame, ETHERNET_BYTES, &mut seen.packet)?,
            Family::V6 => parse::ipv6(frame, ETHERNET_BYTES, &mut seen.packet)?,
        }
        seen.read_ports(config, frame);
        Ok(inbound::at_host(seen, 0))
    })
}

/// A node's health address is also the SNAT address of its node ports' clients. Through the tunnel they come as a node, too.
#[inline(always)]
const fn routed_identity(of_source: u32) -> u32 {
    if of_source == IDENTITY_HEALTH {
        IDENTITY_REMOTE_NODE
    } else {
        of_source
    }
}

/// Whether [`to_stack`] has anything to do. The sender matters only where something is encrypted, routed or policed.
#[inline(always)]
pub fn examines_host_traffic(frame: Frame, config: &NodeConfig) -> bool {
    is_guarded(config)
        || is_translated(frame)
        || config.flags & CONFIG_DIRECT != 0
        || is_policed_machine(config)
}

/// Whether the host is itself a workload, and policies select it.
#[inline(always)]
fn is_policed_machine(config: &NodeConfig) -> bool {
    config.flags & CONFIG_POLICY != 0 && INTERFACES.get_ptr(config.host_ifindex).is_some()
}

#[inline(always)]
fn to_stack_in_clear(
    frame: Frame,
    config: &NodeConfig,
    seen: &mut Seen,
) -> Result<Action, DropReason> {
    let outer = &seen.outer;
    // With direct routing, the pods of a node that must encrypt reach the host outside the tunnel.
    if is_guarded(config) || config.flags & CONFIG_DIRECT != 0 {
        seen.packet.family = outer.family;
        seen.packet.source = outer.source;
        cleartext::received(frame, config, outer.family, seen)?;
    }
    // In the mark of a packet for the proxy, that bit is part of the sender's identity.
    if seen.proxy_ifindex == 0 && is_translated(frame) {
        // A redirect would separate the packet from its conntrack entry, and netfilter would take it for a new one.
        frame.set_mark(frame.mark() & !TRANSLATED_MARK_BIT);
        return Ok(Action::PASS);
    }
    from_routed_pod(frame, config, seen)
}

/// Gives the host a directly routed packet of a pod by the device that its routes to pods have.
#[inline(always)]
fn from_routed_pod(frame: Frame, config: &NodeConfig, seen: &Seen) -> Result<Action, DropReason> {
    let outer = &seen.outer;
    let is_routed = config.flags & CONFIG_DIRECT != 0;
    if is_routed
        && let Some(source) = ipcache(&outer.source)
        // Our own addresses do not come from the network. The stack evaluates packets that claim them.
        && source.node_index != NODE_INDEX_LOCAL
        && !is_node(&outer.source)
    {
        return to_host(frame, config, outer.family);
    }
    Ok(Action::PASS)
}

/// Handles a packet for a pod of ours that came outside the tunnel. It must be from a node with which direct routing is
/// agreed. If external networks have routes to pods, it may also be from an address that is nobody's in the mesh.
#[inline(always)]
fn direct(
    frame: Frame,
    config: &NodeConfig,
    wire: Wire,
    seen: &mut Seen,
) -> Result<Action, DropReason> {
    seen.read_ports(config, frame);
    if config.flags & CONFIG_CHAINED != 0 && wire == Wire::Clear {
        // The first plugin's routes deliver it, and `to_chained` checks all sources but this node's own.
        if in_pod_cidr(config, seen.packet.family, &seen.packet.source) {
            return Err(DropReason::DirectForgedSource);
        }
        return Ok(Action::PASS);
    }
    let Some(source) = ipcache(&seen.packet.source) else {
        return match wire {
            Wire::Clear => from_world(config, seen),
            // Peers send for the mesh only.
            Wire::Encrypted => Err(DropReason::DirectForgedSource),
        };
    };
    seen.identity = routed_identity(source.identity);
    let packet = &seen.packet;
    if source.node_index == NODE_INDEX_LOCAL {
        return Err(DropReason::DirectForgedSource);
    }
    let node = NODES
        .get(source.node_index)
        .ok_or(DropReason::DirectForgedSource)?;
    wire.check(node)?;
    if features::srv6() || node.flags & (NODE_DIRECT | NODE_DIRECT_ACCEPTED) == 0 {
        return Err(DropReason::DirectForgedSource);
    }
    if node.flags & NODE_MACHINE != 0 {
        identity::check(seen, source)?;
    }
    wire.count(packet.length_bytes);
    match endpoint(&packet.destination) {
        Some(host) if host.flags & ENDPOINT_HOST != 0 => Ok(inbound::at_host(seen, 0)),
        Some(pod) => Ok(inbound::at_pod(seen, pod, TrafficPath::DirectIn, 0)),
        None => Ok(answer_directly(frame, source.node_index)),
    }
}

/// Packets from outside the mesh always have the identity of the world. The host's stack hands them on to the pod, as
/// it does with the pod's packets to external networks. So its firewall evaluates them, and connection tracking sees both
/// directions.
#[inline(always)]
fn from_world(config: &NodeConfig, seen: &mut Seen) -> Result<Action, DropReason> {
    let packet = &seen.packet;
    if config.flags & CONFIG_WORLD == 0 || !parse::is_global(packet.family, &packet.source) {
        return Err(DropReason::DirectForgedSource);
    }
    let own = match packet.family {
        Family::V4 => Words::from_value(&config.underlay_v4),
        Family::V6 => Words::from_value(&config.underlay_v6),
    };
    // Ours come from here, not from the network.
    if packet.source.equals(&own) || in_pod_cidr(config, packet.family, &packet.source) {
        return Err(DropReason::DirectForgedSource);
    }
    mesh::refuse_source(config, &packet.source)?;
    seen.identity = IDENTITY_WORLD;
    match endpoint(&packet.destination) {
        Some(_) => Ok(Action::PASS),
        None => Err(DropReason::UnknownPod),
    }
}

/// Refuses a packet for a pod that is gone; the answer goes back as it came.
#[inline(always)]
fn answer_directly(frame: Frame, node_index: u32) -> Action {
    match answer::make(frame, ETHERNET_BYTES, Why::UNKNOWN_POD) {
        Action::PASS => Action::of_stage(send_answer(frame.skb, node_index)),
        refused => refused,
    }
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn send_answer(skb: *mut __sk_buff, node_index: u32) -> u32 {
    stage(|config, seen| {
        let node = NODES.get(node_index).ok_or(DropReason::NodeWithdrawn)?;
        send(
            Frame { skb },
            config,
            &seen.reply,
            node,
            IDENTITY_REMOTE_NODE,
            false,
        )?;
        Ok(Action::answer(DropReason::UnknownPod))
    })
}

//! Packets from other machines, in clear or out of WireGuard: checked before anything in them is believed.

use aya_ebpf::bindings::__sk_buff;
use clustermesh_ebpf_abi::{
    CONFIG_BALANCE, CONFIG_CHAINED, CONFIG_DIRECT, CONFIG_POLICY, CONFIG_WORLD, DropReason,
    ENDPOINT_HOST, IDENTITY_HEALTH, IDENTITY_HOST, IDENTITY_REMOTE_NODE, IDENTITY_WORLD,
    IdentitySplit, NODE_CLEAR_REFUSED, NODE_DIRECT, NODE_INDEX_LOCAL, NodeConfig, NodeValue,
    RESERVED_IDENTITY_MAX, TRANSLATED_MARK_BIT, TrafficPath, WireTraffic,
};

use crate::egress;
use crate::features;
use crate::forward::classify::{Kind, is_translated};
use crate::forward::deliver::{check_key, route_outer, send, to_endpoint, to_host, to_machine};
use crate::forward::fib;
use crate::forward::route::{endpoint, in_pod_cidr, ipcache};
use crate::forward::srv6;
use crate::lb::dsr;
use crate::maps::{INTERFACES, NODE_ADDRESSES, NODES};
use crate::nat::mapped;
use crate::nat64::{self, Origin};
use crate::packet::answer::{self, Why};
use crate::packet::encap::{
    ECN_MASK, TUNNEL_BYTES, VXLAN_FLAGS, decapsulate, source_port, write_outer,
};
use crate::packet::frame::{
    ETHERNET_BYTES, ETHERTYPE_ARP, ETHERTYPE_IPV4, ETHERTYPE_IPV6, Frame, IPV4_BYTES, IPV6_BYTES,
};
use crate::packet::ip::{IP_OFFSET, V4_SOURCE, V6_SOURCE};
use crate::packet::parse::{self, Family, Packet, Words};
use crate::policy::cleartext;
use crate::policy::identity;
use crate::policy::mesh;
use crate::policy::{may_enter, may_enter_machine};
use crate::scratch::{Seen, stage};
use crate::verdict::{Action, count_wire, is_guarded};

/// Longest IP header of the outside without options, UDP and all inside up to the inner IP header.
const TUNNEL_FRAME_BYTES: usize = ETHERNET_BYTES + IPV6_BYTES + TUNNEL_BYTES + IPV6_BYTES;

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

/// Enters the stage for a frame of that [class](super::classify::class). Entry points do nothing but call stages, so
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
            action => nat64::leave(frame, Origin::Tunnel, identity::confirm(frame, action)),
        },
        DIRECT => Action::of_stage(ingress_direct(skb, wire as u32)),
        HOST => to_stack(frame, wire),
        OTHER if wire == Wire::Encrypted => Action::of_stage(ingress_other(skb)),
        OTHER if features::srv6() => srv6::receive(frame),
        OTHER | SKIPPED => Action::PASS,
        refusal => Action::of_stage(refusal),
    }
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn ingress_tunnel(skb: *mut __sk_buff, wire: u32) -> u32 {
    stage(|config, seen| tunnel(Frame { skb }, config, Wire::of(wire), seen))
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
    let evaluated = Action::of_stage(ingress_machine(frame.skb));
    if evaluated != Action::PASS && evaluated != Action::REDIRECTED {
        return evaluated;
    }
    let action = if wire == Wire::Clear {
        Action::of_stage(ingress_host(frame.skb))
    } else {
        cleartext::count_opened(frame);
        Action::of_stage(ingress_opened(frame.skb))
    };
    if evaluated == Action::REDIRECTED && (action == Action::PASS || action.is_sent()) {
        return Action::of_stage(ingress_proxied(frame.skb));
    }
    action
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn ingress_proxied(skb: *mut __sk_buff) -> u32 {
    stage(|config, seen| to_machine(Frame { skb }, config, seen))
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

/// With direct routing, pods reach a machine's underlay address outside the tunnel. Its policies apply there, too.
/// [`Action::REDIRECTED`] stands for a packet that must go to the proxy, once encryption has accepted it.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn ingress_machine(skb: *mut __sk_buff) -> u32 {
    const BOTH: u32 = CONFIG_DIRECT | CONFIG_POLICY;
    stage(|config, seen| {
        let frame = Frame { skb };
        if config.flags & BOTH != BOTH || INTERFACES.get_ptr(config.host_ifindex).is_none() {
            return Ok(Action::PASS);
        }
        // The machine's nftables table evaluates what other hosts send from their own addresses.
        let source = ipcache(&seen.outer.source);
        let Some(source) = source.filter(|_| !cleartext::is_node(&seen.outer.source)) else {
            return Ok(Action::PASS);
        };
        seen.identity = routed_identity(source.identity);
        match seen.outer.family {
            Family::V4 => parse::ipv4(frame, ETHERNET_BYTES, &mut seen.packet)?,
            Family::V6 => parse::ipv6(frame, ETHERNET_BYTES, &mut seen.packet)?,
        }
        seen.read_ports(config, frame);
        may_enter_machine(frame, config, seen)?;
        Ok(if seen.proxy_ifindex == 0 {
            Action::PASS
        } else {
            Action::REDIRECTED
        })
    })
}

/// A node's health address is also the SNAT address of its node ports' clients. Through the tunnel they come as a node, too.
#[inline(always)]
pub(super) const fn routed_identity(of_source: u32) -> u32 {
    if of_source == IDENTITY_HEALTH {
        IDENTITY_REMOTE_NODE
    } else {
        of_source
    }
}

/// Whether [`to_stack_in_clear`] has anything to do. The sender matters only where something is encrypted, or pods are routed.
#[inline(always)]
pub fn examines_host_traffic(frame: Frame, config: &NodeConfig) -> bool {
    is_guarded(config) || is_translated(frame) || config.flags & CONFIG_DIRECT != 0
}

#[inline(always)]
fn to_stack_in_clear(
    frame: Frame,
    config: &NodeConfig,
    seen: &mut Seen,
) -> Result<Action, DropReason> {
    let outer = &seen.outer;
    if is_guarded(config) {
        seen.packet.family = outer.family;
        seen.packet.source = outer.source;
        cleartext::received(frame, config, outer.family, seen)?;
    }
    if is_translated(frame) {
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
        && !cleartext::is_node(&outer.source)
    {
        return to_host(frame, config, outer.family);
    }
    Ok(Action::PASS)
}

/// Checks a packet for the tunnel's port, and delivers what is inside. [`Action::PASS`] means that it is not of the mesh.
#[inline(always)]
fn tunnel(
    frame: Frame,
    config: &NodeConfig,
    wire: Wire,
    seen: &mut Seen,
) -> Result<Action, DropReason> {
    frame.make_linear(TUNNEL_FRAME_BYTES);
    let Some(node_index) = NODE_ADDRESSES
        .get_ptr(seen.outer.source.as_key())
        // SAFETY: one number, read at once.
        .map(|value| unsafe { (*value).node_index })
    else {
        // Other overlays have the same port (flannel's and that of k3s). Their devices take it from the host's stack. Ours
        // there accepts no identifier, so nothing gets into the mesh by this way.
        return match wire {
            Wire::Clear => Ok(Action::PASS),
            Wire::Encrypted => Err(DropReason::TunnelFromUnknownNode),
        };
    };
    let node = NODES
        .get(node_index)
        .ok_or(DropReason::TunnelFromUnknownNode)?;
    let opened = match seen.outer.family {
        Family::V4 => open(frame, config, wire, node, seen, ETHERNET_BYTES + IPV4_BYTES),
        Family::V6 => open(frame, config, wire, node, seen, ETHERNET_BYTES + IPV6_BYTES),
    };
    match opened? {
        Opened::Foreign => return Ok(Action::PASS),
        Opened::Arp => return Ok(Action::IGNORE),
        Opened::Ip => {}
    }
    // A VXLAN device of the kernel floods the link-scoped packets of its own link.
    if parse::is_link_scoped(&seen.packet) {
        return Ok(Action::IGNORE);
    }
    mapped::find_real(node, node_index)?;
    if nat64::enter(frame, Origin::Tunnel) != Action::PASS {
        return Err(DropReason::Nat64Refused);
    }
    seen.read_ports(config, frame);
    let packet = &seen.packet;
    // Our ends mark only what can be marked inside too.
    if seen.outer.congested && packet.tos & ECN_MASK == 0 {
        return Err(DropReason::TunnelMalformed);
    }
    if !is_of_cluster(config, node, seen.identity) {
        return Err(DropReason::TunnelForgedIdentity);
    }
    match ipcache(&packet.source) {
        Some(value) if value.node_index == node_index && node_index != NODE_INDEX_LOCAL => {
            identity::check(seen, value)?;
        }
        None if dsr::select::is_member(config, node) && dsr::is_in_tunnel(frame, seen) => {
            wire.count(packet.length_bytes);
            return Ok(dsr::receive(frame));
        }
        None if egress::is_reply(frame, config, node, seen) => {}
        Some(_) | None => return Err(DropReason::TunnelForgedSource),
    }
    wire.count(packet.length_bytes);
    deliver(frame, config, seen, node, node_index)
}

/// Contents of a packet for the tunnel's port.
enum Opened {
    /// It is of another overlay.
    Foreign,
    /// Flooding devices send it, and nobody here asks for it.
    Arp,
    Ip,
}

/// Checks the tunnel's headers, and parses the inner packet. `udp_offset` is a constant at every call.
#[inline(always)]
fn open(
    frame: Frame,
    config: &NodeConfig,
    wire: Wire,
    node: &NodeValue,
    seen: &mut Seen,
    udp_offset: usize,
) -> Result<Opened, DropReason> {
    let header = frame
        .at::<[u32; 4]>(udp_offset)
        .ok_or(DropReason::TunnelMalformed)?;
    // SAFETY: `at` has checked the bounds.
    let [_, length, flags, vni] = unsafe { *header };
    let vni = vni.swap_bytes();
    if !is_identity(config, vni >> 8) {
        return Ok(Opened::Foreign);
    }
    wire.check(node)?;
    let length = length.swap_bytes() >> 16;
    if flags != VXLAN_FLAGS
        || vni & 0xff != 0
        || !is_whole(frame, udp_offset, length, seen.outer.payload_bytes)
    {
        return Err(DropReason::TunnelMalformed);
    }
    let offset = udp_offset + TUNNEL_BYTES;
    let ethertype = frame
        .at::<u16>(offset - 2)
        .ok_or(DropReason::TunnelMalformed)?;
    // SAFETY: `at` has checked the bounds.
    match unsafe { *ethertype } {
        ETHERTYPE_IPV4 => parse::ipv4(frame, offset, &mut seen.packet)?,
        ETHERTYPE_IPV6 => parse::ipv6(frame, offset, &mut seen.packet)?,
        ETHERTYPE_ARP => return Ok(Opened::Arp),
        _ => return Err(DropReason::UnknownEthertype),
    }
    seen.identity = vni >> 8;
    Ok(Opened::Ip)
}

/// True if a tunnel packet with that number in the place of its sender's identity can be of the mesh. Nobody sends as
/// [`IDENTITY_HOST`], which is flannel's only network.
#[inline(always)]
fn is_identity(config: &NodeConfig, number: u32) -> bool {
    if number <= RESERVED_IDENTITY_MAX {
        return number > IDENTITY_HOST;
    }
    IdentitySplit::from_local_bits(config.identity_local_bits)
        .is_none_or(|split| split.cluster_of(number) != 0)
}

/// True if the UDP packet at `offset` is as long as its headers say, and long enough for the tunnel.
#[inline(always)]
fn is_whole(frame: Frame, offset: usize, length: u32, payload_bytes: u32) -> bool {
    // The headers of an offloaded packet over 64 KiB do not state its length.
    frame.segment_bytes() != 0
        || (length <= payload_bytes
            && length >= (TUNNEL_BYTES + IPV4_BYTES) as u32
            && payload_bytes <= frame.len().wrapping_sub(offset as u32))
}

/// True if an identity, which [is one](is_identity), is of the node's cluster or reserved.
#[inline(always)]
fn is_of_cluster(config: &NodeConfig, node: &NodeValue, identity: u32) -> bool {
    if identity <= RESERVED_IDENTITY_MAX {
        return true;
    }
    let Some(split) = IdentitySplit::from_local_bits(config.identity_local_bits) else {
        return false;
    };
    node.cluster_id != 0 && split.cluster_of(identity) == u32::from(node.cluster_id)
}

#[inline(always)]
fn deliver(
    frame: Frame,
    config: &NodeConfig,
    seen: &mut Seen,
    node: &NodeValue,
    node_index: u32,
) -> Result<Action, DropReason> {
    let (packet, outer) = (&seen.packet, &seen.outer);
    let family = packet.family;
    let found = endpoint(&packet.destination);
    // A translated IPv6 packet has an IPv4 destination here.
    let is_v4 = features::nat64() && packet.destination.is_mapped();
    let has_pod_address = in_pod_cidr(
        config,
        if is_v4 { Family::V4 } else { family },
        &packet.destination,
    );
    let is_for_host = match found {
        Some(endpoint) => endpoint.flags & ENDPOINT_HOST != 0,
        None => {
            !has_pod_address && (is_underlay(config, packet) || egress::takes(frame, config, seen))
        }
    };
    // One place for both kinds: the verifier walks what follows once for each.
    if is_for_host {
        may_enter_machine(frame, config, seen)?;
        decapsulate(frame, outer.family, family, outer.congested)?;
        mapped::arrive(frame, seen)?;
        return to_machine(frame, config, seen);
    }
    match found {
        Some(endpoint) => {
            // Before the headers change places.
            let admitted = may_enter(frame, config, endpoint, seen, false)?;
            decapsulate(frame, outer.family, family, outer.congested)?;
            mapped::arrive(frame, seen)?;
            to_endpoint(frame, endpoint, seen, TrafficPath::TunnelIn, admitted)
        }
        None if has_pod_address => answer_through_tunnel(frame, seen, node, node_index),
        None => Err(DropReason::TunnelNotHere),
    }
}

#[inline(always)]
pub(super) fn is_underlay(config: &NodeConfig, packet: &Packet) -> bool {
    // A translated IPv6 packet has an IPv4 destination here.
    let own = Words::from_value(if packet.destination.is_mapped() {
        &config.underlay_v4
    } else {
        &config.underlay_v6
    });
    !packet.destination.is_zero() && packet.destination.equals(&own)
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
    if features::srv6() || node.flags & NODE_DIRECT == 0 {
        return Err(DropReason::DirectForgedSource);
    }
    wire.count(packet.length_bytes);
    match endpoint(&packet.destination) {
        Some(endpoint) if endpoint.flags & ENDPOINT_HOST != 0 => {
            may_enter_machine(frame, config, seen)?;
            to_machine(frame, config, seen)
        }
        Some(endpoint) => {
            let admitted = may_enter(frame, config, endpoint, seen, false)?;
            to_endpoint(frame, endpoint, seen, TrafficPath::DirectIn, admitted)
        }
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
pub(super) fn answer_directly(frame: Frame, node_index: u32) -> Action {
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

/// As [`answer_directly`], in the tunnel packet itself. An unpacked packet cannot always be packed again, because the
/// kernel remembers that it came out of a tunnel.
#[inline(always)]
fn answer_through_tunnel(
    frame: Frame,
    seen: &mut Seen,
    node: &NodeValue,
    node_index: u32,
) -> Result<Action, DropReason> {
    check_key(node)?;
    if node.egress_ifindex == 0 {
        return Err(DropReason::NoRoute);
    }
    let outer_bytes = match seen.outer.family {
        Family::V4 => IPV4_BYTES,
        Family::V6 => IPV6_BYTES,
    };
    let port = source_port(frame);
    // The answer comes from the mapped address, and the flow record names the real one.
    let real = seen.packet.destination.0[3];
    seen.packet.destination.0[3] ^= seen.mapped_bits;
    let made = answer::make(
        frame,
        ETHERNET_BYTES + outer_bytes + TUNNEL_BYTES,
        Why::UNKNOWN_POD,
    );
    seen.packet.destination.0[3] = real;
    if made != Action::PASS {
        return Ok(made);
    }
    Ok(Action::of_stage(tunnel_answer(frame.skb, node_index, port)))
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn tunnel_answer(skb: *mut __sk_buff, node_index: u32, source_port: u32) -> u32 {
    stage(|config, seen| {
        let node = NODES.get(node_index).ok_or(DropReason::NodeWithdrawn)?;
        let (reply, to) = (&seen.reply, &seen.outer.source);
        write_outer(
            Frame { skb },
            config,
            reply,
            node,
            to,
            IDENTITY_REMOTE_NODE,
            source_port,
        )?;
        mapped::hide_node(Frame { skb }, config, node)?;
        route_outer(node);
        Ok(Action::answer(DropReason::UnknownPod))
    })
}

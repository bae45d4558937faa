//! Packets for this node's end of the tunnel.

use aya_ebpf::bindings::__sk_buff;
use clustermesh_ebpf_abi::{
    DropReason, ENDPOINT_HOST, IDENTITY_HOST, IDENTITY_REMOTE_NODE, IdentitySplit,
    NODE_INDEX_LOCAL, NodeConfig, NodeValue, RESERVED_IDENTITY_MAX, TrafficPath,
};

use super::Wire;
use crate::answer::{self, Why};
use crate::egress;
use crate::features;
use crate::forward::deliver::{check_key, route_outer};
use crate::lb::dsr;
use crate::lookup::{endpoint, in_pod_cidr, ipcache, is_underlay};
use crate::maps::{NODE_ADDRESSES, NODES};
use crate::nat::mapped;
use crate::nat64::{self, Origin};
use crate::packet::encap::{
    ECN_MASK, TUNNEL_BYTES, VXLAN_FLAGS, decapsulate, source_port, write_outer,
};
use crate::packet::frame::{
    ETHERNET_BYTES, ETHERTYPE_ARP, ETHERTYPE_IPV4, ETHERTYPE_IPV6, Frame, IPV4_BYTES, IPV6_BYTES,
};
use crate::packet::parse::{self, Family};
use crate::pipeline::inbound;
use crate::policy::identity;
use crate::scratch::{Seen, stage};
use crate::verdict::Action;

#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn ingress_tunnel(skb: *mut __sk_buff, wire: u32) -> u32 {
    stage(|config, seen| tunnel(Frame { skb }, config, Wire::of(wire), seen))
}

#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn ingress_unpack(skb: *mut __sk_buff) -> u32 {
    stage(|_, seen| {
        let (frame, outer) = (Frame { skb }, &seen.outer);
        decapsulate(frame, outer.family, seen.packet.family, outer.congested)?;
        mapped::arrive(frame, seen)?;
        Ok(Action::PASS)
    })
}

/// Checks a packet for the tunnel's port, and finds its receiver. [`Action::PASS`] means that it is not of the mesh.
#[inline(always)]
fn tunnel(
    frame: Frame,
    config: &NodeConfig,
    wire: Wire,
    seen: &mut Seen,
) -> Result<Action, DropReason> {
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
    nat64::source();
    if nat64::destination(frame, Origin::Tunnel) != Action::PASS {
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
    find_receiver(frame, config, seen, node, node_index)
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
    // No more than the shortest headers of TCP over IPv4. The payload lies in pages, from which a pull would have to copy.
    frame.make_linear(udp_offset + TUNNEL_BYTES + IPV6_BYTES);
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
fn find_receiver(
    frame: Frame,
    config: &NodeConfig,
    seen: &mut Seen,
    node: &NodeValue,
    node_index: u32,
) -> Result<Action, DropReason> {
    let packet = &seen.packet;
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
            !has_pod_address
                && (is_underlay(config, &packet.destination) || egress::takes(frame, config, seen))
        }
    };
    match found {
        _ if is_for_host => Ok(inbound::at_host(seen, 0)),
        Some(pod) => Ok(inbound::at_pod(seen, pod, TrafficPath::TunnelIn, 0)),
        None if has_pod_address => answer_through_tunnel(frame, seen, node, node_index),
        None => Err(DropReason::TunnelNotHere),
    }
}

/// As [`super::answer_directly`], in the tunnel packet itself. An unpacked packet cannot always be packed again, because the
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

//! Classifies a frame from the underlay by its outer headers.

use clustermesh_ebpf_abi::{DropReason, NodeConfig, TRANSLATED_MARK_BIT};

use crate::lookup::{in_pod_cidr, is_node};
use crate::packet::encap::{ECN_MASK, UDP_BYTES};
use crate::packet::frame::{
    ETHERNET_BYTES, ETHERTYPE_IPV4, ETHERTYPE_IPV6, Frame, IPV4_BYTES, IPV6_BYTES,
};
use crate::packet::parse::{self, Family, PROTOCOL_UDP, Packet, Words};
use crate::scratch::{Outer, Seen};
use crate::verdict::Action;

/// Kind of a frame from the underlay. No [`Action`] has these numbers, so that a stage can return either.
#[repr(u32)]
pub enum Kind {
    /// For our end of the tunnel.
    Tunnel = 1 << 16,
    /// For a pod address of ours, not in a tunnel.
    Direct,
    /// For the host's address, not in a tunnel. Netfilter's [NAT](is_translated) may have changed it to any other.
    Host,
    /// The host's own business.
    Other,
    /// No stage examines it.
    Skipped,
}

/// The result of a stage that classifies, for [`crate::pipeline::network::dispatch`].
#[inline(always)]
pub const fn class(outcome: Result<Kind, DropReason>) -> u32 {
    match outcome {
        Ok(kind) => kind as u32,
        Err(reason) => Action::refuse(reason).number(),
    }
}

/// See [`TRANSLATED_MARK_BIT`].
#[inline(always)]
pub fn is_translated(frame: Frame) -> bool {
    frame.mark() & TRANSLATED_MARK_BIT != 0
}

/// Classifies a frame with an Ethernet header from the underlay or from a WireGuard device.
///
/// # Errors
/// `Malformed`, `ExtensionHeaders`, `TunnelMalformed`.
#[inline(always)]
pub fn kind(frame: Frame, config: &NodeConfig, seen: &mut Seen) -> Result<Kind, DropReason> {
    let (outer, packet) = (&mut seen.outer, &mut seen.packet);
    frame.make_linear(ETHERNET_BYTES + IPV6_BYTES + UDP_BYTES);
    let Some(ethertype) = frame.at::<u16>(12) else {
        return Ok(Kind::Other);
    };
    // SAFETY: `at` has checked the bounds.
    match unsafe { *ethertype } {
        ETHERTYPE_IPV4 => kind_v4(frame, config, outer, packet),
        ETHERTYPE_IPV6 => kind_v6(frame, config, outer, packet),
        _ => Ok(Kind::Other),
    }
}

#[inline(always)]
fn kind_v4(
    frame: Frame,
    config: &NodeConfig,
    outer: &mut Outer,
    packet: &mut Packet,
) -> Result<Kind, DropReason> {
    let Some(header) = frame.at::<[u32; 5]>(ETHERNET_BYTES) else {
        return Ok(Kind::Other);
    };
    // SAFETY: `at` has checked the bounds.
    let [first, fragment, protocol, source, destination] = unsafe { *header };
    let is_own = destination == Words::from_value(&config.underlay_v4).0[3] && destination != 0;
    if is_own || is_translated(frame) {
        let length = u32::from(((first >> 16) as u16).swap_bytes());
        *outer = Outer {
            family: Family::V4,
            source: Words::mapped(source),
            congested: (first >> 8) as u8 & ECN_MASK == ECN_MASK,
            payload_bytes: length.wrapping_sub(IPV4_BYTES as u32),
        };
        if !is_own || (protocol >> 8) as u8 != PROTOCOL_UDP {
            return Ok(Kind::Host);
        }
        let header_bytes = (first & 0xf) as usize * 4;
        let options = header_bytes != IPV4_BYTES;
        let parts = parse::ipv4_is_fragment(fragment);
        if !options && !parts {
            return Ok(udp(frame, config, ETHERNET_BYTES + IPV4_BYTES));
        }
        return odd_v4(frame, config, &outer.source, fragment, header_bytes);
    }
    if in_pod_cidr(config, Family::V4, &Words::mapped(destination)) {
        return parse::ipv4(frame, ETHERNET_BYTES, packet).map(|()| Kind::Direct);
    }
    Ok(Kind::Other)
}

/// A UDP packet to us with IP options or in fragments: never a tunnel packet of a node.
/// Later fragments have no port; without the first one, which is refused, they make no tunnel packet.
#[inline(always)]
fn odd_v4(
    frame: Frame,
    config: &NodeConfig,
    source: &Words,
    fragment: u32,
    header_bytes: usize,
) -> Result<Kind, DropReason> {
    if (fragment >> 16) as u16 & 0x1fff_u16.to_be() != 0 {
        return Ok(Kind::Host);
    }
    let mut ports = [0_u8; 4];
    if frame
        .load((ETHERNET_BYTES + header_bytes) as u32, &mut ports)
        .is_err()
    {
        return Ok(Kind::Host);
    }
    if [ports[2], ports[3]] == config.tunnel_port_be && is_node(source) {
        Err(DropReason::TunnelMalformed)
    } else {
        Ok(Kind::Host)
    }
}

#[inline(always)]
fn kind_v6(
    frame: Frame,
    config: &NodeConfig,
    outer: &mut Outer,
    packet: &mut Packet,
) -> Result<Kind, DropReason> {
    let Some(header) = frame.at::<[u32; 10]>(ETHERNET_BYTES) else {
        return Ok(Kind::Other);
    };
    // SAFETY: `at` has checked the bounds.
    let words = unsafe { *header };
    let source = Words([words[2], words[3], words[4], words[5]]);
    let destination = Words([words[6], words[7], words[8], words[9]]);
    let is_own =
        destination.equals(&Words::from_value(&config.underlay_v6)) && !destination.is_zero();
    if is_own || is_translated(frame) {
        *outer = Outer {
            family: Family::V6,
            source,
            congested: (words[0] >> 12) as u8 & ECN_MASK == ECN_MASK,
            payload_bytes: u32::from((words[1] as u16).swap_bytes()),
        };
        if !is_own {
            return Ok(Kind::Host);
        }
        let protocol = (words[1] >> 16) as u8;
        if protocol == PROTOCOL_UDP {
            return Ok(udp(frame, config, ETHERNET_BYTES + IPV6_BYTES));
        }
        return odd_v6(frame, config, &source, protocol);
    }
    if in_pod_cidr(config, Family::V6, &destination) {
        return parse::ipv6(frame, ETHERNET_BYTES, packet).map(|()| Kind::Direct);
    }
    Ok(Kind::Other)
}

/// As [`odd_v4`], for a packet that begins with a fragment header. Behind other extension
/// headers nothing of ours is looked for: the host has no socket on that port.
#[inline(always)]
fn odd_v6(
    frame: Frame,
    config: &NodeConfig,
    source: &Words,
    protocol: u8,
) -> Result<Kind, DropReason> {
    const FRAGMENT: u8 = 44;
    let mut head = [0_u8; 12];
    if protocol != FRAGMENT
        || frame
            .load((ETHERNET_BYTES + IPV6_BYTES) as u32, &mut head)
            .is_err()
    {
        return Ok(Kind::Host);
    }
    let first = u16::from_be_bytes([head[2], head[3]]) & 0xfff8 == 0;
    let is_tunnels = head[0] == PROTOCOL_UDP && [head[10], head[11]] == config.tunnel_port_be;
    if is_tunnels && first && is_node(source) {
        return Err(DropReason::TunnelMalformed);
    }
    Ok(Kind::Host)
}

/// Kind of a UDP packet to us whose header is at `offset`.
#[inline(always)]
fn udp(frame: Frame, config: &NodeConfig, offset: usize) -> Kind {
    match frame.at::<[u16; 2]>(offset) {
        // SAFETY: `at` has checked the bounds.
        Some(ports) if unsafe { (*ports)[1] } == u16::from_ne_bytes(config.tunnel_port_be) => {
            Kind::Tunnel
        }
        _ => Kind::Host,
    }
}

//! The parts of CNI chaining that several hooks share.

use clustermesh_ebpf_abi::{DropReason, ENDPOINT_HOST, FROM_PROXY_MARK, NODE_NATIVE, NodeConfig};

use crate::forward::deliver::to_ingress;
use crate::lookup::{endpoint, in_pod_cidr};
use crate::maps::NODES;
use crate::packet::frame::{ETHERNET_BYTES, Frame};
use crate::packet::parse::{self, Family, PROTOCOL_ICMPV6, Packet};
use crate::verdict::Action;

/// Place of the hop limit in a frame with IPv6.
const HOP_LIMIT_OFFSET: u32 = ETHERNET_BYTES as u32 + 7;

/// True if the first plugin's network leads to that node's pods.
#[inline(always)]
pub fn is_native(node_index: u32) -> bool {
    NODES
        .get(node_index)
        .is_some_and(|node| node.flags & NODE_NATIVE != 0)
}

/// True for neighbour discovery (RFC 4861) and MLD (RFC 3810) that stay on the link. Chained pods have no fixed neighbour entries.
///
/// # Errors
/// `Malformed` for neighbour discovery that has been routed, and for a router's messages from a pod.
#[inline(always)]
pub fn is_of_link(
    frame: Frame,
    config: &NodeConfig,
    packet: &Packet,
    is_from_pod: bool,
) -> Result<bool, DropReason> {
    if packet.family != Family::V6 || packet.protocol != PROTOCOL_ICMPV6 || packet.later_fragment {
        return Ok(false);
    }
    let (mut kind, mut hop_limit) = (0_u8, 0_u8);
    frame.load(packet.transport_offset, &mut kind)?;
    frame.load(HOP_LIMIT_OFFSET, &mut hop_limit)?;
    let is_discovery = matches!(kind, 133..=137);
    // Router advertisements and redirects would reach the other pods of a bridge.
    if is_discovery && (hop_limit != 255 || (is_from_pod && matches!(kind, 134 | 137))) {
        return Err(DropReason::Malformed);
    }
    let to_link_local =
        packet.destination.0[0] & 0xffc0_0000_u32.to_be() == 0xfe80_0000_u32.to_be();
    if to_link_local || parse::is_link_scoped(packet) {
        return Ok(is_discovery || (matches!(kind, 130..=132 | 143) && hop_limit == 1));
    }
    Ok(matches!(kind, 135 | 136) && in_pod_cidr(config, Family::V6, &packet.destination))
}

/// Lets a packet of the proxy arrive at its pod's interface. The first plugin's bridge, rules and conntrack then take it for the pod's.
///
/// # Errors
/// `SourceNotOwn`, `Malformed`.
#[inline(always)]
pub fn send_as_pod(frame: Frame, packet: &Packet) -> Result<Action, DropReason> {
    let pod = endpoint(&packet.source).ok_or(DropReason::SourceNotOwn)?;
    // A bridge gives frames for the address of one of its ports to the host.
    let next_hop = match endpoint(&packet.destination) {
        Some(neighbour) if neighbour.flags & ENDPOINT_HOST == 0 => &neighbour.pod_mac,
        _ => &pod.host_mac,
    };
    frame.store(0, next_hop)?;
    frame.store(size_of_val(next_hop) as u32, &pod.pod_mac)?;
    frame.set_mark(FROM_PROXY_MARK);
    to_ingress(pod.ifindex);
    Ok(Action::REDIRECTED)
}

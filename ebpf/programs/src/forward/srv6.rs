//! SRv6 (RFC 8986): H.Encaps.Red with one segment, which needs no SRH, and the behaviours End.DT4 and End.DT6.
//!
//! ```text
//! pod ─▶ from_pod ─▶ IPv6 from this node's locator to a SID ─▶ from_network: does the inner source live at that locator? ─▶ pod
//!                    or to the SID of a foreign route;  a foreign router ─▶ from_network: known router? outside source? ─▶ pod
//! ```
//!
//! **What stays in VXLAN.** A SID carries no identity, so the receiver takes that of the source address. Packets under another
//! identity keep the tunnel. So does the traffic of hosts, except [small probes](is_probe). A host may
//! forward what it gets, and the kernel cannot segment an unpacked packet in another kind of tunnel than it came in.
//!
//! **The outer source** is in the sender's locator, and not its underlay address. Any pod can get that address by masquerading, and
//! could then choose the inner source.
//!
//! Kernels before 6.8 verify a global function even if no live code calls it. So each stage begins with the load-time constant.

use aya_ebpf::bindings::__sk_buff;
use aya_ebpf::helpers::generated::bpf_get_hash_recalc;
use aya_ebpf::maps::lpm_trie::Key;
use clustermesh_ebpf_abi::{
    DropReason, ENDPOINT_HOST, IDENTITY_REMOTE_NODE, NODE_ENCRYPTED, NODE_NARROW, NODE_PRESENT,
    NODE_SRV6, NODE_STAND_IN, NODE_WITHHELD, NodeConfig, NodeValue, RESERVED_IDENTITY_MAX,
    SRV6_BASE_BITS, SRV6_END_DT4, SRV6_END_DT6, SRV6_LOCAL, SRV6_ROUTE, Srv6Value, TrafficPath,
    WireTraffic,
};

use crate::features::srv6;
use crate::forward::deliver::{direct, exceeds, forward_to_node};
use crate::lookup::endpoint;
use crate::maps::{NODES, SRV6};
use crate::packet::encap::{ECN_MASK, TTL, grow_for_ipv6};
use crate::packet::frame::{ETHERNET_BYTES, ETHERTYPE_IPV6, Frame};
use crate::packet::mss;
use crate::packet::parse::{Family, PROTOCOL_ICMP, PROTOCOL_ICMPV6, Packet, Words};
use crate::scratch::{Seen, stage};
use crate::verdict::{Action, count_sent, count_wire, is_guarded};

pub const NEXT_IPV4: u8 = 4;
pub const NEXT_IPV6: u8 = 41;
const PROBE_BYTES_MAX: u32 = 256;
const FLOW_LABEL_MASK: u32 = 0xf_ffff;
/// The block's part of the second word of a SID.
pub const BLOCK_MASK: u32 = 0xffff_0000_u32.to_be();
/// Last words of a node's SIDs.
pub const END_DT4: u32 = ((SRV6_END_DT4 as u32) << 16).to_be();
pub const END_DT6: u32 = ((SRV6_END_DT6 as u32) << 16).to_be();

/// As [`stage`], but empty in other routing modes.
#[inline(always)]
pub fn srv6_stage(body: impl FnOnce(&NodeConfig, &mut Seen) -> Result<Action, DropReason>) -> u32 {
    if srv6() {
        stage(body)
    } else {
        Action::PASS.number()
    }
}

#[inline(always)]
pub fn find(kind: u32, address: &Words) -> Option<&'static Srv6Value> {
    let [a, b, c, d] = address.0;
    let words = [SRV6_BASE_BITS + 128, kind, a, b, c, d];
    // SAFETY: same size and layout, weaker alignment.
    let key: &Key<[u32; 5]> = unsafe { &*core::ptr::from_ref(&words).cast() };
    SRV6.get(key)
}

/// This node's source address, once the agent knows its locator.
#[inline(always)]
pub fn own_source() -> Option<Words> {
    find(SRV6_LOCAL, &Words::ZERO).map(|own| Words::from_value(&own.sid))
}

/// The address with that last word in a node's locator. `own` is any address of the block.
#[inline(always)]
pub fn in_locator(own: &Words, node: &NodeValue, last: u32) -> Words {
    let second = (own.0[1] & BLOCK_MASK) | u32::from(node.cluster_id).to_be();
    Words([own.0[0], second, node.srv6_node.to_be(), last])
}

/// Small echoes show whether the path of pods works. The large ones that measure its MTU take VXLAN, whose headers are longer.
#[inline(always)]
const fn is_probe(packet: &Packet) -> bool {
    packet.length_bytes <= PROBE_BYTES_MAX
        && matches!(packet.protocol, PROTOCOL_ICMP | PROTOCOL_ICMPV6)
}

/// Sends the packet to a SID of that node, or else through the tunnel. The two stages follow each other, because their
/// stack frames together would exceed the limit of Linux 6.1.
#[unsafe(no_mangle)]
#[inline(never)]
pub(super) extern "C" fn srv6_or_tunnel(
    skb: *mut __sk_buff,
    node_index: u32,
    tunnelled: u32,
) -> u32 {
    if srv6() && tunnelled == 0 {
        let action = Action::of_stage(srv6_to_node(skb, node_index));
        if action != Action::PASS {
            return action.number();
        }
    }
    forward_to_node(skb, node_index, tunnelled)
}

/// [`Action::PASS`] leaves the packet to the tunnel, which also refuses it if the node is gone or the path too narrow.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn srv6_to_node(skb: *mut __sk_buff, node_index: u32) -> u32 {
    srv6_stage(|config, seen| {
        let (frame, packet) = (Frame { skb }, &seen.packet);
        let node = NODES.get(node_index).ok_or(DropReason::NodeWithdrawn)?;
        let (usable, mtu_bytes) = (NODE_PRESENT | NODE_SRV6, node.path_mtu_bytes.into());
        if node.flags & (usable | NODE_ENCRYPTED | NODE_WITHHELD | NODE_STAND_IN) != usable
            || (seen.receiver <= RESERVED_IDENTITY_MAX && !is_probe(packet))
            || !has_identity_of_source(seen)
            || exceeds(frame, packet, mtu_bytes)
        {
            return Ok(Action::PASS);
        }
        let Some(own) = own_source() else {
            return Ok(Action::PASS);
        };
        if node.flags & NODE_NARROW != 0 {
            mss::clamp_inside(frame, packet, mtu_bytes);
        }
        let function = match packet.family {
            Family::V4 => END_DT4,
            Family::V6 => END_DT6,
        };
        encapsulate(frame, packet, &own, &in_locator(&own, node, function))?;
        // The next hop is that of the node's address, so nodes on one link need no routes to each other's locators.
        direct(
            frame,
            packet,
            node.egress_ifindex,
            &Words::from_value(&node.endpoint),
            0,
        )?;
        count_wire(WireTraffic::ClearOut, packet.length_bytes);
        if is_guarded(config) {
            count_sent(node_index, false, packet.length_bytes);
        }
        Ok(Action::forward(TrafficPath::TunnelOut))
    })
}

#[inline(always)]
fn has_identity_of_source(seen: &Seen) -> bool {
    match endpoint(&seen.packet.source) {
        Some(pod) if pod.flags & ENDPOINT_HOST == 0 => seen.identity == pod.identity,
        Some(_) => seen.identity == IDENTITY_REMOTE_NODE && is_probe(&seen.packet),
        None => false,
    }
}

/// Sends a pod's packet for an external address to the SID of its route. [`Action::PASS`] leaves it to the host.
/// With `TooBig` it sets [`Seen::path_mtu_bytes`].
#[inline(always)]
pub fn to_router(frame: Frame) -> Action {
    Action::of_stage(srv6_to_router(frame.skb))
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn srv6_to_router(skb: *mut __sk_buff) -> u32 {
    srv6_stage(|_, seen| {
        let (frame, packet) = (Frame { skb }, &seen.packet);
        let Some(route) = find(SRV6_ROUTE, &packet.destination) else {
            return Ok(Action::PASS);
        };
        if Words::from_value(&route.sid).is_zero() {
            return Ok(Action::PASS);
        }
        if exceeds(frame, packet, route.mtu_bytes.into()) {
            seen.path_mtu_bytes = route.mtu_bytes.into();
            return Err(DropReason::TooBig);
        }
        let own = own_source().ok_or(DropReason::NotConfigured)?;
        let sid = Words::from_value(&route.sid);
        encapsulate(frame, packet, &own, &sid)?;
        direct(frame, packet, route.egress_ifindex, &sid, 0)?;
        Ok(Action::forward(TrafficPath::TunnelOut))
    })
}

#[inline(always)]
fn encapsulate(
    frame: Frame,
    packet: &Packet,
    source: &Words,
    sid: &Words,
) -> Result<(), DropReason> {
    // Routers see no ports, so they spread flows by the label (RFC 6438).
    // SAFETY: the context is valid.
    let hash = unsafe { bpf_get_hash_recalc(frame.skb) };
    let label = (hash ^ (hash >> 12)) & FLOW_LABEL_MASK;
    grow_for_ipv6(frame, packet.family)?;
    let next = match packet.family {
        Family::V4 => NEXT_IPV4,
        Family::V6 => NEXT_IPV6,
    };
    let (Some(header), Some(ethertype)) = (
        frame.at::<[u32; 10]>(ETHERNET_BYTES),
        frame.at::<u16>(ETHERNET_BYTES - 2),
    ) else {
        return Err(DropReason::EncapsulationFailed);
    };
    let ([a, b, c, d], [e, f, g, h]) = (source.0, sid.0);
    let first = 0x6000_0000 | (u32::from(packet.tos & ECN_MASK) << 20) | label;
    // An offloaded packet over 64 KiB gets its length for each segment later.
    let second = (packet.length_bytes << 16) | (u32::from(next) << 8) | TTL;
    // SAFETY: `at` has checked the bounds.
    unsafe {
        *ethertype = ETHERTYPE_IPV6;
        *header = [first.to_be(), second.to_be(), a, b, c, d, e, f, g, h];
    }
    Ok(())
}

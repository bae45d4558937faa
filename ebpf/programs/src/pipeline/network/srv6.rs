//! End.DT4 and End.DT6. Only nodes and known routers may reach a SID (RFC 8754, section 5.1).

use aya_ebpf::bindings::__sk_buff;
use aya_ebpf::helpers::generated::bpf_skb_ecn_set_ce;
use clustermesh_ebpf_abi::{
    CONFIG_IDENTITIES_STRICT, DropReason, ENDPOINT_HOST, IDENTITY_WORLD, NODE_CLEAR_REFUSED,
    NODE_LOCATOR, SRV6_MESH, SRV6_ROUTE, SRV6_ROUTER, TrafficPath, WireTraffic,
};

use super::{answer_directly, routed_identity};
use crate::features::srv6;
use crate::forward::srv6::{
    BLOCK_MASK, END_DT4, END_DT6, NEXT_IPV4, NEXT_IPV6, find, in_locator, own_source, srv6_stage,
};
use crate::lookup::{endpoint, in_pod_cidr, ipcache, is_underlay, mesh};
use crate::maps::{CONFIG, NODES};
use crate::packet::encap::{ECN_MASK, remove_outer};
use crate::packet::frame::{
    ETHERNET_BYTES, ETHERTYPE_IPV4, ETHERTYPE_IPV6, Frame, IPV4_BYTES, IPV6_BYTES,
};
use crate::packet::parse::{self, Family, Words};
use crate::pipeline::inbound;
use crate::policy::policed;
use crate::scratch::{Outer, Seen};
use crate::verdict::{Action, count_wire};

const NEXT_ROUTING: u8 = 43;
const ROUTING_TYPE_SRH: u8 = 4;
const PAYLOAD_OFFSET: u32 = (ETHERNET_BYTES + IPV6_BYTES) as u32;

/// Results of [`srv6_admit`] that no [`Action`] has.
const FROM_NODE: Action = Action::of_stage(1 << 16);
const FROM_ROUTER: Action = Action::of_stage(2 << 16);

/// Takes a frame from the underlay that is for no address of the host or of a pod. [`Action::PASS`]: it is not for this node's locator.
#[inline(always)]
pub fn receive(frame: Frame) -> Action {
    let skb = frame.skb;
    let sender = Action::of_stage(srv6_admit(skb));
    if sender != FROM_NODE && sender != FROM_ROUTER {
        return sender;
    }
    let mut action = Action::of_stage(srv6_open(skb));
    if action == Action::PASS {
        action = Action::of_stage(srv6_identify(sender.number()));
    }
    if action == Action::PASS {
        action = Action::of_stage(srv6_arrive(skb, sender.number()));
    }
    action
}

/// Checks the outer addresses. [`Seen::packet`] has the outer header until [`srv6_open`], for the flow records of drops.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn srv6_admit(skb: *mut __sk_buff) -> u32 {
    srv6_stage(|_, seen| {
        let frame = Frame { skb };
        if frame.protocol() != ETHERTYPE_IPV6 {
            return Ok(Action::PASS);
        }
        let (Some(own), Some(header)) = (own_source(), frame.at::<[u32; 10]>(ETHERNET_BYTES))
        else {
            return Ok(Action::PASS);
        };
        // SAFETY: `at` has checked the bounds.
        let [first, second, a, b, c, d, e, f, g, function] = unsafe { *header };
        if (e ^ own.0[0]) | (f ^ own.0[1]) | (g ^ own.0[2]) != 0 {
            return Ok(Action::PASS);
        }
        seen.outer = Outer {
            family: Family::V6,
            source: Words([a, b, c, d]),
            congested: (first >> 12) as u8 & ECN_MASK == ECN_MASK,
            payload_bytes: u32::from((second as u16).swap_bytes()),
        };
        let packet = &mut seen.packet;
        (packet.family, packet.protocol) = (Family::V6, (second >> 16) as u8);
        (packet.source, packet.destination) = (seen.outer.source, Words([e, f, g, function]));
        if (a ^ e) | ((b ^ f) & BLOCK_MASK) == 0 {
            return Ok(FROM_NODE);
        }
        // A router's prefix may contain nodes, whose addresses pods get by masquerading.
        if find(SRV6_ROUTER, &packet.source).is_some() && srv6_is_outside(a, b, c, d) != 0 {
            return Ok(FROM_ROUTER);
        }
        Err(DropReason::TunnelFromUnknownNode)
    })
}

/// Not 0: a foreign router may use that source address.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn srv6_is_outside(a: u32, b: u32, c: u32, d: u32) -> u32 {
    if !srv6() {
        return 0;
    }
    let Some(config) = CONFIG.get(0) else {
        return 0;
    };
    let address = Words([a, b, c, d]);
    let family = if address.is_mapped() {
        Family::V4
    } else {
        Family::V6
    };
    let is_outside = find(SRV6_ROUTE, &address).is_none_or(|route| route.flags & SRV6_MESH == 0)
        && ipcache(&address).is_none()
        && mesh::unknown(config, &address) == 0
        && parse::is_global(family, &address);
    is_outside.into()
}

/// Removes the outer headers, and parses the inner packet.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn srv6_open(skb: *mut __sk_buff) -> u32 {
    srv6_stage(|_, seen| {
        let frame = Frame { skb };
        let (mut next, mut srh_bytes) = (seen.packet.protocol, 0);
        if next == NEXT_ROUTING {
            let mut head = [0_u8; 4];
            frame.load(PAYLOAD_OFFSET, &mut head)?;
            let [after, length, kind, segments_left] = head;
            // These behaviours are always the last segment (RFC 8986, sections 4.6 and 4.7).
            if kind != ROUTING_TYPE_SRH || segments_left != 0 {
                return Err(DropReason::TunnelMalformed);
            }
            (next, srh_bytes) = (after, (u32::from(length) + 1) * 8);
        }
        let payload_bytes = seen.outer.payload_bytes;
        // The header of an offloaded packet over 64 KiB does not state its length.
        if frame.segment_bytes() == 0
            && (payload_bytes < srh_bytes + IPV4_BYTES as u32
                || payload_bytes > frame.len().wrapping_sub(PAYLOAD_OFFSET))
        {
            return Err(DropReason::TunnelMalformed);
        }
        match (seen.packet.destination.0[3], next) {
            (END_DT4, NEXT_IPV4) => open(frame, seen, Family::V4, srh_bytes),
            (END_DT6, NEXT_IPV6) => open(frame, seen, Family::V6, srh_bytes),
            (END_DT4 | END_DT6, _) => Err(DropReason::TunnelMalformed),
            _ => Err(DropReason::TunnelNotHere),
        }
    })
}

/// `inner` is a constant at every call.
#[inline(always)]
fn open(
    frame: Frame,
    seen: &mut Seen,
    inner: Family,
    srh_bytes: u32,
) -> Result<Action, DropReason> {
    remove_outer(frame, Family::V6, inner, srh_bytes)?;
    frame.make_linear(ETHERNET_BYTES + IPV6_BYTES);
    let ethertype = frame
        .at::<u16>(ETHERNET_BYTES - 2)
        .ok_or(DropReason::Malformed)?;
    if inner == Family::V4 {
        // SAFETY: `at` has checked the bounds.
        unsafe { *ethertype = ETHERTYPE_IPV4 };
        parse::ipv4(frame, ETHERNET_BYTES, &mut seen.packet)?;
    } else {
        parse::ipv6(frame, ETHERNET_BYTES, &mut seen.packet)?;
    }
    if seen.outer.congested {
        // RFC 6040, section 4.2.
        if seen.packet.tos & ECN_MASK == 0 {
            return Err(DropReason::TunnelMalformed);
        }
        // SAFETY: the context is valid.
        unsafe { bpf_skb_ecn_set_ce(frame.skb) };
    }
    Ok(Action::PASS)
}

/// Checks the inner source against the sender, and sets [`Seen::identity`].
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn srv6_identify(sender: u32) -> u32 {
    srv6_stage(|_, seen| {
        const FORGED: DropReason = DropReason::TunnelForgedSource;
        if sender == FROM_ROUTER.number() {
            seen.identity = IDENTITY_WORLD;
            let [a, b, c, d] = seen.packet.source.0;
            return match srv6_is_outside(a, b, c, d) {
                0 => Err(FORGED),
                _ => Ok(Action::PASS),
            };
        }
        let source = ipcache(&seen.packet.source).ok_or(FORGED)?;
        // This node's own slot has no flags.
        let node = NODES.get(source.node_index).ok_or(FORGED)?;
        let outer = &seen.outer.source;
        if node.flags & NODE_LOCATOR == 0 || !in_locator(outer, node, outer.0[3]).equals(outer) {
            return Err(FORGED);
        }
        seen.identity = routed_identity(source.identity);
        if node.flags & NODE_CLEAR_REFUSED != 0 {
            return Err(DropReason::ClearReceived);
        }
        count_wire(WireTraffic::ClearIn, seen.packet.length_bytes);
        Ok(Action::PASS)
    })
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn srv6_arrive(skb: *mut __sk_buff, sender: u32) -> u32 {
    srv6_stage(|config, seen| {
        let frame = Frame { skb };
        seen.read_ports(config, frame);
        let (packet, is_foreign) = (&seen.packet, sender == FROM_ROUTER.number());
        let is_for_host = match endpoint(&packet.destination) {
            Some(pod) if pod.flags & ENDPOINT_HOST == 0 => {
                // A pod without a record has only the entry of its node's CIDR. It must not pass rules as the world.
                if !is_foreign
                    && seen.identity == IDENTITY_WORLD
                    && (config.flags & CONFIG_IDENTITIES_STRICT) | policed(config, pod.identity)
                        != 0
                {
                    return Err(DropReason::TunnelForgedIdentity);
                }
                let arrival = if is_foreign { inbound::EXTERNAL } else { 0 };
                return Ok(inbound::at_pod(seen, pod, TrafficPath::TunnelIn, arrival));
            }
            None if in_pod_cidr(config, packet.family, &packet.destination) => {
                // A node gets the answer through the tunnel.
                let source = ipcache(&packet.source).ok_or(DropReason::UnknownPod)?;
                return Ok(answer_directly(frame, source.node_index));
            }
            Some(_) => true,
            None => is_underlay(config, &packet.destination),
        };
        // The host has no route back to a foreign router's networks.
        if !is_for_host || is_foreign {
            return Err(DropReason::TunnelNotHere);
        }
        Ok(inbound::at_host(seen, 0))
    })
}

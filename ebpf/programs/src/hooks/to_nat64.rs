//! Hook: egress of `cm_nat64`, to which other programs [redirect](crate::nat64). It translates a packet into the other family
//! (RFC 7915), and keeps no state of connections. The device itself never sends.
//!
//! Policies have allowed an IPv6 packet before it gets here. An IPv4 packet meets them afterwards.

use aya_ebpf::bindings::{
    __sk_buff, BPF_F_ADJ_ROOM_FIXED_GSO, BPF_F_INGRESS, bpf_adj_room_mode::BPF_ADJ_ROOM_NET,
};
use aya_ebpf::helpers::generated::{bpf_redirect, bpf_skb_adjust_room, bpf_skb_change_proto};
use aya_ebpf::macros::classifier;
use aya_ebpf::programs::TcContext;
use clustermesh_ebpf_abi::{
    DropReason, EGRESS_ADDRESS_MASK, EGRESS_MARK_BIT, ENDPOINT_HOST, HOOK_TO_PODS, NodeConfig,
    TUNNEL_MAC_SOURCE, is_translatable,
};

use crate::answer::{self, Why};
use crate::forward::deliver::exceeds;
use crate::lb::may_fragment;
use crate::lookup::{endpoint, is_own_host};
use crate::nat64::header::{Work, put};
use crate::nat64::{icmp, settings, transport};
use crate::packet::frame::{
    ETHERNET_BYTES, ETHERTYPE_IPV4, ETHERTYPE_IPV6, Frame, IPV4_BYTES, IPV6_BYTES,
};
use crate::packet::ip::{IP_OFFSET, V4_SOURCE};
use crate::packet::mss;
use crate::packet::own_device::{self, Inside};
use crate::packet::parse::{self, Family, Words};
use crate::packet::transport::is_icmp_error;
use crate::pipeline::inbound;
use crate::scratch::{Seen, stage};
use crate::verdict::{Action, conclude, config};

const HEADER_GROWTH_BYTES: u32 = (IPV6_BYTES - IPV4_BYTES) as u32;

/// Entry point.
#[classifier]
pub fn to_nat64(context: TcContext) -> i32 {
    let outcome = handle(Frame::of(&context));
    conclude(HOOK_TO_PODS, Action::of(outcome))
}

#[inline(always)]
fn handle(frame: Frame) -> Result<Action, DropReason> {
    let (skb, seen) = (frame.skb, Seen::begin()?);
    if own_device::read(frame, &mut seen.packet)? == Inside::Arp {
        return Ok(Action::IGNORE);
    }
    seen.read_ports(config()?, frame);
    let mut action = Action::of_stage(nat64_read(skb));
    if action == Action::PASS {
        action = Action::of_stage(nat64_admit(skb));
    }
    if action == Action::PASS {
        action = Action::of_stage(nat64_payload(skb));
    }
    if action == Action::PASS {
        action = Action::of_stage(nat64_write(skb));
    }
    if action == Action::PASS {
        action = Action::of_stage(nat64_send(skb));
    }
    Ok(action)
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn nat64_read(skb: *mut __sk_buff) -> u32 {
    stage(|_, seen| {
        let (frame, packet) = (Frame { skb }, &seen.packet);
        let settings = settings().ok_or(DropReason::NotConfigured)?;
        let Work { outer, inner, .. } = Work::here()?;
        (inner.old_bytes, inner.new_bytes) = (0, 0);
        if packet.family == Family::V4 {
            outer.read_v4(frame, settings, IP_OFFSET, false)?;
        } else if is_translatable(u32::from_be(packet.destination.0[3])) {
            outer.read_v6(frame, settings, IP_OFFSET, false)?;
        } else {
            return Err(DropReason::Untranslatable);
        }
        Ok(Action::PASS)
    })
}

/// Checks TTL and size, as a router does.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn nat64_admit(skb: *mut __sk_buff) -> u32 {
    stage(|config, seen| {
        let (frame, packet) = (Frame { skb }, &seen.packet);
        let settings = settings().ok_or(DropReason::NotConfigured)?;
        let outer = &mut Work::here()?.outer;
        let is_expired = outer.ttl <= 1;
        if !is_expired {
            outer.ttl -= 1;
            if outer.was_v6() {
                // The header of an offloaded packet over 64 KiB does not state its length.
                let bytes = packet.length_bytes.wrapping_sub(outer.old_bytes);
                if bytes + IPV4_BYTES as u32 > u16::MAX.into() {
                    return Err(DropReason::Untranslatable);
                }
                // The IPv4 side's MTU leaves room for a fragment header, which the sender of this SYN does not know.
                mss::clamp_inside(frame, packet, settings.mtu_bytes + HEADER_GROWTH_BYTES);
                return Ok(Action::PASS);
            }
            if !exceeds(frame, packet, settings.mtu_bytes) {
                return Ok(Action::PASS);
            }
            // It has met no route on its way here. The host fragments it by that of the aliases.
            if may_fragment(frame, packet) {
                return to_host(frame, config);
            }
        }
        let reason = if is_expired {
            DropReason::Untranslatable
        } else {
            DropReason::TooBig
        };
        if answer::make(frame, ETHERNET_BYTES, Why::too_big(settings.mtu_bytes)) != Action::PASS {
            return Err(reason);
        }
        if is_expired {
            let is_v6 = seen.reply.family == Family::V6;
            icmp::make_time_exceeded(frame, seen.reply.transport_offset, is_v6)?;
        }
        frame.set_mark(0);
        let sent = Action::of_stage(nat64_send(skb));
        Ok(if sent == Action::REDIRECTED {
            Action::answer(reason)
        } else {
            sent
        })
    })
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn nat64_payload(skb: *mut __sk_buff) -> u32 {
    stage(|_, _| {
        let (frame, outer) = (Frame { skb }, &Work::here()?.outer);
        let offset = IP_OFFSET + outer.old_bytes;
        if outer.is_icmp() {
            let mut kind = 0_u8;
            frame.load(offset, &mut kind)?;
            if is_icmp_error(outer.was_v6(), kind) {
                return Ok(icmp::read(frame));
            }
        }
        transport::translate(frame, outer, offset, outer.payload_bytes, false)?;
        Ok(Action::PASS)
    })
}

/// Gives the frame its new size, and writes the new headers.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn nat64_write(skb: *mut __sk_buff) -> u32 {
    stage(|_, _| {
        let (frame, Work { outer, inner, .. }) = (Frame { skb }, Work::here()?);
        let (ethertype, changed_bytes) = if outer.was_v6() {
            (ETHERTYPE_IPV4, HEADER_GROWTH_BYTES.wrapping_neg())
        } else {
            (ETHERTYPE_IPV6, HEADER_GROWTH_BYTES)
        };
        let missing_bytes = (outer.new_bytes + inner.new_bytes)
            .wrapping_sub(outer.old_bytes + inner.old_bytes)
            .wrapping_sub(changed_bytes)
            .cast_signed();
        let flags = BPF_F_ADJ_ROOM_FIXED_GSO.into();
        // SAFETY: the context is valid.
        let has_failed = unsafe {
            bpf_skb_change_proto(skb, ethertype, 0) != 0
                || (missing_bytes != 0
                    && bpf_skb_adjust_room(skb, missing_bytes, BPF_ADJ_ROOM_NET, flags) != 0)
        };
        if has_failed {
            return Err(DropReason::EncapsulationFailed);
        }
        outer.write(frame, IP_OFFSET)?;
        Ok(if inner.new_bytes == 0 {
            Action::PASS
        } else {
            icmp::write(frame)
        })
    })
}

/// Sends the translated packet, or the answer that has replaced it.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn nat64_send(skb: *mut __sk_buff) -> u32 {
    stage(|config, seen| {
        let frame = Frame { skb };
        if frame.protocol() == ETHERTYPE_IPV4 {
            // The receiver's NAT sessions are of its own family.
            if parse::ipv4(frame, ETHERNET_BYTES, &mut seen.reply).is_ok() {
                inbound::reverse_nat(frame, &seen.reply, false);
            }
            return send_v4(frame, config);
        }
        // A pod's packet returns to its interface, where `from_pod` evaluates it.
        if seen.packet.family == Family::V4
            && let Some(pod) = endpoint(&seen.packet.source)
            && pod.flags & ENDPOINT_HOST == 0
        {
            frame.set_mark(0);
            return redirect(frame, &pod.host_mac, pod.ifindex, BPF_F_INGRESS);
        }
        let settings = settings().ok_or(DropReason::NotConfigured)?;
        redirect(frame, &config.host_mac, settings.net_ifindex, BPF_F_INGRESS)
    })
}

#[inline(always)]
fn send_v4(frame: Frame, config: &NodeConfig) -> Result<Action, DropReason> {
    let mut ends = [0_u32; 2];
    frame.load(IP_OFFSET + V4_SOURCE, &mut ends)?;
    let destination = Words::mapped(ends[1]);
    if let Some(pod) = endpoint(&destination)
        && pod.flags & ENDPOINT_HOST == 0
    {
        return redirect(frame, &pod.pod_mac, pod.ifindex, 0);
    }
    if !is_own_host(config, &destination) {
        frame.set_mark(EGRESS_MARK_BIT | frame.mark() & EGRESS_ADDRESS_MASK);
    }
    to_host(frame, config)
}

#[inline(always)]
fn to_host(frame: Frame, config: &NodeConfig) -> Result<Action, DropReason> {
    redirect(frame, &config.host_mac, config.host_ifindex, BPF_F_INGRESS)
}

#[inline(always)]
fn redirect(frame: Frame, mac: &[u8; 6], ifindex: u32, flags: u32) -> Result<Action, DropReason> {
    let ([a, b, c, d, e, f], [g, h, i, j, k, l]) = (*mac, TUNNEL_MAC_SOURCE);
    let [m, n] = frame.protocol().to_ne_bytes();
    put(frame, 0, &[a, b, c, d, e, f, g, h, i, j, k, l, m, n])?;
    // SAFETY: takes two numbers.
    unsafe { bpf_redirect(ifindex, flags.into()) };
    Ok(Action::REDIRECTED)
}

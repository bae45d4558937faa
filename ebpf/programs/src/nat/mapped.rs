//! Mapped addresses (1:1 NAT): pods of two clusters with the same pod range reach each other by addresses that nobody else has.
//!
//! Between such clusters a packet carries the mapped addresses of both pods. The sending node puts in that of its own pod, and the
//! receiving node turns that of its own pod back. So both pods see their own address, and the mapped address of the other one.
//! Only the first half of an address differs: nothing is remembered.

use aya_ebpf::bindings::{__sk_buff, BPF_F_MARK_MANGLED_0, BPF_F_PSEUDO_HDR};
use aya_ebpf::helpers::generated::{bpf_l3_csum_replace, bpf_l4_csum_replace};
use clustermesh_ebpf_abi::{DropReason, NODE_STAND_IN, NodeConfig, NodeValue, stand_in_half};

use crate::maps::CONFIG;
use crate::packet::frame::Frame;
use crate::packet::ip::{IP_OFFSET, V4_CHECKSUM, V4_DESTINATION, V4_SOURCE};
use crate::packet::parse::{PROTOCOL_ICMP, PROTOCOL_TCP, PROTOCOL_UDP, Words};
use crate::packet::transport::{
    ICMP_BYTES, TCP_CHECKSUM_OFFSET, UDP_CHECKSUM_OFFSET, is_icmp_error,
};

/// Both checksum helpers take the size of what changes in their flags.
const ADDRESS_BYTES: u64 = 4;

/// Results of [`replace_half`].
const DONE: u32 = 0;
const FAILED: u32 = 1;

/// First halves of the real addresses of this node's pods, and of their mapped addresses.
#[inline(always)]
fn halves(config: &NodeConfig) -> (u32, u32) {
    let real = Words::from_value(&config.pod_cidr_v4).0[3].swap_bytes() >> 16;
    (real, stand_in_half(config.cluster_id))
}

/// The address with the first half `to` if it has `from`. In network order, as all addresses here.
#[inline(always)]
const fn turned(address: u32, from: u32, to: u32) -> u32 {
    let number = address.swap_bytes();
    if number >> 16 == from {
        ((to << 16) | (number & 0xffff)).swap_bytes()
    } else {
        address
    }
}

/// Puts the mapped address of the packet's sender into it, if it is for a node whose cluster knows our pods by mapped addresses.
///
/// # Errors
/// `Malformed`.
#[inline(always)]
pub fn leave(frame: Frame, config: &NodeConfig, node: &NodeValue) -> Result<(), DropReason> {
    if node.flags & NODE_STAND_IN == 0 {
        return Ok(());
    }
    let (real, mapped) = halves(config);
    change(frame, V4_SOURCE, real, mapped)
}

/// Puts the real address of the receiver into an unpacked packet from such a node.
///
/// # Errors
/// `Malformed`.
#[inline(always)]
pub fn arrive(frame: Frame, config: &NodeConfig, node: &NodeValue) -> Result<(), DropReason> {
    if node.flags & NODE_STAND_IN == 0 {
        return Ok(());
    }
    let (real, mapped) = halves(config);
    change(frame, V4_DESTINATION, mapped, real)
}

/// The real address of the pod that such a node means by `destination`. The packet itself is changed by [`arrive`].
#[inline(always)]
pub fn find_real(config: &NodeConfig, node: &NodeValue, destination: &mut Words) {
    if node.flags & NODE_STAND_IN != 0 && destination.is_mapped() {
        let (real, mapped) = halves(config);
        destination.0[3] = turned(destination.0[3], mapped, real);
    }
}

/// Whether `address` is the mapped address of this cluster's pod `pod`.
#[inline(always)]
pub fn is_of(address: u32, pod: u32) -> bool {
    CONFIG.get(0).is_some_and(|config| {
        let (real, mapped) = halves(config);
        turned(pod, real, mapped) == address
    })
}

/// Undoes [`find_real`], for a packet that is answered without being unpacked.
#[inline(always)]
pub fn forget_real(config: &NodeConfig, node: &NodeValue, destination: &mut Words) {
    if node.flags & NODE_STAND_IN != 0 && destination.is_mapped() {
        let (real, mapped) = halves(config);
        destination.0[3] = turned(destination.0[3], real, mapped);
    }
}

#[inline(always)]
fn change(frame: Frame, offset: u32, from: u32, to: u32) -> Result<(), DropReason> {
    if replace_half(frame.skb, offset, from, to) == DONE {
        Ok(())
    } else {
        Err(DropReason::Malformed)
    }
}

/// Changes the first half of the address at `offset` in the IP header, if that is `from`, and makes the checksums fit. A packet that
/// an ICMP error quotes went the other way: there the other end changes. IPv6 packets stay as they are.
///
/// It is a global function, so that the verifier walks it once, and not for every state in which programs call it.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn replace_half(skb: *mut __sk_buff, offset: u32, from: u32, to: u32) -> u32 {
    let frame = Frame { skb };
    let mut start = [0_u32; 3];
    if frame.load(IP_OFFSET, &mut start).is_err() {
        return FAILED;
    }
    let [first, fragment, protocol] = start;
    if (first as u8) >> 4 != 4 {
        return DONE;
    }
    let transport = IP_OFFSET + (first & 0xf) * 4;
    let is_later_fragment = (fragment >> 16) as u16 & 0x1fff_u16.to_be() != 0;
    // Offset of the checksum that covers the addresses, and how it is written.
    let (checksum, kind) = match (protocol >> 8) as u8 {
        _ if is_later_fragment => (0, 0),
        PROTOCOL_TCP => (transport + TCP_CHECKSUM_OFFSET, 0),
        // A datagram without a checksum stays so.
        PROTOCOL_UDP => (transport + UDP_CHECKSUM_OFFSET, BPF_F_MARK_MANGLED_0),
        PROTOCOL_ICMP => {
            let other = if offset == V4_SOURCE {
                V4_DESTINATION
            } else {
                V4_SOURCE
            };
            let quoted = transport + ICMP_BYTES;
            let mut icmp_type = 0_u8;
            if frame.load(transport, &mut icmp_type).is_ok() && is_icmp_error(false, icmp_type) {
                // Nothing can be done for one that is cut off. Its receiver ignores it.
                let _ = replace(frame, quoted, other, from, to);
            }
            (0, 0)
        }
        _ => (0, 0),
    };
    match replace(frame, IP_OFFSET, offset, from, to) {
        Ok((before, after)) if before != after && checksum != 0 => {
            let flags = u64::from(kind | BPF_F_PSEUDO_HDR) | ADDRESS_BYTES;
            let (before, after) = (u64::from(before), u64::from(after));
            // SAFETY: the context is valid.
            let status = unsafe { bpf_l4_csum_replace(skb, checksum, before, after, flags) };
            if status == 0 { DONE } else { FAILED }
        }
        Ok(_) => DONE,
        Err(_) => FAILED,
    }
}

/// Changes the first half of the address at `offset` in the IPv4 header at `header`, and the header's checksum. Their sum
/// stays the same, so a checksum that covers the whole header need not change. Returns the address before and after.
#[inline(always)]
fn replace(
    frame: Frame,
    header: u32,
    offset: u32,
    from: u32,
    to: u32,
) -> Result<(u32, u32), DropReason> {
    let mut before = 0;
    frame.load(header + offset, &mut before)?;
    let after = turned(before, from, to);
    if after != before {
        let (old, new) = (u64::from(before), u64::from(after));
        let checksum = header + V4_CHECKSUM;
        // SAFETY: the context is valid.
        if unsafe { bpf_l3_csum_replace(frame.skb, checksum, old, new, ADDRESS_BYTES) } != 0 {
            return Err(DropReason::Malformed);
        }
        frame.store(header + offset, &after)?;
    }
    Ok((before, after))
}

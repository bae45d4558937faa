//! Answers to refused packets, made out of the packet itself. Packets for pods that are gone are answered with RST
//! (TCP) or ICMP (the rest). Two kinds of packets that are too big for their path are answered with ICMP, because no
//! route of the host says so. These are packets to another node's own address, for which the host has the wider route
//! of the underlay, and packets for an egress gateway.
//!
//! The host's stack cannot answer for pods that are gone, because its route for the pod CIDR leads here. Also, an ICMP
//! error would not end an established TCP connection. The answer uses the missing pod's address and the identity of a
//! remote node. The node that gets it must know which node owns that pod CIDR. ICMP errors cannot use the router's
//! address, because the host refuses packets from its own address.

use aya_ebpf::bindings::{
    __sk_buff, BPF_F_ADJ_ROOM_FIXED_GSO, bpf_adj_room_mode::BPF_ADJ_ROOM_MAC,
};
use aya_ebpf::helpers::generated::{bpf_skb_adjust_room, bpf_skb_change_tail};
use aya_ebpf::macros::map;
use aya_ebpf::maps::PerCpuArray;
use clustermesh_ebpf_abi::DropReason;

use crate::packet::checksum::{self, fold, pseudo, sum};
use crate::packet::frame::{ETHERNET_BYTES, Frame, IPV4_BYTES, IPV6_BYTES};
use crate::packet::ip::{V6_DESTINATION, V6_SOURCE};
use crate::packet::parse::{
    Family, PROTOCOL_ICMP, PROTOCOL_ICMPV6, PROTOCOL_TCP, PROTOCOL_UDP, Packet,
};
use crate::scratch::stage;
use crate::verdict::Action;

/// The part of a packet that an ICMP error quotes, while the error is being made; as in [`crate::scratch`].
#[map]
static QUOTED: PerCpuArray<[u32; QUOTED_V6_WORDS_MAX]> = PerCpuArray::with_max_entries(1, 0);

const TTL: u32 = 64;
const TCP_BYTES: usize = 20;
const ICMP_BYTES: usize = 8;
/// Bytes of the refused packet's payload that an ICMP error quotes (RFC 792).
const QUOTED_PAYLOAD_BYTES: usize = 8;
/// Words that ICMPv6 quotes of short packets: the header and so much of the payload.
const QUOTED_V6_WORDS: usize = (IPV6_BYTES + QUOTED_PAYLOAD_BYTES) / 4;
/// Words that ICMPv6 quotes of all other packets. A kernel discards an error that quotes less than 8 bytes of the
/// transport header, and extension headers come before that. There is room for 48 bytes of them (a fragment header has
/// 8).
const QUOTED_V6_WORDS_MAX: usize = QUOTED_V6_WORDS + 12;

const TCP_FIN: u32 = 1 << 16;
const TCP_SYN: u32 = 1 << 17;
const TCP_RST: u32 = 1 << 18;
const TCP_ACK: u32 = 1 << 20;
const TCP_HEADER_WORDS: u32 = 5;

/// Destination unreachable: host (RFC 792).
const ICMP_HOST_UNREACHABLE: u32 = 0x0301_0000;
/// Destination unreachable: port. To UDP, because sockets hear of no other code unless they ask.
const ICMP_PORT_UNREACHABLE: u32 = 0x0303_0000;
/// Destination unreachable: address (RFC 4443, 3.1).
const ICMPV6_ADDRESS_UNREACHABLE: u32 = 0x0103_0000;
/// Destination unreachable: port.
const ICMPV6_PORT_UNREACHABLE: u32 = 0x0104_0000;
/// Destination unreachable: too big and not to be cut (RFC 1191, 4).
const ICMP_TOO_BIG: u32 = 0x0304_0000;
/// Packet too big (RFC 4443, 3.2).
const ICMPV6_TOO_BIG: u32 = 0x0200_0000;
const ICMP_ECHO: u8 = 8;
const ICMPV6_ERRORS_END: u8 = 128;

/// Why a packet is answered. One number and no enum: the compiler copies an enum's contents also where there are none,
/// which the verifier refuses.
#[derive(Clone, Copy)]
pub struct Why {
    /// Largest packet that the path takes; 0 = no pod has the destination.
    mtu_bytes: u32,
}

impl Why {
    /// No pod has its destination.
    pub const UNKNOWN_POD: Self = Self { mtu_bytes: 0 };

    /// The path takes no more than this.
    #[inline(always)]
    pub const fn too_big(mtu_bytes: u32) -> Self {
        Self { mtu_bytes }
    }

    #[inline(always)]
    const fn is_unknown_pod(self) -> bool {
        self.mtu_bytes == 0
    }
}

/// Turns the packet, whose IP header is at `offset`, into the answer to its sender, which `Seen::reply` then describes. The
/// bytes in front of it are undefined until the caller writes them.
///
/// Gives [`Action::PASS`], or a drop for packets that get no answer: a RST, an ICMP error, a later fragment, one with IP
/// options, or one that is too short to be quoted.
#[inline(always)]
pub fn make(frame: Frame, offset: usize, why: Why) -> Action {
    Action::of_stage(make_answer(frame.skb, offset as u32, why.mtu_bytes))
}

/// The offset is no constant here, so headers are read and written by helpers and not through packet pointers.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn make_answer(skb: *mut __sk_buff, offset: u32, mtu_bytes: u32) -> u32 {
    stage(|_, seen| {
        crate::nat64::restore(seen);
        replace(
            Frame { skb },
            &seen.packet,
            offset as usize,
            Why { mtu_bytes },
            &mut seen.reply,
        )?;
        Ok(Action::PASS)
    })
}

#[inline(always)]
fn replace(
    frame: Frame,
    packet: &Packet,
    offset: usize,
    why: Why,
    answer: &mut Packet,
) -> Result<(), DropReason> {
    if packet.later_fragment {
        return Err(DropReason::UnknownPod);
    }
    match packet.family {
        Family::V4 if packet.transport_offset as usize != offset + IPV4_BYTES => {
            Err(DropReason::UnknownPod)
        }
        // Conditions are repeated, not kept: the verifier would walk what follows once for each value.
        Family::V4 if why.is_unknown_pod() && packet.protocol == PROTOCOL_TCP => {
            reset::<IPV4_BYTES>(frame, packet, offset, answer)
        }
        Family::V4 => error_v4(frame, packet, offset, why, answer),
        Family::V6 if !why.is_unknown_pod() || packet.protocol != PROTOCOL_TCP => {
            if packet.length_bytes as usize >= QUOTED_V6_WORDS_MAX * 4 {
                error_v6::<QUOTED_V6_WORDS_MAX>(frame, packet, offset, why, answer)
            } else {
                error_v6::<QUOTED_V6_WORDS>(frame, packet, offset, why, answer)
            }
        }
        Family::V6 if packet.transport_offset as usize != offset + IPV6_BYTES => {
            Err(DropReason::UnknownPod)
        }
        Family::V6 => reset::<IPV6_BYTES>(frame, packet, offset, answer),
    }
}

/// Makes the frame `bytes` long. The caller must then write all of its contents anew.
#[inline(always)]
fn resize(frame: Frame, bytes: usize) -> Result<(), DropReason> {
    if frame.len() > bytes as u32 {
        // This takes off segmentation, too. The kernel refuses it for a tunnel packet that came from a neighbour on
        // this machine, which is still marked as one. For those the code below is enough.
        // SAFETY: the context is valid.
        unsafe { bpf_skb_change_tail(frame.skb, bytes as u32, 0) };
    }
    let missing = (bytes as u32).wrapping_sub(frame.len()) as i32;
    if missing != 0 {
        let flags = u64::from(BPF_F_ADJ_ROOM_FIXED_GSO);
        // SAFETY: the context is valid.
        let status = unsafe { bpf_skb_adjust_room(frame.skb, missing, BPF_ADJ_ROOM_MAC, flags) };
        if status != 0 {
            return Err(DropReason::EncapsulationFailed);
        }
    }
    frame.pull(bytes as u32);
    Ok(())
}

#[inline(always)]
fn write<T: Copy>(frame: Frame, offset: usize, words: &T) -> Result<(), DropReason> {
    frame
        .store(offset as u32, words)
        .map_err(|_| DropReason::UnknownPod)
}

/// The answer's IP packet: source and destination changed over.
#[inline(always)]
fn reply(packet: &Packet, offset: usize, protocol: u8, payload_bytes: usize) -> Packet {
    let header_bytes = match packet.family {
        Family::V4 => IPV4_BYTES,
        Family::V6 => IPV6_BYTES,
    };
    Packet {
        family: packet.family,
        source: packet.destination,
        destination: packet.source,
        length_bytes: (header_bytes + payload_bytes) as u32,
        transport_offset: (offset + header_bytes) as u32,
        protocol,
        tos: 0,
        later_fragment: false,
        flags_or_type: 0,
        datagram: 0,
    }
}

/// Writes the IP header of `packet` at `offset`.
#[inline(always)]
fn write_ip(frame: Frame, packet: &Packet, offset: usize) -> Result<(), DropReason> {
    match packet.family {
        Family::V4 => {
            let mut words = [
                (0x4500_0000 | packet.length_bytes).to_be(),
                0x4000_u32.to_be(),
                ((TTL << 24) | (u32::from(packet.protocol) << 16)).to_be(),
                packet.source.0[3],
                packet.destination.0[3],
            ];
            words[2] |= u32::from(!fold(sum(&words))) << 16;
            write(frame, offset, &words)
        }
        Family::V6 => {
            let payload_bytes = packet.length_bytes - IPV6_BYTES as u32;
            let second = (payload_bytes << 16) | (u32::from(packet.protocol) << 8) | TTL;
            write(frame, offset, &[0x6000_0000_u32.to_be(), second.to_be()])?;
            write(frame, offset + V6_SOURCE as usize, &packet.source)?;
            write(frame, offset + V6_DESTINATION as usize, &packet.destination)
        }
    }
}

/// Sum of both addresses; the constant word of mapped ones is left out.
#[inline(always)]
fn addresses(packet: &Packet) -> u64 {
    match packet.family {
        Family::V4 => u64::from(packet.source.0[3]) + u64::from(packet.destination.0[3]),
        Family::V6 => sum(&packet.source.0) + sum(&packet.destination.0),
    }
}

/// RST as of RFC 9293, 3.10.7.1.
#[inline(always)]
fn reset<const IP_BYTES: usize>(
    frame: Frame,
    packet: &Packet,
    offset: usize,
    answer: &mut Packet,
) -> Result<(), DropReason> {
    let mut header = [0_u32; 5];
    frame
        .load((offset + IP_BYTES) as u32, &mut header)
        .map_err(|_| DropReason::UnknownPod)?;
    let [ports, sequence, acknowledged, control, check] = header;
    let control = control.swap_bytes();
    if control & TCP_RST != 0 {
        return Err(DropReason::UnknownPod);
    }
    let segment_bytes = packet.length_bytes.wrapping_sub(IP_BYTES as u32);
    let payload_bytes = segment_bytes.wrapping_sub((control >> 28) * 4);
    let (sequence, acknowledged, flags) = if control & TCP_ACK != 0 {
        (acknowledged, 0, TCP_RST)
    } else {
        let controls = u32::from(control & TCP_SYN != 0) + u32::from(control & TCP_FIN != 0);
        let next = sequence
            .swap_bytes()
            .wrapping_add(payload_bytes)
            .wrapping_add(controls);
        (0, next.to_be(), TCP_RST | TCP_ACK)
    };
    *answer = reply(packet, offset, PROTOCOL_TCP, TCP_BYTES);
    // A local sender leaves the sum over the pseudo header for its device to complete. The kernel goes on expecting
    // that sum in the same place. A tunnel packet is cut in front, which moves the place out of the way: there the
    // whole sum is right.
    let pseudo_sum = fold(addresses(packet) + pseudo(PROTOCOL_TCP, segment_bytes));
    let left_to_device = offset == ETHERNET_BYTES && check as u16 == pseudo_sum;
    let covered = addresses(answer) + pseudo(PROTOCOL_TCP, TCP_BYTES as u32);
    let mut words = [
        ports.rotate_right(16),
        sequence,
        acknowledged,
        ((TCP_HEADER_WORDS << 28) | flags).to_be(),
        0,
    ];
    let checksum = if left_to_device {
        fold(covered)
    } else {
        !fold(covered + sum(&words))
    };
    words[4] = u32::from(checksum);

    resize(frame, offset + IP_BYTES + TCP_BYTES)?;
    write_ip(frame, answer, offset)?;
    write(frame, offset + IP_BYTES, &words)
}

/// Memory for the quotation while the frame changes. On the stack it would take the space of the functions that a
/// program calls.
#[inline(always)]
fn quoted<const WORDS: usize>() -> Result<&'static mut [u32; WORDS], DropReason> {
    const { assert!(WORDS <= QUOTED_V6_WORDS_MAX) };
    let quoted = QUOTED.get_ptr_mut(0).ok_or(DropReason::UnknownPod)?;
    // SAFETY: this CPU's own; programs on one CPU do not interrupt each other here.
    Ok(unsafe { &mut *quoted.cast() })
}

/// Copies the part that an ICMP error quotes, the header and the beginning of the payload, and returns its sum.
#[inline(always)]
fn quote<const WORDS: usize>(frame: Frame, offset: usize) -> Result<u64, DropReason> {
    let quoted = quoted::<WORDS>()?;
    frame
        .load(offset as u32, quoted)
        .map_err(|_| DropReason::UnknownPod)?;
    Ok(checksum::of_memory(quoted))
}

/// Writes the ICMP header and the quotation; `covered` is the sum of that and of the pseudo header, which IPv4 has not.
#[inline(always)]
fn write_icmp<const WORDS: usize>(
    frame: Frame,
    offset: usize,
    kind: u32,
    mtu_bytes: u32,
    covered: u64,
) -> Result<(), DropReason> {
    let (first, second) = (kind.to_be(), mtu_bytes.to_be());
    let checksum = !fold(covered + u64::from(first) + u64::from(second));
    write(
        frame,
        offset,
        &[first | (u32::from(checksum) << 16), second],
    )?;
    write(frame, offset + ICMP_BYTES, quoted::<WORDS>()?)
}

/// Type of an ICMP message.
#[inline(always)]
fn icmp_type(frame: Frame, packet: &Packet) -> Result<u8, DropReason> {
    let mut kind = 0_u8;
    frame.load(packet.transport_offset, &mut kind)?;
    Ok(kind)
}

#[inline(always)]
fn error_v4(
    frame: Frame,
    packet: &Packet,
    offset: usize,
    why: Why,
    answer: &mut Packet,
) -> Result<(), DropReason> {
    const QUOTED_WORDS: usize = (IPV4_BYTES + QUOTED_PAYLOAD_BYTES) / 4;
    if packet.protocol == PROTOCOL_ICMP && icmp_type(frame, packet)? != ICMP_ECHO {
        return Err(DropReason::UnknownPod);
    }
    let refused = if packet.protocol == PROTOCOL_UDP {
        ICMP_PORT_UNREACHABLE
    } else {
        ICMP_HOST_UNREACHABLE
    };
    let kind = if why.is_unknown_pod() {
        refused
    } else {
        ICMP_TOO_BIG
    };
    let quoted = quote::<QUOTED_WORDS>(frame, offset)?;
    let payload_bytes = ICMP_BYTES + QUOTED_WORDS * 4;
    *answer = reply(packet, offset, PROTOCOL_ICMP, payload_bytes);
    resize(frame, offset + IPV4_BYTES + payload_bytes)?;
    write_ip(frame, answer, offset)?;
    write_icmp::<QUOTED_WORDS>(frame, offset + IPV4_BYTES, kind, why.mtu_bytes, quoted)
}

#[inline(always)]
fn error_v6<const QUOTED_WORDS: usize>(
    frame: Frame,
    packet: &Packet,
    offset: usize,
    why: Why,
    answer: &mut Packet,
) -> Result<(), DropReason> {
    if packet.protocol == PROTOCOL_ICMPV6 && icmp_type(frame, packet)? < ICMPV6_ERRORS_END {
        return Err(DropReason::UnknownPod);
    }
    let refused = if packet.protocol == PROTOCOL_UDP {
        ICMPV6_PORT_UNREACHABLE
    } else {
        ICMPV6_ADDRESS_UNREACHABLE
    };
    let kind = if why.is_unknown_pod() {
        refused
    } else {
        ICMPV6_TOO_BIG
    };
    let quoted = quote::<QUOTED_WORDS>(frame, offset)?;
    let payload_bytes = ICMP_BYTES + QUOTED_WORDS * 4;
    *answer = reply(packet, offset, PROTOCOL_ICMPV6, payload_bytes);
    let pseudo_header = addresses(answer) + pseudo(PROTOCOL_ICMPV6, payload_bytes as u32);
    resize(frame, offset + IPV6_BYTES + payload_bytes)?;
    write_ip(frame, answer, offset)?;
    write_icmp::<QUOTED_WORDS>(
        frame,
        offset + IPV6_BYTES,
        kind,
        why.mtu_bytes,
        quoted + pseudo_header,
    )
}

//! Places and bits in TCP, UDP and ICMP headers.

use aya_ebpf::bindings::__sk_buff;

use crate::packet::bytes::Bytes;
use crate::packet::frame::Frame;
use crate::packet::parse::{PROTOCOL_ICMP, PROTOCOL_ICMPV6, PROTOCOL_TCP, PROTOCOL_UDP};

/// Offset of the sequence number in a TCP header.
pub const TCP_SEQUENCE_OFFSET: u32 = 4;
/// Offset of the acknowledgement number in a TCP header.
pub const TCP_ACK_OFFSET: u32 = 8;
/// Offset in a TCP header of the byte whose upper half is the header's length, in words.
pub const TCP_LENGTH_OFFSET: u32 = 12;
/// Offset of the flags in a TCP header.
pub const TCP_FLAGS_OFFSET: u32 = 13;
/// Offset of the checksum in a TCP header.
pub const TCP_CHECKSUM_OFFSET: u32 = 16;
/// Offset of the checksum in a UDP header.
pub const UDP_CHECKSUM_OFFSET: u32 = 6;
/// Bytes of an ICMP error before the packet that it quotes.
pub const ICMP_BYTES: u32 = 8;

/// The sender is done.
pub const TCP_FIN: u8 = 1 << 0;
/// A connection begins.
pub const TCP_SYN: u8 = 1 << 1;
/// The connection is over at once.
pub const TCP_RST: u8 = 1 << 2;
/// The acknowledgement number counts.
pub const TCP_ACK: u8 = 1 << 4;

/// Types of ICMP errors, as bits: unreachable, time exceeded, parameter problem (RFC 792). Source quench is obsolete
/// (RFC 6633), and a redirect is valid on one link only.
const ICMP_ERRORS: u32 = 1 << 3 | 1 << 11 | 1 << 12;
/// The same, and packet too big, of ICMPv6 (RFC 4443).
const ICMPV6_ERRORS: u32 = 0b1_1110;

/// Whether an ICMP message of that type is an error, which quotes a packet.
#[inline(always)]
pub const fn is_icmp_error(is_v6: bool, kind: u8) -> bool {
    let errors = if is_v6 { ICMPV6_ERRORS } else { ICMP_ERRORS };
    kind < 32 && errors >> kind & 1 != 0
}

/// The verifier needs a limit for offsets that are no constants. Only extension headers lead beyond this one.
const DIRECT_OFFSET_MAX: u32 = 255;

/// The ports, as they stand there, and the flags of the TCP header at `offset`, without a call of a helper. `None` unless the linear
/// part holds them.
#[inline(always)]
pub fn tcp_in_place(frame: impl Bytes, offset: u32) -> Option<(u32, u8)> {
    if offset > DIRECT_OFFSET_MAX {
        return None;
    }
    let words = frame.at::<[u32; 4]>(offset as usize)?;
    // SAFETY: `at` has checked the bounds.
    Some(unsafe { ((*words)[0], ((*words)[3] >> 8) as u8) })
}

/// Reads the parts of a transport header that flow records show. The lower 32 bits are the ports as they stand there,
/// above them is [`clustermesh_ebpf_abi::FlowRecord::flags_or_type`]. A packet that is cut off is forwarded like any other; its record shows
/// nothing of this.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn flow_fields(skb: *mut __sk_buff, offset: u32, protocol: u32) -> u64 {
    let frame = Frame { skb };
    if protocol as u8 == PROTOCOL_TCP
        && let Some((ports, flags)) = tcp_in_place(frame, offset)
    {
        return u64::from(ports) | (u64::from(flags) << 32);
    }
    let mut words = [0_u32; 4];
    match protocol as u8 {
        PROTOCOL_TCP if frame.load(offset, &mut words).is_ok() => {
            u64::from(words[0]) | (u64::from((words[3] >> 8) as u8) << 32)
        }
        PROTOCOL_UDP if frame.load(offset, &mut words[0]).is_ok() => words[0].into(),
        PROTOCOL_ICMP | PROTOCOL_ICMPV6 if frame.load(offset, &mut words[0]).is_ok() => {
            u64::from(words[0] as u8) << 32
        }
        _ => 0,
    }
}

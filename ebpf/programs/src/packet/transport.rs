//! Places and bits in TCP, UDP and ICMP headers.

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

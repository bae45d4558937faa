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

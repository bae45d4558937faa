//! Places in IP headers.

use crate::packet::frame::ETHERNET_BYTES;

/// Offset of the IP header in a frame.
pub const IP_OFFSET: u32 = ETHERNET_BYTES as u32;

/// Offset of the protocol's number in an IPv4 header.
pub const V4_PROTOCOL: u32 = 9;
/// Offset of its checksum.
pub const V4_CHECKSUM: u32 = 10;
/// Offset of its source. The destination follows.
pub const V4_SOURCE: u32 = 12;
/// Offset of its destination.
pub const V4_DESTINATION: u32 = 16;

/// Offset of the next header's number in an IPv6 header.
pub const V6_PROTOCOL: u32 = 6;
/// Offset of its source. The destination follows.
pub const V6_SOURCE: u32 = 8;
/// Offset of its destination.
pub const V6_DESTINATION: u32 = 24;

/// Bytes of IPv6's fragment header.
pub const V6_FRAGMENT_BYTES: u32 = 8;
/// The fragment's offset in the first word of that header, as it stands in memory.
pub const V6_OFFSET_MASK: u32 = 0xfff8_u32.to_be();

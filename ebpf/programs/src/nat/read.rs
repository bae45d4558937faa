//! Reads the tuple for NAT: of TCP and UDP packets that are no fragments and have no IP options.

use crate::nat::{NatScratch, WHOLE};
use crate::packet::bytes::Bytes;
use crate::packet::frame::{
    ETHERNET_BYTES, ETHERTYPE_IPV4, ETHERTYPE_IPV6, IPV4_BYTES, IPV6_BYTES,
};
use crate::packet::ip::IP_OFFSET;
use crate::packet::parse::{PROTOCOL_TCP, PROTOCOL_UDP, Words, ipv4_is_fragment};
use crate::packet::transport::TCP_FLAGS_OFFSET;

/// Of a header without options.
const V4_TRANSPORT_OFFSET: u32 = (ETHERNET_BYTES + IPV4_BYTES) as u32;
const V6_TRANSPORT_OFFSET: u32 = (ETHERNET_BYTES + IPV6_BYTES) as u32;
/// Version 4, five words.
pub const PLAIN_HEADER: u8 = 0x45;

impl NatScratch {
    /// Reads a packet; false if NAT does not apply to it.
    #[inline(always)]
    pub fn read(&mut self, frame: impl Bytes, kind: u8) -> bool {
        let protocol = match frame.ethertype() {
            ETHERTYPE_IPV4 => self.read_v4(frame),
            ETHERTYPE_IPV6 => self.read_v6(frame),
            _ => return false,
        };
        self.tcp_flags = 0;
        self.fragment = WHOLE;
        match protocol {
            PROTOCOL_TCP => {
                let flags = &mut self.tcp_flags;
                let is_read = if self.is_v6 == 0 {
                    copy(frame, V4_TRANSPORT_OFFSET + TCP_FLAGS_OFFSET, flags)
                } else {
                    copy(frame, V6_TRANSPORT_OFFSET + TCP_FLAGS_OFFSET, flags)
                };
                if !is_read {
                    return false;
                }
            }
            PROTOCOL_UDP => {}
            _ => return false,
        }
        self.packet.protocol = u32::from(protocol) | (u32::from(kind) << 8);
        true
    }

    /// The protocol; 0 if the packet stays as it is.
    #[inline(always)]
    fn read_v4(&mut self, frame: impl Bytes) -> u8 {
        // SAFETY: the field is longer.
        let header = unsafe { &mut *self.header.as_mut_ptr().cast::<[u32; 6]>() };
        if !copy(frame, IP_OFFSET, header) {
            return 0;
        }
        let [first, fragment, protocol, source, destination, ports] = *header;
        if first as u8 != PLAIN_HEADER || ipv4_is_fragment(fragment) {
            return 0;
        }
        self.packet.source = Words::mapped(source);
        self.packet.destination = Words::mapped(destination);
        self.packet.ports = ports;
        self.transport_offset = V4_TRANSPORT_OFFSET;
        self.is_v6 = 0;
        (protocol >> 8) as u8
    }

    /// As [`Self::read_v4`].
    #[inline(always)]
    fn read_v6(&mut self, frame: impl Bytes) -> u8 {
        if !copy(frame, IP_OFFSET, &mut self.header) {
            return 0;
        }
        let [_, protocol, a, b, c, d, e, f, g, h, ports] = self.header;
        self.packet.source = Words([a, b, c, d]);
        self.packet.destination = Words([e, f, g, h]);
        self.packet.ports = ports;
        self.transport_offset = V6_TRANSPORT_OFFSET;
        self.is_v6 = 1;
        (protocol >> 16) as u8
    }
}

/// Copies `T` from a constant offset; false if the frame ends before. It calls a helper only beyond the linear part.
#[inline(always)]
fn copy<T: Copy>(frame: impl Bytes, offset: u32, into: &mut T) -> bool {
    let Some(from) = frame.at::<T>(offset as usize) else {
        return frame.load(offset, into).is_ok();
    };
    // SAFETY: `at` has checked the bounds, and `into` lies outside the frame.
    unsafe { core::ptr::copy_nonoverlapping(from, into, 1) };
    true
}

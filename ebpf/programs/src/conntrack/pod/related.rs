//! ICMP errors, and the connections that they are related to.
//!
//! An error's sender writes the quoted packet, so the quotation alone proves nothing. As in Linux
//! (`nf_conntrack_inet_error`), a message is related only if it has an error's type and goes to the quoted packet's
//! sender. Anybody may send one to a pod, because routers do. A pod may send one only about a packet for itself.

use super::Connection;
use crate::packet::bytes::Bytes;
use crate::packet::frame::{IPV4_BYTES, IPV6_BYTES};
use crate::packet::ip::{V6_FRAGMENT_BYTES, V6_OFFSET_MASK};
use crate::packet::parse::{
    self, FRAGMENT, Family, MAPPED_WORD, PROTOCOL_ICMP, PROTOCOL_ICMPV6, Packet, Words,
};
use crate::packet::transport::{ICMP_BYTES, is_icmp_error};
use crate::scratch::Scratch;

/// In `Key::protocol`. No entry has it.
const UNRELATED: u32 = u32::MAX;

impl Connection {
    /// Makes the key that of the connection to which an error is related. If there can be none, the key finds no entry.
    #[inline(always)]
    pub(super) fn relate(&mut self, frame: impl Bytes, packet: &Packet, is_egress: bool) {
        if !self.read_quotation(frame, packet) {
            self.key.protocol = UNRELATED;
        } else if is_egress {
            if !self.key.other.equals(&packet.source) {
                self.key.protocol = UNRELATED;
            }
            self.key.other = packet.destination;
            self.key.ports = self.key.ports.rotate_right(16);
        }
    }

    /// The quoted packet's receiver, if the packet is an ICMP error for the quoted packet's sender.
    #[inline(always)]
    pub fn quoted_receiver(&mut self, frame: impl Bytes, packet: &Packet) -> Option<&Words> {
        let is_read = !packet.later_fragment
            && self.load::<2>(frame, packet.transport_offset).is_ok()
            && self.is_error(packet)
            && self.read_quotation(frame, packet);
        is_read.then_some(&self.key.other)
    }

    /// Whether the transport header that has just been read is that of an ICMP error.
    #[inline(always)]
    pub(super) fn is_error(&self, packet: &Packet) -> bool {
        let is_v6 = packet.family == Family::V6;
        let icmp = if is_v6 {
            PROTOCOL_ICMPV6
        } else {
            PROTOCOL_ICMP
        };
        packet.protocol == icmp && is_icmp_error(is_v6, self.read[0] as u8)
    }

    /// Puts the quoted packet's receiver, protocol and ports into the key. False if the error is for somebody else than
    /// that packet's sender, or if the quotation has no transport header.
    #[inline(always)]
    fn read_quotation(&mut self, frame: impl Bytes, packet: &Packet) -> bool {
        let offset = packet.transport_offset + ICMP_BYTES;
        let found = match packet.family {
            Family::V4 => self.read_v4(frame, offset, &packet.destination),
            Family::V6 => self.read_v6(frame, offset, packet),
        };
        let Some((protocol, offset)) = found else {
            return false;
        };
        // Every error quotes 8 bytes of the payload (RFC 792).
        if self.load::<2>(frame, offset).is_err() {
            return false;
        }
        self.key.protocol = protocol.into();
        self.key.ports = self.ports(protocol);
        true
    }

    /// Returns the protocol and offset of the quoted transport header.
    #[inline(always)]
    fn read_v4(&mut self, frame: impl Bytes, offset: u32, receiver: &Words) -> Option<(u8, u32)> {
        self.load::<5>(frame, offset).ok()?;
        let [first, fragment, protocol, source, destination, ..] = self.read;
        let header_bytes = (first & 0xf) * 4;
        self.key.other = Words::mapped(destination);
        let is_usable = (first as u8) >> 4 == 4
            && header_bytes >= IPV4_BYTES as u32
            && !parse::ipv4_is_later_fragment(fragment)
            // Policies are evaluated before the 1:1 NAT of mapped addresses.
            && (source == receiver.0[3] || is_known_as(source, receiver.0[3]));
        is_usable.then_some(((protocol >> 8) as u8, offset + header_bytes))
    }

    /// As [`Self::read_v4`]. Of the extension headers only the fragment header is skipped, which path MTU discovery
    /// needs. Old kernels leave no stack for a call that walks them all.
    #[inline(always)]
    fn read_v6(&mut self, frame: impl Bytes, offset: u32, packet: &Packet) -> Option<(u8, u32)> {
        self.load::<10>(frame, offset).ok()?;
        let (r, receiver) = (&mut self.read, &packet.destination);
        // In a translated error, the quotation has the real IPv4 address at the same end. The translator checks its prefix.
        if crate::features::nat64() {
            if receiver.is_mapped() {
                (r[2], r[3], r[4]) = (0, 0, MAPPED_WORD);
            } else if packet.source.is_mapped() {
                (r[6], r[7], r[8]) = (0, 0, MAPPED_WORD);
            }
        }
        self.key.other = Words([r[6], r[7], r[8], r[9]]);
        if (r[0] as u8) >> 4 != 6 || !Words([r[2], r[3], r[4], r[5]]).equals(receiver) {
            return None;
        }
        let (next, offset) = ((r[1] >> 16) as u8, offset + IPV6_BYTES as u32);
        if next != FRAGMENT {
            return Some((next, offset));
        }
        self.load::<1>(frame, offset).ok()?;
        let is_first = self.read[0] & V6_OFFSET_MASK == 0;
        is_first.then_some((self.read[0] as u8, offset + V6_FRAGMENT_BYTES))
    }
}

/// Whether the sender of the present packet knows its receiver `pod` as `address`.
#[inline(always)]
fn is_known_as(address: u32, pod: u32) -> bool {
    Scratch::here().is_some_and(|all| address ^ pod == all.seen.mapped_bits)
}

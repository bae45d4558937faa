//! Fragments. The first one has the ports, and gets NAT as any packet. It leaves an entry by which the others follow it.
//! One that overtakes the first one is lost.

use aya_ebpf::bindings::__sk_buff;
use clustermesh_ebpf_abi::{
    CONNECTION_DSR, CONNECTION_OF_BACKEND, CONNECTION_PIECES, connection_idle_seconds,
};

use super::KNOWN;
use crate::conntrack::entry::{forget, lookup, write};
use crate::conntrack::{quiet_seconds, seconds};
use crate::nat::read::PLAIN_HEADER;
use crate::nat::{ERROR, FIRST_FRAGMENT, LATER_FRAGMENT, NatScratch, WHOLE};
use crate::packet::frame::{ETHERTYPE_IPV4, ETHERTYPE_IPV6, Frame, IPV4_BYTES, IPV6_BYTES};
use crate::packet::ip::{IP_OFFSET, V6_FRAGMENT_BYTES, V6_OFFSET_MASK, V6_SOURCE};
use crate::packet::parse::{
    FRAGMENT, PROTOCOL_ICMP, PROTOCOL_ICMPV6, PROTOCOL_TCP, PROTOCOL_UDP, Words, ipv4_is_fragment,
};
use crate::packet::transport::TCP_FLAGS_OFFSET;

/// The offset of a fragment in the second word of an IPv4 header.
const V4_OFFSET_MASK: u32 = 0x1fff_u32.to_be();
const FRAGMENTS_SECONDS: u32 = connection_idle_seconds(0, CONNECTION_PIECES, 0);

/// Reads a packet that is not [`WHOLE`]; 0 = it is no fragment of TCP or UDP, and no ICMP either.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn snat_read_rare(skb: *mut __sk_buff, kind: u32) -> u32 {
    let frame = Frame { skb };
    let Some(scratch) = NatScratch::here() else {
        return 0;
    };
    let ethertype = frame.protocol();
    if frame.has_vlan_tag() || (ethertype != ETHERTYPE_IPV4 && ethertype != ETHERTYPE_IPV6) {
        return 0;
    }
    scratch.is_v6 = (ethertype == ETHERTYPE_IPV6).into();
    let protocol = scratch.read_header(frame, IP_OFFSET);
    scratch.packet.protocol = u32::from(protocol) | (kind << 8);
    scratch.tcp_flags = 0;
    let ports = scratch.transport_offset;
    let is_read = match (protocol, scratch.fragment) {
        (PROTOCOL_TCP | PROTOCOL_UDP, LATER_FRAGMENT) => true,
        (PROTOCOL_UDP, FIRST_FRAGMENT) => frame.load(ports, &mut scratch.packet.ports).is_ok(),
        (PROTOCOL_TCP, FIRST_FRAGMENT) => {
            let flags = frame.load(ports + TCP_FLAGS_OFFSET, &mut scratch.tcp_flags);
            flags.is_ok() && frame.load(ports, &mut scratch.packet.ports).is_ok()
        }
        (PROTOCOL_ICMP, WHOLE) if scratch.is_v6 == 0 => return ERROR.into(),
        (PROTOCOL_ICMPV6, WHOLE) if scratch.is_v6 != 0 => return ERROR.into(),
        _ => false,
    };
    if is_read { scratch.fragment.into() } else { 0 }
}

/// Lets the other fragments follow the first one, whose NAT is in `to`. Or makes sure that they follow no earlier datagram
/// with the same number.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn snat_first_fragment(has_nat: u32) -> u32 {
    let Some(scratch) = NatScratch::here() else {
        return 0;
    };
    scratch.name_datagram();
    scratch.back = scratch.to;
    scratch.back.flags = 0;
    if has_nat == 0 {
        forget(&scratch.reply_key, &scratch.back);
        return 0;
    }
    scratch.back.tag = scratch.reply_key.tag();
    scratch.back.seen_seconds = seconds();
    write(&scratch.reply_key, &scratch.back, 0).into()
}

/// Copies the NAT of the first fragment into `to`; 0 = it has had none.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn snat_later_fragment() -> u32 {
    let Some(scratch) = NatScratch::here() else {
        return 0;
    };
    scratch.name_datagram();
    let is_known = lookup(&scratch.reply_key, &mut scratch.to)
        && quiet_seconds(scratch.to.seen_seconds, seconds()) <= FRAGMENTS_SECONDS;
    if is_known { KNOWN } else { 0 }
}

impl NatScratch {
    /// Puts the key that all fragments of the packet's datagram have into `reply_key`.
    #[inline(always)]
    fn name_datagram(&mut self) {
        self.reply_key = self.packet;
        self.reply_key.ports = self.datagram;
        // Egress SNAT and both sides of a service look at the same packets, and each must find only its own.
        let kind = self.packet.protocol >> 8;
        let side = if kind <= CONNECTION_OF_BACKEND.into() || kind >= CONNECTION_DSR.into() {
            kind << 24
        } else {
            0
        };
        self.reply_key.protocol =
            (self.packet.protocol & 0xff) | (u32::from(CONNECTION_PIECES) << 8) | side;
    }

    /// Reads the IP header at `offset`, of the family in `is_v6`: addresses, `fragment`, `datagram` and `transport_offset`. Gives the
    /// protocol; 0 if NAT does not apply to the header.
    #[inline(always)]
    pub(super) fn read_header(&mut self, frame: Frame, offset: u32) -> u8 {
        self.fragment = WHOLE;
        if self.is_v6 == 0 {
            // SAFETY: the field is longer.
            let header = unsafe { &mut *self.header.as_mut_ptr().cast::<[u32; 5]>() };
            if frame.load(offset, header).is_err() || header[0] as u8 != PLAIN_HEADER {
                return 0;
            }
            let [_, fragment, protocol, source, destination] = *header;
            self.packet.source = Words::mapped(source);
            self.packet.destination = Words::mapped(destination);
            self.transport_offset = offset + IPV4_BYTES as u32;
            if ipv4_is_fragment(fragment) {
                self.datagram = fragment & 0xffff;
                self.fragment = position(fragment & V4_OFFSET_MASK);
            }
            return (protocol >> 8) as u8;
        }
        // SAFETY: the addresses lie next to each other.
        let addresses = unsafe { &mut *(&raw mut self.packet.source).cast::<[u32; 8]>() };
        // SAFETY: the field is longer.
        let words = unsafe { &mut *self.header.as_mut_ptr().cast::<[u32; 2]>() };
        if frame.load(offset, words).is_err() || frame.load(offset + V6_SOURCE, addresses).is_err()
        {
            return 0;
        }
        self.transport_offset = offset + IPV6_BYTES as u32;
        let protocol = (words[1] >> 16) as u8;
        if protocol != FRAGMENT {
            return protocol;
        }
        if frame.load(self.transport_offset, words).is_err() {
            return 0;
        }
        self.transport_offset += V6_FRAGMENT_BYTES;
        self.datagram = words[1];
        self.fragment = position(words[0] & V6_OFFSET_MASK);
        words[0] as u8
    }
}

#[inline(always)]
const fn position(offset: u32) -> u8 {
    if offset == 0 {
        FIRST_FRAGMENT
    } else {
        LATER_FRAGMENT
    }
}

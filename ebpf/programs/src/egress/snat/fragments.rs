//! Fragments. The first one has the ports, and is translated as any packet. It leaves an entry by which the others follow it.
//! One that overtakes the first one is lost.

use aya_ebpf::bindings::__sk_buff;
use clustermesh_ebpf_abi::{CONNECTION_PIECES, connection_idle_seconds};

use super::KNOWN;
use crate::conntrack::entry::{forget, recall, write};
use crate::conntrack::{quiet_seconds, seconds};
use crate::nat::read::PLAIN_HEADER;
use crate::nat::{BalanceRoom, ERROR, FIRST_PIECE, LATER_PIECE, WHOLE};
use crate::packet::frame::{ETHERTYPE_IPV4, ETHERTYPE_IPV6, Frame, IPV4_BYTES, IPV6_BYTES};
use crate::packet::ip::{IP_OFFSET, V6_FRAGMENT_BYTES, V6_OFFSET_MASK, V6_SOURCE};
use crate::packet::parse::{
    FRAGMENT, PROTOCOL_ICMP, PROTOCOL_ICMPV6, PROTOCOL_TCP, PROTOCOL_UDP, Words, ipv4_is_fragment,
};
use crate::packet::transport::TCP_FLAGS_OFFSET;

/// The offset of a fragment in the second word of an IPv4 header.
const V4_OFFSET_MASK: u32 = 0x1fff_u32.to_be();
const PIECES_SECONDS: u32 = connection_idle_seconds(0, CONNECTION_PIECES, 0);

/// Reads a packet that is not [`WHOLE`]; 0 = it is no fragment of TCP or UDP, and no ICMP either.
#[unsafe(no_mangle)]
#[inline(never)]
pub(super) extern "C" fn outwards_read_rare(skb: *mut __sk_buff, kind: u32) -> u32 {
    let frame = Frame { skb };
    let Some(room) = BalanceRoom::here() else {
        return 0;
    };
    let ethertype = frame.protocol();
    if frame.has_vlan_tag() || (ethertype != ETHERTYPE_IPV4 && ethertype != ETHERTYPE_IPV6) {
        return 0;
    }
    room.is_v6 = (ethertype == ETHERTYPE_IPV6).into();
    let protocol = room.read_header(frame, IP_OFFSET);
    room.packet.protocol = u32::from(protocol) | (kind << 8);
    room.tcp_flags = 0;
    let ports = room.transport_offset;
    let is_read = match (protocol, room.piece) {
        (PROTOCOL_TCP | PROTOCOL_UDP, LATER_PIECE) => true,
        (PROTOCOL_UDP, FIRST_PIECE) => frame.load(ports, &mut room.packet.ports).is_ok(),
        (PROTOCOL_TCP, FIRST_PIECE) => {
            let flags = frame.load(ports + TCP_FLAGS_OFFSET, &mut room.tcp_flags);
            flags.is_ok() && frame.load(ports, &mut room.packet.ports).is_ok()
        }
        (PROTOCOL_ICMP, WHOLE) if room.is_v6 == 0 => return ERROR.into(),
        (PROTOCOL_ICMPV6, WHOLE) if room.is_v6 != 0 => return ERROR.into(),
        _ => false,
    };
    if is_read { room.piece.into() } else { 0 }
}

/// Lets the other fragments follow the first one, whose translation is in `to`. Or makes sure that they follow no earlier datagram
/// with the same number.
#[unsafe(no_mangle)]
#[inline(never)]
pub(super) extern "C" fn outwards_first(is_translated: u32) -> u32 {
    let Some(room) = BalanceRoom::here() else {
        return 0;
    };
    room.name_datagram();
    room.back = room.to;
    room.back.flags = 0;
    if is_translated == 0 {
        forget(&room.answer, &room.back);
        return 0;
    }
    room.back.tag = room.answer.tag();
    room.back.seen_seconds = seconds();
    write(&room.answer, &room.back, 0).into()
}

/// Copies the translation of the first fragment into `to`; 0 = it has had none.
#[unsafe(no_mangle)]
#[inline(never)]
pub(super) extern "C" fn outwards_later() -> u32 {
    let Some(room) = BalanceRoom::here() else {
        return 0;
    };
    room.name_datagram();
    let is_known = recall(&room.answer, &mut room.to)
        && quiet_seconds(room.to.seen_seconds, seconds()) <= PIECES_SECONDS;
    if is_known { KNOWN } else { 0 }
}

impl BalanceRoom {
    /// Puts the key that all fragments of the packet's datagram have into `answer`.
    #[inline(always)]
    fn name_datagram(&mut self) {
        self.answer = self.packet;
        self.answer.ports = self.datagram;
        self.answer.protocol = (self.packet.protocol & 0xff) | (u32::from(CONNECTION_PIECES) << 8);
    }

    /// Reads the IP header at `offset`, of the family in `is_v6`: addresses, `piece`, `datagram` and `transport_offset`. Gives the
    /// protocol; 0 if the header is none that is translated.
    #[inline(always)]
    pub(super) fn read_header(&mut self, frame: Frame, offset: u32) -> u8 {
        self.piece = WHOLE;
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
                self.piece = piece(fragment & V4_OFFSET_MASK);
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
        self.piece = piece(words[0] & V6_OFFSET_MASK);
        words[0] as u8
    }
}

#[inline(always)]
const fn piece(offset: u32) -> u8 {
    if offset == 0 {
        FIRST_PIECE
    } else {
        LATER_PIECE
    }
}

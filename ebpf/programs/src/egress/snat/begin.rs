//! New connections through this gateway: they get an address and a port, or are left to netfilter.

use core::sync::atomic::{Ordering, compiler_fence};

use aya_ebpf::bindings::__sk_buff;
use clustermesh_ebpf_abi::{
    CONNECTION_STACKS, EGRESS_ADDRESS_MASK, EGRESS_ADDRESS_SHIFT, ENDPOINT_HOST, NOTICE_BEGUN,
    OUTWARDS_PORTS, SourceKey,
};

use super::{events, outwards_route};
use crate::conntrack::entry::write;
use crate::conntrack::{self, seconds};
use crate::forward::route::endpoint;
use crate::maps::{CONFIG, SOURCES};
use crate::nat::BalanceRoom;
use crate::nat::session::PORT_TRIES_MAX;
use crate::packet::frame::Frame;
use crate::packet::parse::Words;

/// Source ports below it are privileged.
const UNPRIVILEGED_FIRST: u16 = 1_024;
/// Every route takes that (RFC 791).
const PACKET_BYTES_MIN: u32 = 68;

/// Makes the entries of the packet's connection, and finds its route. False: netfilter is to translate it.
#[inline(always)]
pub(super) fn begin(skb: *mut __sk_buff) -> bool {
    let mut packet_bytes = 0;
    if outwards_route(skb, PACKET_BYTES_MIN) != 0 {
        packet_bytes = outwards_source(skb);
    }
    if packet_bytes != 0
        && outwards_route(skb, packet_bytes) != 0
        && has_port()
        && outwards_begun() != 0
    {
        return true;
    }
    outwards_decline();
    false
}

/// Puts the connection's address into `to`. Gives the size of packets that its route must take; 0 = there is no address for it.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn outwards_source(skb: *mut __sk_buff) -> u32 {
    let Some(room) = BalanceRoom::here() else {
        return 0;
    };
    if u16::from_be(room.packet.ports as u16) < UNPRIVILEGED_FIRST
        // The host's sockets expect their answers from netfilter.
        || endpoint(&room.packet.source).is_some_and(|found| found.flags & ENDPOINT_HOST != 0)
    {
        return 0;
    }
    let key = source_key(skb, room);
    room.to.ifindex = key.ifindex;
    let Some(source) = SOURCES.get_ptr(&key) else {
        return 0;
    };
    // SAFETY: the entry may be used anew meanwhile, which its key shows.
    unsafe {
        room.to.source = Words::from_value(&(*source).address).0;
        let packet_bytes = (*source).packet_bytes;
        compiler_fence(Ordering::Acquire);
        let is_own = (&raw const (*source).key).read_volatile() == key;
        if is_own { packet_bytes } else { 0 }
    }
}

/// Whether a connection may go on by the device in `route`, which is not its first one. The address of a device is of no use on
/// another one. One that a policy gives is, if the programs translate answers there.
#[inline(always)]
pub(super) fn may_move(skb: *mut __sk_buff, room: &BalanceRoom) -> bool {
    let key = source_key(skb, room);
    key.number != 0 && SOURCES.get_ptr(&key).is_some()
}

#[inline(always)]
fn source_key(skb: *mut __sk_buff, room: &BalanceRoom) -> SourceKey {
    let number = (Frame { skb }.mark() & EGRESS_ADDRESS_MASK) >> EGRESS_ADDRESS_SHIFT;
    SourceKey {
        ifindex: room.route.ifindex,
        number: number as u16,
        is_v6: room.is_v6.into(),
    }
}

/// The loop is here, so that the verifier walks one attempt only.
#[inline(always)]
fn has_port() -> bool {
    for attempt in 0..PORT_TRIES_MAX {
        if outwards_port(attempt) != 0 {
            return true;
        }
    }
    false
}

/// Tries a port, and writes the entry of the answers; 0 = it is taken, or there is no room.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn outwards_port(attempt: u32) -> u32 {
    let (Some(room), Some(config)) = (BalanceRoom::here(), CONFIG.get(0)) else {
        return 0;
    };
    let now = seconds();
    if conntrack::is_full(now) || !events::has_room() {
        return 0;
    }
    room.to.destination = room.packet.destination.0;
    room.to.ports = room.packet.ports;
    room.to.list_id = 0;
    // They belong to the hash by which a port is chosen.
    room.service = [0; 5];
    room.is_sticky = 0;
    room.keeps_client = 0;
    room.try_port(attempt, config.host_ifindex, now, OUTWARDS_PORTS)
        .into()
}

/// Writes the other entry, and tells the log; 0 = there is no memory.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn outwards_begun() -> u32 {
    let Some(room) = BalanceRoom::here() else {
        return 0;
    };
    let now = room.back.seen_seconds;
    if !room.note_first(now) {
        return 0;
    }
    room.tell(NOTICE_BEGUN, 0, now);
    1
}

/// Remembers that the connection is netfilter's. Otherwise its next packet might find a port here, and the receiver would see two.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn outwards_decline() -> u32 {
    let Some(room) = BalanceRoom::here() else {
        return 0;
    };
    room.to.tag = room.packet.tag();
    room.to.seen_seconds = seconds();
    room.to.list_id = 0;
    room.to.flags = CONNECTION_STACKS;
    write(&room.packet, &room.to, 0).into()
}

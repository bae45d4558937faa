//! New connections through this gateway: they get an address and a port, or are left to netfilter.

use core::sync::atomic::{Ordering, compiler_fence};

use aya_ebpf::bindings::__sk_buff;
use clustermesh_ebpf_abi::{
    CONNECTION_STACKS, EGRESS_ADDRESS_MASK, EGRESS_ADDRESS_SHIFT, ENDPOINT_HOST, NOTICE_BEGUN,
    OUTWARDS_PORTS, SourceKey,
};

use super::{events, snat_route};
use crate::conntrack::entry::write;
use crate::conntrack::{self, seconds};
use crate::lookup::endpoint;
use crate::maps::{CONFIG, SOURCES};
use crate::nat::NatScratch;
use crate::nat::session::PORT_TRIES_MAX;
use crate::packet::frame::Frame;
use crate::packet::parse::Words;

/// Source ports below it are privileged.
const UNPRIVILEGED_FIRST: u16 = 1_024;
/// Every route takes that (RFC 791).
const PACKET_BYTES_MIN: u32 = 68;

/// Makes the entries of the packet's connection, and finds its route. False: netfilter is to do its SNAT.
#[inline(always)]
pub(super) fn begin(skb: *mut __sk_buff) -> bool {
    let mut packet_bytes = 0;
    if snat_route(skb, PACKET_BYTES_MIN) != 0 {
        packet_bytes = snat_source(skb);
    }
    if packet_bytes != 0 && snat_route(skb, packet_bytes) != 0 && has_port() && snat_begun() != 0 {
        return true;
    }
    snat_decline();
    false
}

/// Puts the connection's address into `to`. Gives the size of packets that its route must take; 0 = there is no address for it.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn snat_source(skb: *mut __sk_buff) -> u32 {
    let Some(scratch) = NatScratch::here() else {
        return 0;
    };
    if u16::from_be(scratch.packet.ports as u16) < UNPRIVILEGED_FIRST
        // The host's sockets expect their replies from netfilter.
        || endpoint(&scratch.packet.source).is_some_and(|found| found.flags & ENDPOINT_HOST != 0)
    {
        return 0;
    }
    let key = source_key(skb, scratch);
    scratch.to.ifindex = key.ifindex;
    let Some(source) = SOURCES.get_ptr(&key) else {
        return 0;
    };
    // SAFETY: the entry may be used anew meanwhile, which its key shows.
    unsafe {
        scratch.to.source = Words::from_value(&(*source).address).0;
        let packet_bytes = (*source).packet_bytes;
        compiler_fence(Ordering::Acquire);
        let is_own = (&raw const (*source).key).read_volatile() == key;
        if is_own { packet_bytes } else { 0 }
    }
}

/// Whether a connection may go on by the device in `route`, which is not its first one. The address of a device is of no use on
/// another one. One that a policy gives is, if the programs do reverse NAT there.
#[inline(always)]
pub(super) fn may_move(skb: *mut __sk_buff, scratch: &NatScratch) -> bool {
    let key = source_key(skb, scratch);
    key.number != 0 && SOURCES.get_ptr(&key).is_some()
}

#[inline(always)]
fn source_key(skb: *mut __sk_buff, scratch: &NatScratch) -> SourceKey {
    let number = (Frame { skb }.mark() & EGRESS_ADDRESS_MASK) >> EGRESS_ADDRESS_SHIFT;
    SourceKey {
        ifindex: scratch.route.ifindex,
        number: number as u16,
        is_v6: scratch.is_v6.into(),
    }
}

/// The loop is here, so that the verifier walks one attempt only.
#[inline(always)]
fn has_port() -> bool {
    for attempt in 0..PORT_TRIES_MAX {
        if snat_port(attempt) != 0 {
            return true;
        }
    }
    false
}

/// Tries a port, and writes the entry of the replies; 0 = it is taken, or the table or the ring is full.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn snat_port(attempt: u32) -> u32 {
    let (Some(scratch), Some(config)) = (NatScratch::here(), CONFIG.get(0)) else {
        return 0;
    };
    let now = seconds();
    if conntrack::is_full(now) || !events::has_capacity() {
        return 0;
    }
    scratch.to.destination = scratch.packet.destination.0;
    scratch.to.ports = scratch.packet.ports;
    scratch.to.set_unreported_bytes(0);
    // They belong to the hash by which a port is chosen.
    scratch.service = [0; 5];
    scratch.affinity_seconds = 0;
    scratch.keeps_client = 0;
    scratch
        .try_port(attempt, config.host_ifindex, now, OUTWARDS_PORTS)
        .into()
}

/// Writes the other entry, and reports the connection; 0 = there is no memory.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn snat_begun() -> u32 {
    let Some(scratch) = NatScratch::here() else {
        return 0;
    };
    let now = scratch.back.seen_seconds;
    if !scratch.note_first(now) {
        return 0;
    }
    scratch.report(NOTICE_BEGUN, 0, now);
    1
}

/// Remembers that the connection is netfilter's. Otherwise its next packet might find a port here, and the receiver would see two.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn snat_decline() -> u32 {
    let Some(scratch) = NatScratch::here() else {
        return 0;
    };
    scratch.to.tag = scratch.packet.tag();
    scratch.to.seen_seconds = seconds();
    scratch.to.set_unreported_bytes(0);
    scratch.to.flags = CONNECTION_STACKS;
    write(&scratch.packet, &scratch.to, 0).into()
}

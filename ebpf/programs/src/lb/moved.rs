//! Moves a retransmitted SYN to another backend. Such a connection has sent no data, so any backend may take it. [`refusal`] makes
//! a client retransmit a SYN that was refused.
//!
//! This file is for the sockets of pods and VMs, and [`external`] for clients that get their backend by packets.
//!
//! The socket keeps the backend that `connect()` chose. So a moved connection is a NAT session for all its life:
//!
//! ```text
//! pod ─▶ from_pod: retransmitted SYN? select, DNAT ─▶ policies ─▶ new backend
//! new backend ─▶ policies ─▶ reverse NAT ─▶ pod
//! ```
//!
//! The source port changes too, because the pod may have another connection from that port to the new backend. If the first
//! backend answers after all and the pod accepts that, the session is deleted.
//!
//! [`MOVED_PORTS`] spares other connections the conntrack lookups.

pub mod direct;
pub mod external;
mod handshakes;
pub mod refusal;
mod select;

use aya_ebpf::bindings::__sk_buff;
use aya_ebpf::helpers::generated::{bpf_get_socket_cookie, bpf_sk_fullsock, bpf_tcp_sock};
use clustermesh_ebpf_abi::{
    CONNECTION_ASKED, CONNECTION_ENDED, CONNECTION_MOVED, CONNECTION_MOVED_REPLY,
    CONNECTION_UNCONFIRMED, MOVED_ANY_SLOT, MOVED_IDLE_SECONDS, MOVED_SLOT_SCANS, OUTWARDS_PORTS,
    moved_slot,
};

use crate::conntrack::entry::{Key, Value, forget, lookup, lookup_entry};
use crate::conntrack::{self, quiet_seconds, seconds};
use crate::egress::snat::{fragments, icmp};
use crate::maps::{BEGUN, MOVED_PORTS, OVERFLOW};
use crate::nat::session::PORT_TRIES_MAX;
use crate::nat::{ERROR, NatScratch};
use crate::packet::frame::Frame;
use crate::packet::parse::{PROTOCOL_TCP, Words};
use crate::packet::transport::{TCP_ACK, TCP_ACK_OFFSET, TCP_SEQUENCE_OFFSET, TCP_SYN};
use crate::scratch::{Scratch, Seen};
use crate::verdict::count_move;
use refusal::Fingerprint;

/// An IPv6 header, and a TCP header with all options. A longer packet is no SYN, or one with data.
const SYN_BYTES_MAX: u32 = 100;

/// Results of [`moved_syn`].
const STAYS: u32 = 0;
const IS_RETRANSMITTED: u32 = 1;
const NEEDS_PORT: u32 = 2;

/// Results of [`transmission`].
const UNMOVABLE: u32 = 0;
const FIRST: u32 = 1;
const SECOND: u32 = 2;
const LATER: u32 = 3;

/// Applies NAT to a pod's or VM's packet and to `seen`, if its connection is moved now or has been. The source must have been checked.
///
/// A new connection for which `is_port_barred` is not 0 keeps its destination, and gets another source port.
#[inline(always)]
pub fn request(frame: Frame, seen: &mut Seen, is_port_barred: impl FnOnce() -> u32) {
    if seen.packet.protocol != PROTOCOL_TCP {
        return;
    }
    let skb = frame.skb;
    if seen.packet.length_bytes <= SYN_BYTES_MAX && seen.packet.begins() {
        let outcome = moved_syn(skb, is_port_barred());
        let needs_port =
            outcome == NEEDS_PORT || (outcome == IS_RETRANSMITTED && select::another(skb));
        if needs_port
            && (0..PORT_TRIES_MAX).any(|attempt| moved_settle(attempt) != 0)
            && outcome == IS_RETRANSMITTED
        {
            moved_count();
        }
    }
    if is_marked(MOVED_ANY_SLOT) {
        moved_request(skb);
    }
}

/// Applies reverse NAT to a packet for a pod or VM, if it is a reply of a moved connection or an ICMP error about one.
#[inline(always)]
pub fn reply(frame: Frame) {
    let (skb, kind) = (frame.skb, CONNECTION_MOVED_REPLY);
    if is_marked(MOVED_ANY_SLOT)
        && moved_reply(skb) == 0
        && fragments::snat_read_rare(skb, kind.into()) == u32::from(ERROR)
    {
        icmp::rewrite(skb, kind, false);
    }
}

/// False if no moved connection has this port of a pod, before or after its NAT.
#[inline(always)]
pub fn may_have_port(port: u16) -> bool {
    is_marked(MOVED_ANY_SLOT) && is_marked(moved_slot(port))
}

/// Classifies a SYN. A new connection deletes the session of an earlier one with its ports.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn moved_syn(skb: *mut __sk_buff, is_port_barred: u32) -> u32 {
    let Some(scratch) = NatScratch::here() else {
        return STAYS;
    };
    if !scratch.read(Frame { skb }, CONNECTION_MOVED) {
        return STAYS;
    }
    let is_retransmitted = moved_transmission(skb) >= SECOND;
    if !is_retransmitted && is_port_barred == 0 && !is_marked(MOVED_ANY_SLOT) {
        return STAYS;
    }
    let now = seconds();
    let is_known = lookup(&scratch.packet, &mut scratch.to);
    if is_retransmitted {
        scratch.failed = [scratch.packet.destination.0; 2];
        if is_known && is_alive(&scratch.to, now) {
            scratch.failed[1] = scratch.to.destination;
            if scratch.lookup_other_side() && scratch.back.flags & CONNECTION_ASKED == 0 {
                return STAYS;
            }
        }
        return IS_RETRANSMITTED;
    }
    if is_known {
        scratch.forget_earlier(now);
    }
    // A pod with a wide range of ephemeral ports may choose one that a moved connection to this destination has.
    scratch.to.source = scratch.packet.source.0;
    scratch.to.destination = scratch.packet.destination.0;
    scratch.to.ports = scratch.packet.ports;
    scratch.make_reply_key();
    if is_port_barred != 0
        || (lookup(&scratch.reply_key, &mut scratch.back) && is_alive(&scratch.back, now))
    {
        return NEEDS_PORT;
    }
    STAYS
}

/// As [`transmission`], and keeps [`refusal`]'s note of the SYN in [`NatScratch::packet`] up to date.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn moved_transmission(skb: *mut __sk_buff) -> u32 {
    let found = transmission(skb);
    let Some(scratch) = NatScratch::here().filter(|_| found != UNMOVABLE) else {
        return UNMOVABLE;
    };
    scratch.read_syn(Frame { skb });
    let Key {
        source,
        destination,
        ports,
        ..
    } = &scratch.packet;
    let syn = Fingerprint::of(&source.0, &destination.0, *ports, scratch.sequence);
    // SAFETY: the context is valid.
    let cookie = unsafe { bpf_get_socket_cookie(skb.cast()) };
    if found == FIRST {
        syn.note(cookie, handshakes::now_us());
    } else {
        syn.stop_timing(cookie);
    }
    if found == SECOND {
        handshakes::handshake_count(cookie, 0, 0);
    }
    found
}

/// Whether the packet's socket has retransmitted. One that has sent data is [`UNMOVABLE`]: TCP Fast Open sends data with the first
/// SYN only.
#[inline(always)]
fn transmission(skb: *mut __sk_buff) -> u32 {
    // SAFETY: the context is valid, and each pointer is checked. A packet keeps its socket across a veth pair.
    unsafe {
        let socket = (&raw const (*skb).__bindgen_anon_2.sk).read_volatile();
        if socket.is_null() {
            return UNMOVABLE;
        }
        let socket = bpf_sk_fullsock(socket);
        if socket.is_null() {
            return UNMOVABLE;
        }
        let tcp = bpf_tcp_sock(socket);
        if tcp.is_null() || (&raw const (*tcp).data_segs_out).read_volatile() != 0 {
            UNMOVABLE
        } else {
            match (&raw const (*tcp).total_retrans).read_volatile() {
                0 => FIRST,
                1 => SECOND,
                _ => LATER,
            }
        }
    }
}

/// One attempt to open a session to the destination in [`NatScratch::to`]; 0 = the port is taken.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn moved_settle(attempt: u32) -> u32 {
    let Some(scratch) = NatScratch::here() else {
        return 0;
    };
    let now = seconds();
    scratch.to.source = scratch.packet.source.0;
    scratch.keeps_client = 0;
    // These ports are below Linux's default ephemeral ones.
    if !scratch.try_port(attempt, 0, now, OUTWARDS_PORTS) {
        return 0;
    }
    if scratch.is_pods_own_port() {
        forget(&scratch.reply_key, &scratch.back);
        return 0;
    }
    scratch.to.ifindex = 0;
    scratch.mark_ports();
    scratch.note_first(now);
    1
}

/// Counts the move to the backend in [`NatScratch::to`].
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn moved_count() -> u32 {
    if let Some(scratch) = NatScratch::here() {
        count_move(&scratch.to.destination, scratch.to.ports);
    }
    1
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn moved_request(skb: *mut __sk_buff) -> u32 {
    let frame = Frame { skb };
    let (Some(scratch), Some(shared)) = (NatScratch::here(), Scratch::here()) else {
        return 0;
    };
    if !scratch.read(frame, CONNECTION_MOVED)
        || !is_marked(moved_slot(scratch.packet.ports as u16))
        || !lookup(&scratch.packet, &mut scratch.to)
    {
        return 0;
    }
    let now = seconds();
    if !scratch.is_unchanged(now) {
        if !is_alive(&scratch.to, now) || !scratch.lookup_other_side() {
            forget(&scratch.packet, &scratch.to);
            return 0;
        }
        if scratch.acknowledges_first_backend(frame) {
            scratch.forget_session();
            return 0;
        }
        if !scratch.begins() {
            scratch.note_both(now, scratch.end());
        }
        scratch.mark_ports();
    }
    // Only a lack of memory makes this fail. The checksum is wrong then, and TCP retransmits.
    scratch.rewrite(frame);
    shared.seen.packet.destination = Words(scratch.to.destination);
    if shared.seen.ports != 0 {
        shared.seen.ports = scratch.to.ports;
    }
    1
}

/// Returns 0 if the packet is neither TCP nor UDP.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn moved_reply(skb: *mut __sk_buff) -> u32 {
    let frame = Frame { skb };
    let Some(scratch) = NatScratch::here() else {
        return 0;
    };
    if !scratch.read(frame, CONNECTION_MOVED_REPLY) {
        return 0;
    }
    if !scratch.is_tcp() || !is_marked(moved_slot((scratch.packet.ports >> 16) as u16)) {
        return 1;
    }
    let Some(entry) = lookup_entry(&scratch.packet, &mut scratch.to) else {
        return 1;
    };
    let now = seconds();
    if !is_alive(&scratch.to, now) {
        return 1;
    }
    let mut sequence = 0_u32;
    let offset = scratch.transport_offset + TCP_SEQUENCE_OFFSET;
    if scratch.tcp_flags & TCP_SYN != 0 && frame.load(offset, &mut sequence).is_ok() {
        // SAFETY: the entry is there; a whole word.
        unsafe { (*entry).by_kind = u32::from_be(sequence).wrapping_add(1) };
    }
    scratch.note_reply(now);
    scratch.rewrite(frame);
    1
}

impl NatScratch {
    /// Whether the pod completes the handshake with a SYN-ACK that the new backend has not sent. The entry of the replies is in `back`.
    #[inline(always)]
    fn acknowledges_first_backend(&self, frame: Frame) -> bool {
        let flags = self.back.flags;
        if self.tcp_flags & TCP_ACK == 0 || flags & (CONNECTION_ASKED | CONNECTION_UNCONFIRMED) == 0
        {
            return false;
        }
        let mut acknowledged = 0_u32;
        let _ = frame.load(self.transport_offset + TCP_ACK_OFFSET, &mut acknowledged);
        flags & CONNECTION_ASKED != 0 || u32::from_be(acknowledged) != self.back.by_kind
    }

    /// Deletes both entries, which are in `to` and `back`.
    #[inline(always)]
    fn forget_session(&self) {
        forget(&self.reply_key, &self.back);
        forget(&self.packet, &self.to);
    }

    /// Whether conntrack knows a connection of the pod with the ports in `reply_key`.
    #[inline(always)]
    fn is_pods_own_port(&self) -> bool {
        let Some(shared) = Scratch::here() else {
            return false;
        };
        let connection = &mut shared.connection;
        connection.name_tcp(&self.reply_key);
        conntrack::entry(connection.as_key(), true).is_some()
            || BEGUN.get_ptr(connection.as_key()).is_some()
            || OVERFLOW.get_ptr(connection.as_key()).is_some()
    }

    #[inline(always)]
    fn mark_ports(&self) {
        mark(moved_slot(self.packet.ports as u16));
        mark(moved_slot(self.to.ports as u16));
        mark(MOVED_ANY_SLOT);
    }
}

/// Whether an entry still counts. One that is not established expires before its ports lose their mark. Otherwise a later mark
/// would apply it to another connection.
#[inline(always)]
fn is_alive(entry: &Value, now: u32) -> bool {
    entry.flags & (CONNECTION_ASKED | CONNECTION_UNCONFIRMED | CONNECTION_ENDED) == 0
        || quiet_seconds(entry.seen_seconds, now) <= MOVED_IDLE_SECONDS
}

#[inline(always)]
fn is_marked(slot: u32) -> bool {
    MOVED_PORTS.get(slot).is_some_and(|scans| *scans != 0)
}

#[inline(always)]
fn mark(slot: u32) {
    if let Some(scans) = MOVED_PORTS.get_ptr_mut(slot) {
        // SAFETY: one number. It is written only if it differs, so that CPUs keep sharing its cache line.
        unsafe {
            if *scans != MOVED_SLOT_SCANS {
                *scans = MOVED_SLOT_SCANS;
            }
        }
    }
}

//! Moves the SYNs of clients that get their backend by packets. They have a NAT session anyway, so a move replaces that.
//!
//! The client's entry has the sequence number of its SYN, by which a retransmission differs from a new connection. It has the
//! complement if that SYN had data, because the retransmission has none (RFC 7413, 4.2.2).
//!
//! For direct server return, see [`super::direct`].

use aya_ebpf::bindings::__sk_buff;
use clustermesh_ebpf_abi::{
    CONNECTION_ASKED, CONNECTION_ENDED, CONNECTION_UNCONFIRMED, FRONTEND_RETRIES, OUTSIDE_DSR,
};

use super::refusal::Fingerprint;
use super::{moved_count, select};
use crate::conntrack::entry::{lookup, note};
use crate::conntrack::seconds;
use crate::maps::CONFIG;
use crate::nat::NatScratch;
use crate::packet::frame::Frame;

/// A result of [`moved_session`], above all lengths of lists.
const KEEPS: u32 = u32::MAX;

/// Puts the session for a retransmitted SYN into [`NatScratch::to`]. False: it has none any more, and is to be treated as a first one.
#[inline(always)]
pub fn continues(skb: *mut __sk_buff) -> bool {
    let count = moved_session();
    if count == KEEPS
        || (count != 0 && select::replace(count) && moved_open(skb) != 0 && moved_count() != 0)
    {
        return true;
    }
    moved_close();
    false
}

/// Notes the first SYN of the session in [`NatScratch::to`], so that its refusal can be retried.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn moved_begin() -> u32 {
    if let Some(scratch) = NatScratch::here() {
        scratch.translated_syn().note(0, 0);
    }
    0
}

/// Decides on the session in [`NatScratch::to`]: [`KEEPS`], or the length of the list in which to find another backend.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn moved_session() -> u32 {
    let Some(scratch) = NatScratch::here() else {
        return 0;
    };
    scratch.translated_syn().forget();
    if !scratch.lookup_other_side() {
        return 0;
    }
    let flags = scratch.back.flags;
    if scratch.to.by_kind != scratch.sequence {
        return KEEPS;
    }
    if flags & (CONNECTION_ASKED | CONNECTION_ENDED) == 0 {
        // The SYN-ACK may still reach the client. If the backend does not answer again, the next retransmission moves.
        if flags & CONNECTION_UNCONFIRMED != 0 {
            note(
                &scratch.reply_key,
                &mut scratch.back,
                seconds(),
                CONNECTION_ASKED,
            );
        }
        return KEEPS;
    }
    scratch.failed = [scratch.to.destination; 2];
    let count = scratch.take_list();
    // Session affinity moves the client when its backend has left the list.
    if scratch.affinity_seconds == 0 {
        count
    } else {
        0
    }
}

/// Opens a session to the backend in [`NatScratch::to`]; 0 = no port is free.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn moved_open(skb: *mut __sk_buff) -> u32 {
    let (Some(scratch), Some(config)) = (NatScratch::here(), CONFIG.get(0)) else {
        return 0;
    };
    scratch
        .open(config, Frame { skb }.came_in_on(), seconds())
        .into()
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn moved_close() -> u32 {
    if let Some(scratch) = NatScratch::here()
        && lookup(&scratch.packet, &mut scratch.to)
    {
        scratch.forget_earlier(seconds());
    }
    0
}

impl NatScratch {
    /// The number that a TCP client's entry gets.
    #[inline(always)]
    pub const fn syn_number(&self) -> u32 {
        if self.has_data == 0 {
            self.sequence
        } else {
            !self.sequence
        }
    }

    /// Whether the packet retransmits the SYN of the session in `to`.
    #[inline(always)]
    pub const fn is_retransmission(&self) -> bool {
        self.is_plain_syn()
            && (self.to.by_kind == self.sequence || self.to.by_kind == !self.sequence)
    }

    /// Whether the packet is a SYN whose refusal another backend can make up for.
    #[inline(always)]
    pub const fn can_retry(&self) -> bool {
        self.is_plain_syn() && self.list_flags & FRONTEND_RETRIES as u32 != 0
    }

    #[inline(always)]
    const fn is_plain_syn(&self) -> bool {
        self.begins()
            && self.has_data == 0
            && self.frontend_flags & OUTSIDE_DSR == 0
            && !self.is_dispatched()
    }

    #[inline(always)]
    pub(super) const fn translated_syn(&self) -> Fingerprint {
        Fingerprint::of(
            &self.to.source,
            &self.to.destination,
            self.to.ports,
            self.sequence,
        )
    }
}

//! Moves the SYNs of clients with direct server return.
//!
//! The node that selects sees no answer, only that the client still retransmits. A late SYN-ACK of the first backend would break a
//! moved connection, so a SYN moves only once it is old. Until then the backend's node hides each refusal, and the backend usually
//! leaves its list.
//!
//! XDP, `from_network` and `to_pods` may each select for one SYN. They must agree, or a pod of this cluster would get it with SNAT,
//! and its policies would not see the client. So the move is a number in the SYN's note, by which all of them shift Maglev's choice.

use clustermesh_ebpf_abi::{FRONTEND_RETRIES, OUTSIDE_DSR, mixed};

use super::handshakes::clock_us;
use super::refusal::{Fingerprint, PATIENCE_US, PATIENT, suspect};
use crate::nat::{NatScratch, WHOLE};

/// No working path is so slow.
const MOVES_AFTER_US: u32 = 4_500_000;
/// The same with [`WAS_REFUSED`], which a packet that the network has duplicated gets too.
const REFUSED_MOVES_AFTER_US: u32 = 1_500_000;
/// Before a client's first timeout (RFC 6298).
const REFUSED_WITHIN_US: u32 = 700_000;
const _: () = assert!(MOVES_AFTER_US < PATIENCE_US);
/// A younger SYN is still on its way through this node's programs.
const REPEATED_AFTER_US: u32 = 1_000;

/// In place of a cookie: the SYN had TCP Fast Open data, which its backend may have processed. Its lower half is no shift.
const HAD_DATA: u64 = 1 << 32;
/// The same for a SYN that was repeated at once, as Linux does after a hidden refusal.
const WAS_REFUSED: u64 = 2 << 32;

/// Notes the client's SYN in [`NatScratch::packet`]. Not 0: it is a retransmission that stays with its backend.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn direct_note() -> u32 {
    let Some(scratch) = NatScratch::here().filter(|scratch| scratch.is_direct_syn()) else {
        return 0;
    };
    let syn = scratch.clients_syn();
    let Some(first) = syn.find() else {
        syn.note(if scratch.has_data == 0 { 0 } else { HAD_DATA }, clock_us());
        return 0;
    };
    let age_us = first.age_us();
    if age_us < REPEATED_AFTER_US || first.cookie == HAD_DATA {
        return 0;
    }
    if age_us < REFUSED_WITHIN_US {
        syn.note(WAS_REFUSED, first.sent_us);
    }
    if age_us < REFUSED_MOVES_AFTER_US || (age_us < MOVES_AFTER_US && first.cookie == 0) {
        return 1;
    }
    // Each further retransmission draws again.
    let shift = (mixed(first.sent_us ^ (age_us >> 19)) >> 1) + 1;
    syn.note(shift.into(), first.sent_us);
    0
}

/// Makes the agent probe the backend in [`NatScratch::to`], so that later clients need not wait.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn direct_suspect() -> u32 {
    if let Some(scratch) = NatScratch::here() {
        suspect(scratch.to.destination, (scratch.to.ports >> 16) as u16);
    }
    0
}

/// Returns the slot that the packet gets in place of `slot`, in a list of `count` backends.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn direct_slot(slot: u32, count: u32) -> u32 {
    let scratch = NatScratch::here().filter(|scratch| scratch.may_move_directly());
    let first = scratch.and_then(|scratch| scratch.clients_syn().find());
    match first.map_or(0, |first| first.cookie as u32) {
        shift if shift != 0 && count > 1 => (slot + 1 + shift % (count - 1)) % count,
        _ => slot,
    }
}

/// Notes the SYN of the session in [`NatScratch::to`], so that its refusals are hidden.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn direct_begin() -> u32 {
    if let Some(scratch) = NatScratch::here() {
        let syn = scratch.translated_syn();
        if scratch.has_data == 0 && syn.find().is_none() {
            syn.note(PATIENT, clock_us());
        }
    }
    0
}

impl NatScratch {
    /// Whether the packet is a SYN with direct server return, which another backend could take.
    #[inline(always)]
    pub const fn may_move_directly(&self) -> bool {
        self.is_direct_syn() && self.list_flags & FRONTEND_RETRIES as u32 != 0
    }

    #[inline(always)]
    const fn is_direct_syn(&self) -> bool {
        self.frontend_flags & OUTSIDE_DSR != 0 && self.fragment == WHOLE && self.begins()
    }

    #[inline(always)]
    const fn clients_syn(&self) -> Fingerprint {
        let packet = &self.packet;
        Fingerprint::of(
            &packet.source.0,
            &packet.destination.0,
            packet.ports,
            self.sequence,
        )
    }
}

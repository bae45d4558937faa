//! Conntrack events for the gateway's log, and the bytes that they report.

use aya_ebpf::bindings::{BPF_RB_AVAIL_DATA, BPF_RB_NO_WAKEUP};
use clustermesh_ebpf_abi::{NOTICE_BYTES, NOTICE_RING_BYTES};

use crate::conntrack::entry::{Key, Value, lookup_entry};
use crate::maps::NOTICES;
use crate::nat::NatScratch;
use crate::packet::frame::Frame;
use crate::packet::ip::IP_OFFSET;

/// The rest of the ring is for the ends of connections.
const WAITING_BYTES_MAX: u64 = NOTICE_RING_BYTES as u64 / 4 * 3;
/// The counts of both entries of a connection must fit into one word.
const COUNTED_BYTES_MAX: u32 = 1 << 30;

/// A `Notice`, written by words.
#[repr(C)]
struct Event {
    key: Key,
    value: Value,
    event: u32,
    bytes: u32,
}

/// Whether the log would learn of a new connection.
#[inline(always)]
pub(super) fn has_capacity() -> bool {
    NOTICES.query(BPF_RB_AVAIL_DATA.into()) < WAITING_BYTES_MAX
}

impl NatScratch {
    /// Reports the packet's connection, whose entry is in `to`. If the ring is full, the agent finds an end by itself.
    #[inline(always)]
    pub(super) fn report(&self, event: u32, bytes: u32, now: u32) {
        let Some(mut entry) = NOTICES.reserve::<Event>(0) else {
            return;
        };
        let slot = entry.as_mut_ptr();
        // SAFETY: the entry has the event's size, and every field is written.
        unsafe {
            (*slot).key = self.packet;
            (*slot).value = self.to;
            (*slot).value.seen_seconds = now;
            (*slot).event = event;
            (*slot).bytes = bytes;
        }
        // The agent reads by its clock. To wake it would cost more than the connection.
        entry.submit(BPF_RB_NO_WAKEUP.into());
    }

    /// Copies the packet's entry into `to`, and counts the packet there; false if there is none.
    #[inline(always)]
    pub(super) fn lookup_and_count(&mut self, frame: Frame, now: u32) -> bool {
        let Some(entry) = lookup_entry(&self.packet, &mut self.to) else {
            return false;
        };
        let mut bytes = self.to.unreported_bytes() + frame.len().wrapping_sub(IP_OFFSET);
        self.to.set_unreported_bytes(bytes);
        if bytes >= COUNTED_BYTES_MAX {
            self.report(NOTICE_BYTES, bytes, now);
            bytes = 0;
            self.to.set_unreported_bytes(bytes);
        }
        // SAFETY: a whole word. The packets of one side are nearly always on one CPU; otherwise some are not counted.
        unsafe { (*entry).set_unreported_bytes(bytes) };
        true
    }
}

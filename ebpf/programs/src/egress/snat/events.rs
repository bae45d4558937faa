//! Notices for the gateway's log, and the bytes that they tell.

use aya_ebpf::bindings::{BPF_RB_AVAIL_DATA, BPF_RB_NO_WAKEUP};
use clustermesh_ebpf_abi::{NOTICE_BYTES, NOTICE_RING_BYTES};

use crate::conntrack::entry::{Key, Value, recall_at};
use crate::maps::NOTICES;
use crate::nat::BalanceRoom;
use crate::packet::frame::Frame;
use crate::packet::ip::IP_OFFSET;

/// The rest of the ring is for the ends of connections.
const WAITING_BYTES_MAX: u64 = NOTICE_RING_BYTES as u64 / 4 * 3;
/// The counts of both entries of a connection must fit into one word.
const COUNTED_BYTES_MAX: u32 = 1 << 30;

/// A `Notice`, written by words.
#[repr(C)]
struct Notice {
    key: Key,
    value: Value,
    event: u32,
    bytes: u32,
}

/// Whether the log would learn of a new connection.
#[inline(always)]
pub(super) fn has_room() -> bool {
    NOTICES.query(BPF_RB_AVAIL_DATA.into()) < WAITING_BYTES_MAX
}

impl BalanceRoom {
    /// Tells of the packet's connection, whose entry is in `to`. If the ring is full, the agent finds an end by itself.
    #[inline(always)]
    pub(super) fn tell(&self, event: u32, bytes: u32, now: u32) {
        let Some(mut entry) = NOTICES.reserve::<Notice>(0) else {
            return;
        };
        let notice = entry.as_mut_ptr();
        // SAFETY: the entry has the notice's size, and every field is written.
        unsafe {
            (*notice).key = self.packet;
            (*notice).value = self.to;
            (*notice).value.seen_seconds = now;
            (*notice).event = event;
            (*notice).bytes = bytes;
        }
        // The agent reads by its clock. To wake it would cost more than the connection.
        entry.submit(BPF_RB_NO_WAKEUP.into());
    }

    /// Copies the packet's entry into `to`, and counts the packet there; false if there is none.
    #[inline(always)]
    pub(super) fn recall_and_count(&mut self, frame: Frame, now: u32) -> bool {
        let Some(entry) = recall_at(&self.packet, &mut self.to) else {
            return false;
        };
        self.to.list_id += frame.len().wrapping_sub(IP_OFFSET);
        if self.to.list_id >= COUNTED_BYTES_MAX {
            self.tell(NOTICE_BYTES, self.to.list_id, now);
            self.to.list_id = 0;
        }
        // SAFETY: a whole word. The packets of one side are nearly always on one CPU; otherwise some are not counted.
        unsafe { (*entry).list_id = self.to.list_id };
        true
    }
}

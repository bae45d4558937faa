//! From a hash to a backend.

use clustermesh_ebpf_abi::{MAGLEV_ROOM, MAGLEV_SLOTS};

use crate::maps::MAGLEV;

/// The place in a list of `count` backends that a hash leads to. The list's table decides it. Until the agent has made
/// the table, the number of backends does.
#[inline(always)]
pub fn place(list_id: &u32, count: u32, hash: u32) -> u32 {
    let Some(table) = MAGLEV.get_ptr(list_id) else {
        return part(hash, count);
    };
    let slot = part(hash, MAGLEV_SLOTS);
    // SAFETY: volatile, else the compiler leaves out the mask, by which the verifier knows the limit. The mask keeps the slot
    // within the table.
    unsafe {
        let slot = (&raw const slot).read_volatile() as usize;
        let slots = (&raw const (*table).slots).cast::<u16>();
        slots.add(slot & (MAGLEV_ROOM - 1)).read().into()
    }
}

/// A number below `count` for a hash.
#[inline(always)]
pub const fn part(hash: u32, count: u32) -> u32 {
    ((hash as u64 * count as u64) >> 32) as u32
}

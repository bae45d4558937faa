//! From a hash to a backend.

use clustermesh_ebpf_abi::{BackendKey, MAGLEV_ROOM, MAGLEV_SLOTS, MaglevValue, maglev_pages};

use crate::maps::{MAGLEV, MAGLEV_PAGES};
use crate::nat::session::part;

/// The place in a list of `count` backends that a hash leads to. The list's largest table decides it. Until the agent has made
/// one, the number of backends does.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn maglev_place(list_id: u32, count: u32, hash: u32) -> u32 {
    let pages = maglev_pages(count);
    if pages > 1 {
        let slot = part(hash, MAGLEV_SLOTS * pages);
        let key = BackendKey {
            list_id,
            slot: slot / MAGLEV_ROOM as u32,
        };
        if let Some(page) = MAGLEV_PAGES.get_ptr(&key) {
            return owner(page, slot);
        }
    }
    match MAGLEV.get_ptr(&list_id) {
        Some(table) => owner(table, part(hash, MAGLEV_SLOTS)),
        None => part(hash, count),
    }
}

#[inline(always)]
fn owner(table: *const MaglevValue, slot: u32) -> u32 {
    // SAFETY: volatile, else the compiler leaves out the mask, by which the verifier knows the limit. The mask keeps the slot
    // within the table.
    unsafe {
        let slot = (&raw const slot).read_volatile() as usize;
        let slots = (&raw const (*table).slots).cast::<u16>();
        slots.add(slot & (MAGLEV_ROOM - 1)).read().into()
    }
}

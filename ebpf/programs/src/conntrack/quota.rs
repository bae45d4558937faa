//! The counts of [quotas](clustermesh_ebpf_abi::QuotaUsage). Callers are many, so these are global functions.

use clustermesh_ebpf_abi::{QUOTA_BURST_ENTRIES, QUOTA_ENTRIES_PER_SECOND, QUOTA_SLOT_NONE};

use super::quiet_seconds;
use crate::maps::{QUOTA_CEILINGS, QUOTA_SLOT_OF, QUOTA_USAGE};
use crate::packet::parse::Words;

/// The slot of a pod's namespace.
#[inline(always)]
pub fn slot_of(pod: &Words) -> u32 {
    QUOTA_SLOT_OF
        .get_ptr(pod.as_key())
        // SAFETY: one number, read at once.
        .map_or(QUOTA_SLOT_NONE, |slot| unsafe { *slot })
}

/// Not 0: the slot may have another established entry.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn quota_has_capacity(slot: u32) -> u32 {
    match (QUOTA_USAGE.get(slot), QUOTA_CEILINGS.get(slot)) {
        (Some(usage), Some(ceiling)) => usage.is_below(*ceiling).into(),
        _ => 1,
    }
}

/// Counts established entries that were made or deleted.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn quota_count(slot: u32, change: i32) -> u32 {
    if let Some(usage) = QUOTA_USAGE.get_ptr_mut(slot) {
        // SAFETY: a whole word. If two CPUs write at once, the agent makes up for the lost count.
        unsafe { (*usage).established = (*usage).established.wrapping_add_signed(change) };
    }
    0
}

/// Counts a new entry that can be evicted. False: it is beyond the slot's rate.
#[inline(always)]
pub fn take_lru_entry(slot: u32, now_seconds: u32) -> bool {
    let usage = QUOTA_USAGE.get_ptr_mut(slot);
    let Some(usage) = usage.filter(|_| slot != QUOTA_SLOT_NONE) else {
        return true;
    };
    // SAFETY: whole words. The rate leaves a margin for counts that get lost between CPUs.
    unsafe {
        let mut level = (*usage).recent_entries;
        let seconds = quiet_seconds((*usage).leaked_seconds, now_seconds);
        if seconds != 0 {
            let leaked = seconds.min(QUOTA_BURST_ENTRIES) * QUOTA_ENTRIES_PER_SECOND;
            level = level.saturating_sub(leaked);
            (*usage).leaked_seconds = now_seconds;
        }
        if level >= QUOTA_BURST_ENTRIES {
            (*usage).overflowed = (*usage).overflowed.wrapping_add(1);
            return false;
        }
        (*usage).recent_entries = level + 1;
    }
    true
}

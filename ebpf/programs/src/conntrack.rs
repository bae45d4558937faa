//! The conntrack table that policies, services and egress gateways share: lookup, and capacity for established connections.

pub mod entry;
pub mod pod;
mod quota;

use aya_ebpf::helpers::generated::bpf_ktime_get_ns;
use clustermesh_ebpf_abi::{ConnectionKey, ConnectionValue};

use crate::maps::{CONNECTIONS, FULL_UNTIL, KEPT};

const NANOSECONDS: u64 = 1_000_000_000;
/// New connections are refused for so long after the map of established ones was full.
const REFUSED_SECONDS: u32 = 2;
/// The kernel's answer if a map is full (`-E2BIG`). Other errors, such as a lack of memory, pass in a moment.
const MAP_IS_FULL: i32 = -7;

/// The entry of a connection. An established TCP connection may have left an older one in the LRU map.
#[inline(always)]
pub fn entry(key: &ConnectionKey, is_tcp: bool) -> Option<*mut ConnectionValue> {
    let mut found = None;
    if is_tcp {
        found = KEPT.get_ptr_mut(key);
    }
    if found.is_none() {
        found = CONNECTIONS.get_ptr_mut(key);
    }
    found
}

/// Makes an entry among established TCP connections, within the quota of a slot. If that fails, the connection lives on in the
/// LRU map, and tries again with a later packet.
#[inline(always)]
pub fn establish(key: &ConnectionKey, value: &ConnectionValue, slot: u32) -> bool {
    if quota::quota_has_capacity(slot) == 0 {
        return false;
    }
    let inserted = KEPT.insert(key, value, 0);
    if inserted == Err(MAP_IS_FULL)
        && let Some(until) = FULL_UNTIL.get_ptr_mut(0)
    {
        // SAFETY: one number of this CPU.
        unsafe { *until = value.seen_seconds + REFUSED_SECONDS };
    }
    if inserted.is_ok() {
        quota::quota_count(slot, 1);
    }
    inserted.is_ok()
}

/// Deletes an entry that [`establish`] has made.
#[inline(always)]
pub fn release(key: &ConnectionKey, slot: u32) {
    if KEPT.remove(key).is_ok() {
        quota::quota_count(slot, -1);
    }
}

/// Whether the map of established connections is full, as far as this CPU has seen.
#[inline(always)]
pub fn is_full(now_seconds: u32) -> bool {
    FULL_UNTIL.get(0).is_some_and(|until| now_seconds < *until)
}

/// Seconds between the last packet of an entry and now. Another CPU may have read the clock after this one, in the next second.
#[inline(always)]
pub fn quiet_seconds(seen_seconds: u32, now_seconds: u32) -> u32 {
    let quiet = now_seconds.wrapping_sub(seen_seconds).cast_signed();
    quiet.max(0).cast_unsigned()
}

/// Since the machine started.
#[inline(always)]
pub fn seconds() -> u32 {
    (nanoseconds() / NANOSECONDS) as u32
}

/// Since the machine started.
#[inline(always)]
pub fn nanoseconds() -> u64 {
    // SAFETY: takes nothing.
    unsafe { bpf_ktime_get_ns() }
}

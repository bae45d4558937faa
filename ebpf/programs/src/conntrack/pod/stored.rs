//! Makes and deletes the entry of [`Scratch::connection`], within the quota of the pod's namespace.
//!
//! These are stages. None runs for a packet that finds its entry in one of the two main maps, and leaves it there.

use clustermesh_ebpf_abi::DropReason;

use super::UNKNOWN;
use crate::conntrack::{self, quota};
use crate::maps::{CONNECTIONS, KEPT, OVERFLOW};
use crate::scratch::Scratch;

/// Results of [`conntrack_admit`].
const ADMITTED: u32 = 0;
const FULL: u32 = 1;
const OVER_QUOTA: u32 = 2;

/// Checks that a new TCP connection has a place among the established ones.
///
/// # Errors
/// `ConnectionsFull`, `ConnectionQuota`.
#[inline(always)]
pub(super) fn admit() -> Result<(), DropReason> {
    match conntrack_admit() {
        ADMITTED => Ok(()),
        FULL => Err(DropReason::ConnectionsFull),
        _ => Err(DropReason::ConnectionQuota),
    }
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn conntrack_admit() -> u32 {
    let Some(Scratch { connection, .. }) = Scratch::here() else {
        return FULL;
    };
    if conntrack::is_full(connection.now_seconds) {
        FULL
    } else if quota::quota_has_capacity(quota::slot_of(&connection.key.pod)) == 0 {
        OVER_QUOTA
    } else {
        ADMITTED
    }
}

/// Writes an entry that the LRU map lacks.
#[unsafe(no_mangle)]
#[inline(never)]
pub(super) extern "C" fn conntrack_insert(flags: u32) -> u32 {
    let Some(Scratch { connection, .. }) = Scratch::here() else {
        return 0;
    };
    if let Some(value) = OVERFLOW.get_ptr_mut(connection.as_key()) {
        connection.refresh(value, flags, connection.value.egress_path());
        return 0;
    }
    connection.value.flags = flags;
    connection.value.seen_seconds = connection.now_seconds;
    let slot = quota::slot_of(&connection.key.pod);
    connection.value.tag = slot;
    let (key, value) = (connection.as_key(), &connection.value);
    // Without memory a reply is evaluated as if it were a request, and the next packet chooses a gateway again.
    if quota::take_lru_entry(slot, connection.now_seconds) {
        CONNECTIONS.insert(key, value, 0).is_ok().into()
    } else {
        OVERFLOW.insert(key, value, 0).is_ok().into()
    }
}

/// The state of the entry in the overflow map: flags in the upper half, egress path in the lower one.
#[unsafe(no_mangle)]
#[inline(never)]
pub(super) extern "C" fn conntrack_overflowed() -> u64 {
    let (mut flags, mut path) = (UNKNOWN, 0);
    if let Some(Scratch { connection, .. }) = Scratch::here()
        && let Some(value) = OVERFLOW.get_ptr_mut(connection.as_key())
    {
        (flags, path) = connection.state_of(value);
    }
    u64::from(flags) << 32 | u64::from(path)
}

/// See [`conntrack::establish`]; 0 = there is no place.
#[unsafe(no_mangle)]
#[inline(never)]
pub(super) extern "C" fn conntrack_establish(flags: u32) -> u32 {
    let Some(Scratch { connection, .. }) = Scratch::here() else {
        return 0;
    };
    let slot = quota::slot_of(&connection.key.pod);
    connection.value.tag = slot;
    connection.value.flags = flags;
    connection.value.seen_seconds = connection.now_seconds;
    conntrack::establish(connection.as_key(), &connection.value, slot).into()
}

/// Deletes the entry among established connections, if there is one.
#[unsafe(no_mangle)]
#[inline(never)]
pub(super) extern "C" fn conntrack_release() -> u32 {
    if let Some(Scratch { connection, .. }) = Scratch::here()
        && let Some(value) = KEPT.get_ptr(connection.as_key())
    {
        // SAFETY: one number, read at once.
        conntrack::release(connection.as_key(), unsafe { (*value).tag });
    }
    0
}

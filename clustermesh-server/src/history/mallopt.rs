//! Keeps sled's page tables out of the heap.
//!
//! Each database allocates 6 MiB of zeroes and touches almost none. Fresh mappings then cost nothing. But once one is freed, glibc
//! raises its threshold and serves the next ones from the heap, where `calloc` writes every page.
#![expect(unsafe_code, reason = "mallopt has no safe wrapper")]

/// A little below the smaller of the two tables.
const THRESHOLD_BYTES: libc::c_int = 2_000_000;

pub(super) fn map_large_allocations() {
    for parameter in [libc::M_MMAP_THRESHOLD, libc::M_TRIM_THRESHOLD] {
        // SAFETY: it takes no pointer, and sets a number under the allocator's own lock (mallopt(3)).
        unsafe { libc::mallopt(parameter, THRESHOLD_BYTES) };
    }
}

//! Settings of glibc's allocator that keep the server's resident memory near what it uses.
#![expect(unsafe_code, reason = "mallopt has no safe wrapper")]

/// A little below the smaller of sled's two page tables.
const THRESHOLD_BYTES: libc::c_int = 2_000_000;

/// Keeps sled's page tables out of the heap.
///
/// Each database allocates 6 MiB of zeroes and touches almost none. Fresh mappings then cost nothing. But once one is freed, glibc
/// raises its threshold and serves the next ones from the heap, where `calloc` writes every page.
pub(crate) fn map_large_allocations() {
    set(libc::M_MMAP_THRESHOLD, THRESHOLD_BYTES);
    set(libc::M_TRIM_THRESHOLD, THRESHOLD_BYTES);
}

/// Allows one arena for each processor instead of eight. Call it before any thread starts.
///
/// Otherwise each mostly idle thread gets an arena, whose free end `malloc_trim` does not return.
pub(crate) fn limit_arenas() {
    let processors = std::thread::available_parallelism().map_or(1, usize::from);
    set(
        libc::M_ARENA_MAX,
        processors.try_into().unwrap_or(libc::c_int::MAX),
    );
}

fn set(parameter: libc::c_int, value: libc::c_int) {
    // SAFETY: it takes no pointer, and sets a number under the allocator's own lock (mallopt(3)).
    unsafe { libc::mallopt(parameter, value) };
}

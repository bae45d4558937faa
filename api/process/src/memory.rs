//! Memory of this process: its size, and the return of unused memory from the allocator to the system.
#![cfg_attr(
    target_env = "gnu",
    expect(unsafe_code, reason = "malloc_trim and mallopt have no safe wrappers")
)]

/// Returns free memory to the system. True if there was any. For the end of a start, which uses much that is not needed
/// later.
///
/// glibc does so by itself only at the end of its heaps. It keeps what was freed between objects that stay. With a
/// million keys, a server holds the allocator's lock for 30 to 190 ms, so it calls this only once a day.
pub fn give_back() -> bool {
    #[cfg(target_env = "gnu")]
    {
        // SAFETY: takes the allocator's own locks and touches free memory only (malloc_trim(3)); safe to call from any
        // thread.
        let freed = unsafe { libc::malloc_trim(0) };
        freed == 1
    }
    #[cfg(not(target_env = "gnu"))]
    false
}

/// Makes all threads share one heap, with little free memory at its end. For a process with few busy threads, before it starts them.
///
/// Otherwise no thread fills another's gaps, and each heap keeps up to 64 MiB that [`give_back`] does not reach.
pub fn keep_little() {
    #[cfg(target_env = "gnu")]
    for (parameter, value) in [
        (libc::M_ARENA_MAX, 1),
        (libc::M_MMAP_THRESHOLD, 512 << 10),
        (libc::M_TRIM_THRESHOLD, 2 << 20),
    ] {
        // SAFETY: only sets a number of the allocator, within its valid range (mallopt(3)).
        unsafe { libc::mallopt(parameter, value) };
    }
}

/// Resident memory of the process; `None` where the system does not say.
#[must_use]
pub fn resident_bytes() -> Option<u64> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let line = status
        .lines()
        .find_map(|line| line.strip_prefix("VmRSS:"))?;
    let kib: u64 = line.split_whitespace().next()?.parse().ok()?;
    Some(kib << 10)
}

#[cfg(test)]
mod tests {
    use super::*;

    const PIECES: usize = 100_000;
    const PIECE_BYTES: usize = 1_000;

    #[test]
    #[cfg_attr(not(target_env = "gnu"), ignore = "only glibc has malloc_trim")]
    fn what_was_freed_below_something_that_stays_is_given_back() {
        let pieces: Vec<Vec<u8>> = (0..PIECES).map(|_| vec![1; PIECE_BYTES]).collect();
        // At the end of the heap: without it glibc would give all back by itself.
        let stays = vec![1_u8; PIECE_BYTES];
        drop(pieces);
        let before = resident_bytes().unwrap();
        assert!(give_back());
        let freed = before.saturating_sub(resident_bytes().unwrap());
        assert!(freed > 50 << 20, "{freed} bytes were given back");
        assert_eq!(stays.len(), PIECE_BYTES);
    }
}

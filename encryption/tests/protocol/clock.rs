//! Virtual time for boringtun, which reads the clocks itself. This program's `clock_gettime` replaces that of the C library.
#![expect(unsafe_code, reason = "it replaces a function of the C library")]

use std::cell::Cell;
use std::time::Duration;

use clustermesh_encryption::userspace::tunnels::Now;

thread_local! {
    /// `None` in the threads of the test harness, which keep real time.
    static NOW: Cell<Option<Now>> = const { Cell::new(None) };
    static READINGS: Cell<u64> = const { Cell::new(0) };
}

pub fn set(now: Now) {
    NOW.set(Some(now));
}

pub fn now() -> Now {
    NOW.get().unwrap()
}

pub fn advance(time: Duration) {
    let Now { monotonic, wall } = now();
    set(Now {
        monotonic: monotonic + time,
        wall: wall + time,
    });
}

/// How often this thread has read virtual time. Each tick of a `Tunn` does.
pub fn readings() -> u64 {
    READINGS.get()
}

/// # Safety
/// `time` must be valid for writing.
#[unsafe(no_mangle)]
unsafe extern "C" fn clock_gettime(
    clock: libc::clockid_t,
    time: *mut libc::timespec,
) -> libc::c_int {
    let shown = match (clock, NOW.get()) {
        (libc::CLOCK_BOOTTIME, Some(now)) => now.monotonic,
        (libc::CLOCK_REALTIME, Some(now)) => now.wall,
        _ => {
            // SAFETY: as the caller has promised.
            let result = unsafe { libc::syscall(libc::SYS_clock_gettime, clock, time) };
            return if result == 0 { 0 } else { -1 };
        }
    };
    READINGS.set(READINGS.get() + 1);
    let shown = libc::timespec {
        tv_sec: shown.as_secs().cast_signed(),
        tv_nsec: shown.subsec_nanos().into(),
    };
    // SAFETY: as the caller has promised.
    unsafe { time.write(shown) };
    0
}

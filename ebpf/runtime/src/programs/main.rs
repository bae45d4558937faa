//! The eBPF programs of runtime security. Those in `hooks` and `connect` are always attached, `on_return` and those in `points` on demand.
//!
//! At `sched_process_exec` the new binary is mapped but has not run. A SIGKILL from there ends the process before its first
//! instruction. The caller's memory is gone by then, so `PROCESSES` remembers each process's binary from its fork on.
//!
//! During an upgrade two builds are attached to the same maps for a moment. The programs on processes do nothing new
//! in the second run for one event. The others report it twice.
//!
//! Licence: Apache-2.0 OR GPL-2.0-only. The object carries the half that the kernel knows.
#![no_std]
#![no_main]
#![expect(
    unsafe_code,
    reason = "helpers, maps and kernel structs are reached through raw pointers"
)]
#![expect(
    clippy::cast_possible_truncation,
    reason = "lengths are bounded by their buffers"
)]
#![expect(
    clippy::needless_borrows_for_generic_args,
    reason = "a key or value that is passed itself is copied on the stack"
)]

mod arguments;
mod connect;
mod containers;
mod fetch;
mod hold;
mod hooks;
mod kernel;
mod lineage;
mod maps;
mod origin;
mod path;
mod points;
mod policy;
mod privileges;
mod process;
mod sockets;

/// Read by the kernel when a program is loaded.
#[unsafe(no_mangle)]
#[unsafe(link_section = "license")]
static LICENSE: [u8; 7] = *b"GPL v2\0";

#[panic_handler]
fn panic(_: &core::panic::PanicInfo<'_>) -> ! {
    // Never reached: the verifier refuses a program in which it could be.
    loop {}
}

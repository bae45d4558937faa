//! Counts and times the handshakes of sockets, for the agent's outlier detection.
//!
//! Those of external clients do not count: anybody could repeat a SYN, and so get a backend ejected.

use aya_ebpf::bindings::__sk_buff;
use aya_ebpf::helpers::generated::bpf_ktime_get_ns;
use clustermesh_ebpf_abi::{CONFIG_HANDSHAKES, CONNECTION_MOVED_REPLY};

use crate::lb::socket::{TCP, backend_of, frontend_key};
use crate::maps::{CONFIG, HANDSHAKES, TCP_CHOICES};
use crate::nat::NatScratch;
use crate::packet::frame::Frame;
use crate::packet::transport::{TCP_ACK, TCP_SYN};

#[inline(always)]
pub fn are_counted() -> bool {
    CONFIG
        .get(0)
        .is_some_and(|config| config.flags & CONFIG_HANDSHAKES != 0)
}

/// The time in microseconds, which wraps; 0 while nothing is counted.
#[inline(always)]
pub fn now_us() -> u32 {
    if are_counted() { clock_us() } else { 0 }
}

/// The same at any time. It is never 0.
#[inline(always)]
pub fn clock_us() -> u32 {
    // SAFETY: takes nothing.
    (unsafe { bpf_ktime_get_ns() } / 1_000) as u32 | 1
}

/// Counts the packet if it answers a socket's first SYN.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn handshake_answered(skb: *mut __sk_buff) -> u32 {
    let frame = Frame { skb };
    let Some(scratch) = NatScratch::here() else {
        return 0;
    };
    if !scratch.read(frame, CONNECTION_MOVED_REPLY)
        || scratch.tcp_flags & (TCP_SYN | TCP_ACK) != TCP_SYN | TCP_ACK
    {
        return 0;
    }
    let fingerprint = scratch.read_answer(frame);
    let Some(syn) = fingerprint.find().filter(|syn| syn.sent_us != 0) else {
        return 0;
    };
    handshake_count(syn.cookie, 1, now_us().wrapping_sub(syn.sent_us));
    fingerprint.forget();
    1
}

/// Counts a socket's handshake, if that is with a watched backend of a service. `answered` is 0 or 1.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn handshake_count(cookie: u64, answered: u32, took_us: u32) -> u32 {
    // SAFETY: the value is copied at once. A torn one names no backend.
    let Some(backend) = (unsafe { TCP_CHOICES.get(&cookie) }).map(backend_of) else {
        return 0;
    };
    let key = frontend_key(&backend, TCP);
    if let Some(counts) = HANDSHAKES.get_ptr_mut(&key) {
        // SAFETY: whole words. Another CPU's clock may be a little ahead.
        unsafe {
            (*counts).answered += u64::from(answered);
            (*counts).answered_us += u64::from(took_us.cast_signed().max(0).cast_unsigned());
            (*counts).failed += u64::from(answered ^ 1);
        }
    }
    1
}

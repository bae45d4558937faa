//! Tells the agent of calls that fail: denied, unanswered, or refused for lack of a backend.

use aya_ebpf::helpers::generated::{bpf_get_netns_cookie, bpf_ktime_get_ns};
use aya_ebpf::programs::SockAddrContext;
use clustermesh_ebpf_abi::{
    CONFIG_FLOWS, DENIED_BY_POLICY, DENIED_MTLS_REQUIRED, DENIED_NO_PROXY, DeniedCall, DropReason,
    FlowRecord, FrontendKey, HOOK_SOCKET, RESERVED_IDENTITY_MAX, VERDICT_DROPPED,
};

use super::count_drop;
use crate::maps::{CONFIG, DENIALS, FLOWS, UNANSWERED};
use crate::packet::parse::{PROTOCOL_TCP, PROTOCOL_UDP};
use crate::scratch::{Scratch, receiver_identity};

/// Notes the dropped packet in [`Scratch`], if policies, mTLS or a missing proxy have denied it. Hosts outside the mesh cannot fill the map.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn note_denial(reason: u32) -> u32 {
    let reason = if reason == DropReason::PolicyDenied as u32 {
        DENIED_BY_POLICY
    } else if reason == DropReason::NoProxy as u32 {
        DENIED_NO_PROXY
    } else if reason == DropReason::MtlsRequired as u32 {
        DENIED_MTLS_REQUIRED
    } else {
        return 0;
    };
    let receiver = receiver_identity();
    let Some(scratch) = Scratch::here() else {
        return 0;
    };
    let (seen, packet) = (&scratch.seen, &scratch.seen.packet);
    let direction = if reason == DENIED_BY_POLICY {
        scratch.policy_direction
    } else if packet.begins() {
        0
    } else {
        // It may be a reply, whose source is not the caller.
        return 0;
    };
    let port = match packet.protocol {
        PROTOCOL_TCP => (seen.ports >> 16) as u16,
        PROTOCOL_UDP => scratch.denied_port,
        _ => 0,
    };
    scratch.denied_port = 0;
    if port == 0 || seen.identity <= RESERVED_IDENTITY_MAX || receiver <= RESERVED_IDENTITY_MAX {
        return 0;
    }
    let ([a, b, c, d], [e, f, g, h]) = (packet.source.0, packet.destination.0);
    let rest = u32::from(port) | u32::from(packet.protocol) << 16 | u32::from(direction) << 24;
    let words = [
        a,
        b,
        c,
        d,
        e,
        f,
        g,
        h,
        seen.identity,
        receiver,
        rest,
        reason.cast_unsigned(),
    ];
    // SAFETY: same size, alignment and order. By words, the compiler does not copy byte by byte.
    let call = unsafe { &*core::ptr::from_ref(&words).cast::<DeniedCall>() };
    // A lookup takes no lock, a write does.
    if DENIALS.get_ptr(call).is_none() {
        let _full = DENIALS.insert(call, &1_u32, 0);
    }
    1
}

/// Notes that a client has retransmitted its SYN to a backend, or has given up.
#[inline(always)]
pub fn note_unanswered(backend: &FrontendKey) {
    if UNANSWERED.get_ptr(backend).is_none() {
        let _full = UNANSWERED.insert(backend, &1_u32, 0);
    }
}

/// Counts and records a socket call to a frontend without backends. It must not use [`Scratch`], because packets can interrupt it.
#[inline(always)]
pub fn note_no_backend(ctx: &SockAddrContext, frontend: &FrontendKey) {
    // SAFETY: the context is valid. A frontend's key is aligned to words, and begins with its address.
    let (cookie, [a, b, c, d]) = unsafe {
        (
            bpf_get_netns_cookie(ctx.sock_addr.cast()),
            *core::ptr::from_ref(frontend).cast::<[u32; 4]>(),
        )
    };
    let both = |first: u32, second: u32| u64::from(first) | u64::from(second) << 32;
    let port = u16::from_ne_bytes(frontend.port_be);
    record_no_backend(
        cookie,
        both(a, b),
        both(c, d),
        port.into(),
        frontend.protocol.into(),
    );
}

/// A stage, or the verifier would walk the record once for each way through the choice of a backend.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn record_no_backend(cookie: u64, ab: u64, cd: u64, port: u32, protocol: u32) -> u32 {
    count_drop(DropReason::NoBackend as u32);
    if CONFIG
        .get(0)
        .is_none_or(|config| config.flags & CONFIG_FLOWS == 0)
    {
        return 0;
    }
    let Some(mut entry) = FLOWS.reserve::<FlowRecord>(0) else {
        return 0;
    };
    let record = entry.as_mut_ptr();
    // SAFETY: the entry has the record's size, and every field is written. Addresses start at a multiple of 8.
    unsafe {
        (*record).time_ns = bpf_ktime_get_ns();
        *(&raw mut (*record).source).cast::<[u64; 2]>() = [cookie, 0];
        *(&raw mut (*record).destination).cast::<[u64; 2]>() = [ab, cd];
        (*record).source_identity = 0;
        (*record).path_or_reason = DropReason::NoBackend as u16;
        // Volatile: else the compiler joins these zeros to a call of its memset.
        (&raw mut (*record).flags_or_type).write_volatile(0);
        (&raw mut (*record).lost_before).write_volatile(0);
        (&raw mut (*record).length_bytes).write_volatile(0);
        (*record).source_port_be = [0; 2];
        (*record).destination_port_be = (port as u16).to_ne_bytes();
        (*record).protocol = protocol as u8;
        (*record).hook = HOOK_SOCKET;
        (*record).verdict = VERDICT_DROPPED;
        (*record).policy_direction = 0;
        (*record).destination_identity = 0;
    }
    entry.submit(0);
    1
}

//! Tells the agent of denied calls, and of the open connections among them.

use clustermesh_ebpf_abi::{
    DENIED_BY_POLICY, DENIED_MTLS_REQUIRED, DENIED_NO_PROXY, DeniedCall, DropReason,
    RESERVED_IDENTITY_MAX,
};

use crate::maps::{DENIALS, DENIED_OPEN};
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

/// Notes the connection of the dropped packet in [`Scratch`], if it is open and policies have denied it. The agent then resets it.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn note_denied_connection(reason: u32) -> u32 {
    let is_policys =
        reason == DropReason::PolicyDenied as u32 || reason == DropReason::PolicyRevoked as u32;
    let Some(scratch) = Scratch::here().filter(|all| is_policys && all.is_open != 0) else {
        return 0;
    };
    scratch.is_open = 0;
    // The proxy's stages may have changed the connection's key.
    scratch.connection.set_plain();
    let key = scratch.connection.as_key();
    if DENIED_OPEN.get_ptr(key).is_none() {
        let _full = DENIED_OPEN.insert(key, &1_u32, 0);
    }
    1
}

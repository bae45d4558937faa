//! Keeps the streaks of calls that get no answer, and finds those of UDP. `socket_timeouts` finds those of TCP.

use aya_ebpf::bindings::__sk_buff;
use clustermesh_ebpf_abi::{
    CONFIG_EXCHANGES, ConnectionKey, FrontendKey, NodeConfig, Streak, UNANSWERED_DATAGRAM,
};

use crate::conntrack::entry::Key;
use crate::conntrack::nanoseconds;
use crate::egress::snat::fragments::snat_read_rare;
use crate::maps::{EXCHANGES, UNANSWERED};
use crate::nat::{FIRST_FRAGMENT, NatScratch};
use crate::packet::frame::Frame;
use crate::packet::parse::{PROTOCOL_UDP, Packet};

/// It wraps.
#[inline(always)]
pub fn now_ms() -> u32 {
    (nanoseconds() / 1_000_000) as u32
}

#[inline(always)]
fn map_key(call: &Key) -> &ConnectionKey {
    // SAFETY: same size and layout, weaker alignment.
    unsafe { &*core::ptr::from_ref(call).cast() }
}

/// Extends the call's streak, or begins one.
#[inline(always)]
pub fn note_failure(call: &Key) {
    let now_ms = now_ms();
    if let Some(streak) = UNANSWERED.get_ptr_mut(map_key(call)) {
        // SAFETY: whole words. Two CPUs may count one failure for two.
        unsafe {
            (*streak).failures = (*streak).failures.wrapping_add(1);
            (*streak).last_ms = now_ms;
        }
    } else {
        let streak = Streak {
            failures: 1,
            first_ms: now_ms,
            last_ms: now_ms,
        };
        let _full = UNANSWERED.insert(map_key(call), &streak, 0);
    }
}

/// Deletes the call's streak, and returns whether it had one. Most calls have none: a lookup takes no lock, a removal does.
#[inline(always)]
pub fn end_streak(call: &Key) -> bool {
    UNANSWERED.get_ptr(map_key(call)).is_some() && UNANSWERED.remove(map_key(call)).is_ok()
}

/// Looks at a packet from or for a workload, while it has the backend's address.
#[inline(always)]
pub fn follow_datagram(frame: Frame, config: &NodeConfig, packet: &Packet, is_inbound: bool) {
    if packet.protocol == PROTOCOL_UDP && config.flags & CONFIG_EXCHANGES != 0 {
        count_datagram(frame.skb, is_inbound.into());
    }
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn count_datagram(skb: *mut __sk_buff, is_inbound: u32) -> u32 {
    let Some(scratch) = NatScratch::here() else {
        return 0;
    };
    // A large answer arrives in fragments.
    if !scratch.read(Frame { skb }, UNANSWERED_DATAGRAM)
        && snat_read_rare(skb, UNANSWERED_DATAGRAM.into()) != u32::from(FIRST_FRAGMENT)
    {
        return 0;
    }
    let call = &mut scratch.packet;
    let port = if is_inbound == 0 {
        call.source = call.destination;
        call.ports >> 16
    } else {
        call.destination = call.source;
        call.ports & 0xffff
    };
    call.ports = port | u32::from(PROTOCOL_UDP) << 16;
    // SAFETY: the destination and the word behind it now have the layout of that key. This spares the stack.
    let backend = unsafe {
        &*core::ptr::from_ref(&*call)
            .byte_add(core::mem::offset_of!(Key, destination))
            .cast::<FrontendKey>()
    };
    // SAFETY: plain numbers. If two CPUs write at once, the next answer corrects them.
    let Some(exchange) = EXCHANGES
        .get_ptr_mut(backend)
        .map(|found| unsafe { &mut *found })
    else {
        return 0;
    };
    call.ports = port << 16;
    if is_inbound == 0 {
        if exchange.sent(now_ms) {
            note_failure(call);
        }
    } else if exchange.answered(now_ms) {
        end_streak(call);
    }
    1
}

//! Socket calls to a frontend without backends.

use aya_ebpf::helpers::generated::{bpf_get_netns_cookie, bpf_ktime_get_ns};
use aya_ebpf::programs::SockAddrContext;
use clustermesh_ebpf_abi::{
    CONFIG_FLOWS, DropReason, FlowRecord, FrontendKey, HOOK_SOCKET, UNANSWERED_NO_BACKEND,
    VERDICT_DROPPED,
};

use super::socket_address::SocketAddress;
use super::unanswered::note_failure;
use crate::conntrack::entry::Key;
use crate::lookup::endpoint;
use crate::maps::{CONFIG, FLOWS};
use crate::packet::parse::Words;
use crate::policy::host::router;
use crate::verdict::count_drop;

/// RFC 863.
const DISCARD_PORT: u16 = 9;

/// The peer of a UDP socket until the agent moves it to the first backend. Many applications connect only once, so the call must succeed.
/// The node answers with "port unreachable", as kube-proxy does. With the VIP, a host's datagrams would leave by its default route.
#[inline(always)]
pub fn placeholder(named: &SocketAddress) -> Option<SocketAddress> {
    let node = router(CONFIG.get(0)?, &Words(named.address));
    endpoint(&node)?;
    Some(SocketAddress {
        address: node.0,
        port: DISCARD_PORT.to_be(),
    })
}

/// Counts and records a socket call to a frontend without backends. It must not use [`crate::scratch`], because packets can interrupt it.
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
    let frontend = Words([ab as u32, (ab >> 32) as u32, cd as u32, (cd >> 32) as u32]);
    note_failure(&Key {
        source: frontend,
        destination: frontend,
        ports: port << 16,
        protocol: protocol | u32::from(UNANSWERED_NO_BACKEND) << 8,
    });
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

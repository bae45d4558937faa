//! TCP's own events on clients' sockets show which calls get no answer. A healthy connection runs this only as it opens and closes.

use aya_ebpf::bindings::{
    BPF_SOCK_OPS_RTO_CB, BPF_SOCK_OPS_RTO_CB_FLAG, BPF_SOCK_OPS_RTT_CB, BPF_SOCK_OPS_RTT_CB_FLAG,
    BPF_SOCK_OPS_STATE_CB, BPF_SOCK_OPS_STATE_CB_FLAG, BPF_SOCK_OPS_TCP_CONNECT_CB,
};
use aya_ebpf::helpers::generated::bpf_get_socket_cookie;
use aya_ebpf::macros::{map, sock_ops};
use aya_ebpf::maps::Array;
use aya_ebpf::programs::SockOpsContext;
use clustermesh_ebpf_abi::{
    PROBE_MARK, UNANSWERED_ABANDONED, UNANSWERED_DATA, UNANSWERED_FIRST_SYN, UNANSWERED_SYN,
};

use crate::conntrack::entry::Key;
use crate::lb::socket::TCP;
use crate::lb::unanswered::{end_streak, note_failure, now_ms};
use crate::lookup::ipcache;
use crate::maps::TCP_CHOICES;
use crate::packet::parse::Words;

const AF_INET: u32 = 2;
/// States of the kernel's TCP.
const ESTABLISHED: u32 = 1;
const SYN_SENT: u32 = 2;
/// A client that gives up sooner may have reached another address meanwhile (Happy Eyeballs, RFC 8305).
const PATIENCE_MS_MIN: u32 = 400;
const PORT_SLOTS: u32 = 16_384;

/// When the last handshake began, by local port. A collision only makes one seem younger.
#[map]
static CONNECTED_MS: Array<u32> = Array::with_max_entries(PORT_SLOTS, 0);

macro_rules! read {
    ($ctx:ident.$($field:tt)+) => {
        // SAFETY: the context is valid. Volatile: the verifier allows only loads of one whole field.
        unsafe { (&raw const (*$ctx.ops).$($field)+).read_volatile() }
    };
}

#[sock_ops]
pub fn socket_timeouts(ctx: SockOpsContext) -> u32 {
    let event = read!(ctx.op);
    if event == BPF_SOCK_OPS_TCP_CONNECT_CB {
        subscribe(&ctx, BPF_SOCK_OPS_RTO_CB_FLAG | BPF_SOCK_OPS_STATE_CB_FLAG);
        if let Some(begun_ms) = begun_ms(&ctx) {
            *begun_ms = now_ms();
        }
    } else if matches!(
        event,
        BPF_SOCK_OPS_RTO_CB | BPF_SOCK_OPS_RTT_CB | BPF_SOCK_OPS_STATE_CB
    ) {
        // During a change of state, this is still the old one.
        let state = read!(ctx.state);
        let mut call = connection(&ctx);
        let failure = match state {
            SYN_SENT => in_handshake(&ctx, event, &mut call),
            ESTABLISHED => while_established(&ctx, event, &mut call),
            _ => false,
        };
        if failure && is_call_in_mesh(&ctx, &call) {
            note_failure(&call);
        }
    }
    1
}

/// Returns whether `call`, with the kind that it gets here, has failed.
#[inline(always)]
fn in_handshake(ctx: &SockOpsContext, event: u32, call: &mut Key) -> bool {
    for_all_ports(call, UNANSWERED_SYN);
    if event != BPF_SOCK_OPS_STATE_CB {
        return event == BPF_SOCK_OPS_RTO_CB;
    }
    // A refusal is an answer too; the agent follows it up with probes.
    if read!(ctx.segs_in) == 0 {
        if begun_ms(ctx).is_some_and(|begun_ms| now_ms().wrapping_sub(*begun_ms) < PATIENCE_MS_MIN)
        {
            for_all_ports(call, UNANSWERED_FIRST_SYN);
        }
        return true;
    }
    end_streak(call);
    for_all_ports(call, UNANSWERED_FIRST_SYN);
    if read!(ctx.total_retrans) == 0 {
        end_streak(call);
        return false;
    }
    read!(ctx.__bindgen_anon_1.args[1]) == ESTABLISHED
}

/// As [`in_handshake`].
#[inline(always)]
fn while_established(ctx: &SockOpsContext, event: u32, call: &mut Key) -> bool {
    // The argument counts the earlier timeouts since the last progress. Single ones are ordinary.
    if event == BPF_SOCK_OPS_RTO_CB && read!(ctx.__bindgen_anon_1.args[0]) != 0 {
        // The next sample of the round trip ends the streak.
        subscribe(ctx, BPF_SOCK_OPS_RTT_CB_FLAG);
        return true;
    }
    let was_hanging = end_streak(call);
    if event != BPF_SOCK_OPS_STATE_CB {
        return false;
    }
    for_all_ports(call, UNANSWERED_ABANDONED);
    if read!(ctx.packets_out) != 0 {
        return was_hanging;
    }
    if read!(ctx.data_segs_out) != 0 {
        end_streak(call);
    }
    false
}

#[inline(always)]
fn begun_ms(ctx: &SockOpsContext) -> Option<&'static mut u32> {
    let slot = CONNECTED_MS.get_ptr_mut(read!(ctx.local_port) % PORT_SLOTS)?;
    // SAFETY: one word of an array.
    Some(unsafe { &mut *slot })
}

/// All programs at the cgroup share a socket's flags, so none is ever cleared.
#[inline(always)]
fn subscribe(ctx: &SockOpsContext, events: u32) {
    let _unsupported = ctx.set_cb_flags((read!(ctx.bpf_sock_ops_cb_flags) | events).cast_signed());
}

#[inline(always)]
fn connection(ctx: &SockOpsContext) -> Key {
    let (local, remote) = (read!(ctx.local_ip4), read!(ctx.remote_ip4));
    let mut call = Key {
        source: Words([
            read!(ctx.local_ip6[0]),
            read!(ctx.local_ip6[1]),
            read!(ctx.local_ip6[2]),
            read!(ctx.local_ip6[3]),
        ]),
        destination: Words([
            read!(ctx.remote_ip6[0]),
            read!(ctx.remote_ip6[1]),
            read!(ctx.remote_ip6[2]),
            read!(ctx.remote_ip6[3]),
        ]),
        // The kernel gives the remote port in network order in the upper half, and the local one in host order.
        ports: read!(ctx.remote_port) | u32::from((read!(ctx.local_port) as u16).to_be()),
        protocol: TCP | u32::from(UNANSWERED_DATA) << 8,
    };
    if read!(ctx.family) == AF_INET {
        (call.source, call.destination) = (Words::mapped(local), Words::mapped(remote));
    }
    call
}

/// Makes the key stand for all connections of the client to this backend.
#[inline(always)]
fn for_all_ports(call: &mut Key, kind: u8) {
    call.ports &= 0xffff_0000;
    call.protocol = TCP | u32::from(kind) << 8;
}

/// Policies may treat the agent's probes differently, and calls to the internet must not fill the map.
#[inline(always)]
fn is_call_in_mesh(ctx: &SockOpsContext, call: &Key) -> bool {
    let socket = read!(ctx.__bindgen_anon_2.sk);
    // SAFETY: the context is valid, and the pointer is checked.
    unsafe {
        !socket.is_null()
            && (&raw const (*socket).mark).read_volatile() != PROBE_MARK
            && (TCP_CHOICES
                .get_ptr(&bpf_get_socket_cookie(ctx.ops.cast()))
                .is_some()
                || ipcache(&call.destination).is_some())
    }
}

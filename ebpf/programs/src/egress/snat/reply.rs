//! Answers from outside to connections that this gateway has translated.
//!
//! They go straight to `cm_host`. Those that are too big for the way to their pod are translated and then given to the host, which
//! cuts or refuses them by its route. `to_network` translates its refusal: see [`super::icmp`].

use aya_ebpf::bindings::{__sk_buff, BPF_FIB_LKUP_RET_FRAG_NEEDED};
use aya_ebpf::helpers::generated::{bpf_redirect, bpf_skb_vlan_pop};
use clustermesh_ebpf_abi::{
    BALANCED_PORT_FIRST, CONNECTION_ENDED, CONNECTION_HOMEWARDS, CONNECTION_STACKS, DropReason,
    HOMEWARDS_MARK, NODE_INDEX_LOCAL, NOTICE_ENDED, OUTWARDS_PORT_END,
};

use super::{KNOWN, discard, fragments, icmp, is_on, read};
use crate::conntrack::entry::note;
use crate::conntrack::seconds;
use crate::forward::deliver::PACKET_HOST;
use crate::forward::route::ipcache_in;
use crate::maps::NODES;
use crate::nat::{BalanceRoom, ERROR, FIRST_PIECE, LATER_PIECE, WHOLE};
use crate::packet::encap::UDP_BYTES;
use crate::packet::frame::Frame;
use crate::packet::ip::IP_OFFSET;
use crate::packet::parse::Words;
use crate::packet::transport::TCP_LENGTH_OFFSET;
use crate::verdict::Action;

/// Every way to a pod takes packets of that size.
const SMALL_BYTES: u32 = 1_280;

/// Takes an answer, or an error about what was sent. Switches flood frames of other machines, which are left alone.
#[inline(always)]
pub fn come_back(frame: Frame) -> Action {
    let skb = frame.skb;
    if !is_on() || frame.packet_type() != PACKET_HOST {
        return Action::PASS;
    }
    if frame.has_vlan_tag() && frame.vlan_id() == 0 {
        // Some switches tag all frames with a priority. The host would take that off, too.
        // SAFETY: the context is valid.
        unsafe { bpf_skb_vlan_pop(skb) };
    }
    let kind = read(skb, CONNECTION_HOMEWARDS);
    let found = match kind {
        0 => 0,
        ERROR => icmp::translate(skb, CONNECTION_HOMEWARDS, false),
        LATER_PIECE => fragments::outwards_later(),
        _ => homewards_find(skb),
    };
    if kind == FIRST_PIECE {
        fragments::outwards_first(found);
    }
    if found == 0 {
        Action::PASS
    } else if homewards_send(skb, homewards_is_hosts(skb)) == 0 {
        Action::TO_STACK
    } else {
        Action::REDIRECTED
    }
}

/// Looks for the packet's connection, and notes the packet there; 0 = there is none.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn homewards_find(skb: *mut __sk_buff) -> u32 {
    let Some(room) = BalanceRoom::here() else {
        return 0;
    };
    let port = u16::from_be((room.packet.ports >> 16) as u16);
    if !(BALANCED_PORT_FIRST..OUTWARDS_PORT_END).contains(&port) {
        return 0;
    }
    let now = seconds();
    if !room.recall_and_count(Frame { skb }, now) || room.has_expired(&room.to, now) {
        return 0;
    }
    let flags = room.to.flags;
    if flags & CONNECTION_STACKS != 0 || !room.is_tcp() {
        if room.to.seen_seconds != now {
            note(&room.packet, &mut room.to, now, flags);
        }
        return if flags & CONNECTION_STACKS == 0 {
            KNOWN
        } else {
            0
        };
    }
    if room.end() != 0 && room.to.flags & CONNECTION_ENDED == 0 {
        let mut bytes = room.to.list_id;
        if room.recall_other_side() {
            bytes += room.back.list_id;
        }
        room.tell(NOTICE_ENDED, bytes, now);
    }
    room.note_answer(now);
    KNOWN
}

/// Whether the host must cut or refuse the packet. It joins fragments before, so it needs all of them.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn homewards_is_hosts(skb: *mut __sk_buff) -> u32 {
    let frame = Frame { skb };
    let Some(room) = BalanceRoom::here() else {
        return 0;
    };
    if room.piece != WHOLE {
        return (room.piece != ERROR).into();
    }
    let mut bytes = frame.len();
    if frame.segment_bytes() != 0 {
        let mut header_bytes = UDP_BYTES as u32;
        if room.is_tcp() {
            let mut words = 0_u8;
            let _ = frame.load(room.transport_offset + TCP_LENGTH_OFFSET, &mut words);
            header_bytes = u32::from(words >> 4) * 4;
        }
        bytes = room.transport_offset + header_bytes + frame.segment_bytes();
    }
    bytes = bytes.wrapping_sub(IP_OFFSET);
    if bytes <= SMALL_BYTES {
        return 0;
    }
    // The look-up of routes knows only the size that their device takes.
    if let Some(pod) = ipcache_in(&mut room.address, &Words(room.to.destination))
        && pod.node_index != NODE_INDEX_LOCAL
        && let Some(node) = NODES.get(pod.node_index)
        && node.path_mtu_bytes != 0
    {
        return (bytes > node.path_mtu_bytes.into()).into();
    }
    let ends = (&raw const room.to.source).cast();
    room.route.l4_protocol = 0;
    room.route.dport = 0;
    (room.find_route(frame, ends, frame.ifindex(), bytes) == BPF_FIB_LKUP_RET_FRAG_NEEDED).into()
}

/// Translates the packet by `to`, and sends it to its pod; 0 = the host is to have it.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn homewards_send(skb: *mut __sk_buff, is_hosts: u32) -> u32 {
    let Some(room) = BalanceRoom::here() else {
        return 0;
    };
    if room.piece != ERROR && !room.rewrite(Frame { skb }) {
        discard(DropReason::Malformed);
        return 1;
    }
    if is_hosts != 0 {
        Frame { skb }.set_mark(HOMEWARDS_MARK);
        return 0;
    }
    // SAFETY: takes two numbers.
    unsafe { bpf_redirect(room.to.ifindex, 0) };
    1
}

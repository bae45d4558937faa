//! Reverse NAT for replies to this gateway's egress SNAT.
//!
//! They go straight to `cm_host`. Those that are too big for the path to their pod are rewritten and then given to the host, which
//! fragments or refuses them by its route. `to_network` applies SNAT to its ICMP error: see [`super::icmp`].

use aya_ebpf::bindings::{__sk_buff, BPF_FIB_LKUP_RET_FRAG_NEEDED};
use aya_ebpf::helpers::generated::{bpf_redirect, bpf_skb_vlan_pop};
use clustermesh_ebpf_abi::{
    BALANCED_PORT_FIRST, CONNECTION_ENDED, CONNECTION_HOMEWARDS, CONNECTION_STACKS, DropReason,
    HOMEWARDS_MARK, NODE_INDEX_LOCAL, NOTICE_ENDED, OUTWARDS_PORT_END,
};

use super::{KNOWN, discard, fragments, icmp, is_on, read};
use crate::conntrack::seconds;
use crate::forward::deliver::PACKET_HOST;
use crate::lookup::ipcache_in;
use crate::maps::NODES;
use crate::nat::session::nat_note;
use crate::nat::{ERROR, FIRST_FRAGMENT, LATER_FRAGMENT, NatScratch, WHOLE};
use crate::nat64;
use crate::packet::encap::UDP_BYTES;
use crate::packet::frame::Frame;
use crate::packet::ip::IP_OFFSET;
use crate::packet::parse::Words;
use crate::packet::transport::TCP_LENGTH_OFFSET;
use crate::verdict::Action;

/// Every path to a pod takes packets of that size.
const SMALL_BYTES: u32 = 1_280;

/// Takes a reply, or an error about what was sent. Switches flood frames of other machines, which are left alone.
#[inline(always)]
pub fn reverse(frame: Frame) -> Action {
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
        ERROR => icmp::rewrite(skb, CONNECTION_HOMEWARDS, false),
        LATER_FRAGMENT => fragments::snat_later_fragment(),
        _ => snat_reply_find(skb),
    };
    if kind == FIRST_FRAGMENT {
        fragments::snat_first_fragment(found);
    }
    if found == 0 {
        Action::PASS
    } else if snat_reply_send(skb, snat_reply_is_hosts(skb)) == 0 {
        Action::TO_STACK
    } else {
        Action::REDIRECTED
    }
}

/// Looks for the packet's connection, and notes the packet there; 0 = there is none.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn snat_reply_find(skb: *mut __sk_buff) -> u32 {
    let Some(scratch) = NatScratch::here() else {
        return 0;
    };
    let port = u16::from_be((scratch.packet.ports >> 16) as u16);
    if !(BALANCED_PORT_FIRST..OUTWARDS_PORT_END).contains(&port) {
        return 0;
    }
    let now = seconds();
    if !scratch.lookup_and_count(Frame { skb }, now) || scratch.has_expired(&scratch.to, now) {
        return 0;
    }
    let flags = scratch.to.flags;
    if flags & CONNECTION_STACKS != 0 || !scratch.is_tcp() {
        if scratch.to.seen_seconds != now {
            nat_note(now, flags);
        }
        return if flags & CONNECTION_STACKS == 0 {
            KNOWN
        } else {
            0
        };
    }
    if scratch.end() != 0 && scratch.to.flags & CONNECTION_ENDED == 0 {
        let mut bytes = scratch.to.unreported_bytes();
        if scratch.lookup_other_side() {
            bytes += scratch.back.unreported_bytes();
        }
        scratch.report(NOTICE_ENDED, bytes, now);
    }
    scratch.note_reply(now);
    KNOWN
}

/// Whether the host must cut or refuse the packet. It joins fragments before, so it needs all of them.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn snat_reply_is_hosts(skb: *mut __sk_buff) -> u32 {
    let frame = Frame { skb };
    let Some(scratch) = NatScratch::here() else {
        return 0;
    };
    if scratch.fragment != WHOLE {
        return (scratch.fragment != ERROR).into();
    }
    let mut bytes = frame.len();
    if frame.segment_bytes() != 0 {
        let mut header_bytes = UDP_BYTES as u32;
        if scratch.is_tcp() {
            let mut words = 0_u8;
            let _ = frame.load(scratch.transport_offset + TCP_LENGTH_OFFSET, &mut words);
            header_bytes = u32::from(words >> 4) * 4;
        }
        bytes = scratch.transport_offset + header_bytes + frame.segment_bytes();
    }
    bytes = bytes.wrapping_sub(IP_OFFSET);
    if bytes <= SMALL_BYTES {
        return 0;
    }
    if let Some(settings) = nat64::settings()
        && nat64::is_translated(&Words(scratch.to.destination))
    {
        return (bytes > settings.mtu_bytes).into();
    }
    // The lookup of routes knows only the size that their device takes.
    if let Some(pod) = ipcache_in(&mut scratch.address, &Words(scratch.to.destination))
        && pod.node_index != NODE_INDEX_LOCAL
        && let Some(node) = NODES.get(pod.node_index)
        && node.path_mtu_bytes != 0
    {
        return (bytes > node.path_mtu_bytes.into()).into();
    }
    let ends = (&raw const scratch.to.source).cast();
    scratch.route.l4_protocol = 0;
    scratch.route.dport = 0;
    (scratch.find_route(frame.skb.cast(), ends, frame.ifindex(), bytes)
        == BPF_FIB_LKUP_RET_FRAG_NEEDED)
        .into()
}

/// Rewrites the packet by `to`, and sends it to its pod; 0 = the host is to have it.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn snat_reply_send(skb: *mut __sk_buff, is_hosts: u32) -> u32 {
    let Some(scratch) = NatScratch::here() else {
        return 0;
    };
    if scratch.fragment != ERROR && !scratch.rewrite(Frame { skb }) {
        discard(DropReason::Malformed);
        return 1;
    }
    if is_hosts != 0 {
        Frame { skb }.set_mark(HOMEWARDS_MARK);
        return 0;
    }
    // SAFETY: takes two numbers.
    unsafe { bpf_redirect(scratch.to.ifindex, 0) };
    1
}

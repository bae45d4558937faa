//! A connection keeps the gateway that has its NAT session, also when another one is preferred again. Replies to an
//! external client take no gateway.
//!
//! These are stages: the packet is in [`Scratch`].

use aya_ebpf::bindings::__sk_buff;
use clustermesh_ebpf_abi::{EGRESS_FROM_OUTSIDE, connection_way, way_gateway, way_group};

use super::egress_entry;
use crate::conntrack::pod;
use crate::packet::frame::Frame;
use crate::packet::parse::{PROTOCOL_TCP, Words};
use crate::scratch::Scratch;

/// In place of a gateway's index: none lives.
pub const NO_GATEWAY: u32 = EGRESS_FROM_OUTSIDE + 1;

/// For an ICMP error to the quoted packet's sender, whose identity is `identity`: the entry for that packet, as
/// [`egress_entry`] gives it. 0 for any other packet.
#[unsafe(no_mangle)]
#[inline(never)]
pub(super) extern "C" fn egress_quoted(skb: *mut __sk_buff, identity: u32) -> u64 {
    let Some(scratch) = Scratch::here() else {
        return 0;
    };
    let (packet, connection) = (&scratch.seen.packet, &mut scratch.connection);
    match connection.quoted_receiver(Frame { skb }, packet) {
        Some(&Words([a, b, c, d])) => egress_entry(identity, a, b, c, d),
        None => 0,
    }
}

/// The gateway of a packet that a pod sends: a node index, [`EGRESS_FROM_OUTSIDE`] or [`NO_GATEWAY`]. `chosen` is the gateway of
/// new connections, `group` the `EGRESS_GROUP_MASK` bits of the same entry.
#[unsafe(no_mangle)]
#[inline(never)]
pub(super) extern "C" fn egress_gateway(skb: *mut __sk_buff, chosen: u32, group: u32) -> u32 {
    let Some(scratch) = Scratch::here() else {
        return chosen;
    };
    let (packet, connection) = (&scratch.seen.packet, &mut scratch.connection);
    let mut begins = false;
    let mut is_noted = !packet.later_fragment;
    if packet.later_fragment {
        connection.find_datagram(packet, true);
    } else {
        let Ok(place) = pod::find(Frame { skb }, true) else {
            return chosen;
        };
        begins = place.is_first;
        is_noted = !place.is_error;
    }
    let entry = connection.entry();
    let (known, held) = connection.state(entry);
    let is_external = way_gateway(held) == EGRESS_FROM_OUTSIDE;
    if is_external && !begins {
        return EGRESS_FROM_OUTSIDE;
    }
    if chosen == NO_GATEWAY {
        return chosen;
    }
    // Each echo request begins something, but `ping` is to stay with its gateway.
    let stays = held != 0
        && !is_external
        && way_group(held) == group
        && !(begins && packet.protocol == PROTOCOL_TCP);
    let path = if stays {
        held
    } else {
        connection_way(chosen, group)
    };
    if is_noted {
        connection.note_path(entry, known, path, true);
        if packet.datagram != 0 {
            connection.set_datagram(packet);
            connection.note_path(connection.entry(), 0, path, true);
        }
    }
    way_gateway(path)
}

/// Remembers that an external packet enters a pod.
#[unsafe(no_mangle)]
#[inline(never)]
pub(super) extern "C" fn egress_arrived(skb: *mut __sk_buff) -> u32 {
    let Some(scratch) = Scratch::here() else {
        return 0;
    };
    let (packet, connection) = (&scratch.seen.packet, &mut scratch.connection);
    if packet.later_fragment {
        return 0;
    }
    let Ok(place) = pod::find(Frame { skb }, false) else {
        return 0;
    };
    if place.is_error {
        return 0;
    }
    let entry = connection.entry();
    let (known, held) = connection.state(entry);
    // If the pod has begun the connection, this is a reply. No external host can take it over.
    if held != 0 && way_gateway(held) != EGRESS_FROM_OUTSIDE {
        return 0;
    }
    let path = connection_way(EGRESS_FROM_OUTSIDE, 0);
    connection.note_path(entry, known, path, false);
    1
}

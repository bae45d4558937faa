//! A NAT session is two conntrack entries. This file takes a port for a new session, and keeps both entries in step.
//!
//! The entry of the replies has the state of the connection. Both move among the established connections with the client's first packet
//! after a reply. A reply alone proves little: anybody may ask under a false address.

use aya_ebpf::bindings::BPF_NOEXIST;
use clustermesh_ebpf_abi::{
    BALANCED_PORT_FIRST, CONNECTION_ASKED, CONNECTION_ENDED, CONNECTION_KEPT,
    CONNECTION_UNCONFIRMED, connection_idle_seconds, connection_other_side, has_rested_after_reset,
    mixed,
};

use crate::conntrack;
use crate::conntrack::entry::{Value, forget, lookup, lookup_entry, note, write};
use crate::nat::NatScratch;
use crate::packet::parse::Words;
use crate::packet::transport::{TCP_ACK, TCP_FIN, TCP_RST, TCP_SYN};

/// Ports that are tried for a new connection.
pub const PORT_TRIES_MAX: u32 = 8;

impl NatScratch {
    /// Whether the packet begins a TCP connection.
    #[inline(always)]
    pub const fn begins(&self) -> bool {
        self.tcp_flags & (TCP_SYN | TCP_ACK) == TCP_SYN
    }

    /// [`CONNECTION_ENDED`] for the last packet of one side.
    #[inline(always)]
    pub fn end(&self) -> u32 {
        if self.tcp_flags & (TCP_FIN | TCP_RST) == 0 {
            0
        } else {
            CONNECTION_ENDED
        }
    }

    /// Whether a client's packet changes nothing in its entry, which is in `to`. The rest is checked once a second.
    #[inline(always)]
    pub fn is_unchanged(&self, now: u32) -> bool {
        now == self.to.seen_seconds
            && self.end() == 0
            && (self.to.flags & CONNECTION_ASKED == 0 || !self.is_tcp())
    }

    /// Notes a client's packet in both entries. False: the kernel has dropped that of the replies, and another connection may have
    /// the port.
    #[inline(always)]
    pub fn note_request(&mut self, now: u32, end: u32) -> bool {
        if !self.lookup_other_side() {
            return false;
        }
        self.note_both(now, end);
        true
    }

    /// Lets replies, whose entry is in `back`, leave by the device of the client's latest packet. The first one's device
    /// may have been recreated since. No packet moves a connection between pods and the network.
    #[inline(always)]
    pub fn follow_device(&mut self, host_ifindex: u32, came_in_on: u32) {
        let held = self.back.ifindex;
        if held != came_in_on
            && held != host_ifindex
            && came_in_on != host_ifindex
            && let Some(entry) = lookup_entry(&self.reply_key, &mut self.back)
        {
            // SAFETY: the entry is there; a whole word.
            unsafe { (*entry).ifindex = came_in_on };
        }
    }

    /// As [`Self::note_request`], with the entry of the replies in `back`.
    #[inline(always)]
    pub fn note_both(&mut self, now: u32, end: u32) {
        let mut flags = (self.back.flags & !(CONNECTION_KEPT | CONNECTION_UNCONFIRMED)) | end;
        if flags == 0 && self.is_tcp() {
            flags = CONNECTION_KEPT;
        }
        nat_note_other(now, flags);
        nat_note(now, flags);
    }

    /// Notes a reply, whose entry is in `to`.
    #[inline(always)]
    pub fn note_reply(&mut self, now: u32) {
        let (before, end) = (self.to.flags, self.end());
        let mut flags = (before & !CONNECTION_ASKED) | end;
        // Anybody may ask under a false address. That must not hold a port for days.
        if before & CONNECTION_ASKED != 0 && self.tcp_flags & TCP_SYN != 0 {
            flags |= CONNECTION_UNCONFIRMED;
        }
        if end != 0 && before & CONNECTION_KEPT != 0 {
            flags &= !CONNECTION_KEPT;
            // After a reset the client sends nothing more.
            if self.lookup_other_side() {
                nat_note_other(now, flags);
            }
        }
        if (now, flags) != (self.to.seen_seconds, before) {
            nat_note(now, flags);
        }
    }

    /// Copies the other entry of the packet's connection into `back`; false if there is none.
    #[inline(always)]
    pub fn lookup_other_side(&mut self) -> bool {
        self.make_reply_key();
        nat_lookup_other() != 0 && self.is_own_reply()
    }

    /// Makes the key that replies have after NAT.
    #[inline(always)]
    pub fn make_reply_key(&mut self) {
        let kind = connection_other_side((self.packet.protocol >> 8) as u8);
        self.reply_key.source = Words(self.to.destination);
        self.reply_key.destination = Words(self.to.source);
        self.reply_key.ports = self.to.ports.rotate_right(16);
        self.reply_key.protocol = (self.packet.protocol & 0xff) | (u32::from(kind) << 8);
    }

    /// Whether the entry in `back` leads to the packet's sender.
    #[inline(always)]
    fn is_own_reply(&self) -> bool {
        Words(self.back.destination).equals(&self.packet.source)
            && Words(self.back.source).equals(&self.packet.destination)
            && self.back.ports == self.packet.ports.rotate_right(16)
    }

    /// Forgets an earlier connection with the packet's ports, whose entry is in `to`. The entry of its replies keeps its port for
    /// the time of one that has ended.
    #[inline(always)]
    pub fn forget_earlier(&mut self, now: u32) {
        if self.to.flags & CONNECTION_KEPT != 0 && self.lookup_other_side() {
            nat_note_other(now, CONNECTION_ENDED);
        }
        forget(&self.packet, &self.to);
    }

    /// Tries one of the first `ports`, and takes it if no other connection to the receiver has it. A client that was here finds
    /// its own again. Replies leave by the device `ifindex`.
    #[inline(always)]
    pub fn try_port(&mut self, attempt: u32, ifindex: u32, now: u32, ports: u32) -> bool {
        // The client's port counts here even if the client gets the same backend from all its ports.
        let hash = mixed(self.hash() ^ self.packet.ports);
        let port = if attempt == 0 && self.keeps_client != 0 {
            self.packet.ports & 0xffff
        } else {
            let place = part(mixed(hash.wrapping_add(attempt)), ports);
            u32::from(((u32::from(BALANCED_PORT_FIRST) + place) as u16).to_be())
        };
        self.take_port(port, ifindex, now)
    }

    /// As [`Self::try_port`], for a port as it stands in a packet.
    #[inline(always)]
    pub fn take_port(&mut self, port: u32, ifindex: u32, now: u32) -> bool {
        self.to.ports = (self.to.ports & 0xffff_0000) | port;
        self.make_reply_key();
        if nat_lookup_other() != 0 {
            if !self.is_own_reply() && !self.is_over(now) {
                return false;
            }
            // If another CPU does the same now, one of both finds the place taken.
            forget(&self.reply_key, &self.back);
        }
        self.back = Value {
            tag: self.reply_key.tag(),
            ports: self.packet.ports.rotate_right(16),
            source: self.packet.destination.0,
            destination: self.packet.source.0,
            ifindex,
            seen_seconds: now,
            by_kind: 0,
            flags: CONNECTION_ASKED,
        };
        write(&self.reply_key, &self.back, BPF_NOEXIST.into())
    }

    /// Writes the entry of a new connection, once it has a port. False without memory.
    #[inline(always)]
    pub fn note_first(&mut self, now: u32) -> bool {
        self.to.tag = self.packet.tag();
        self.to.seen_seconds = now;
        self.to.flags = CONNECTION_ASKED;
        write(&self.packet, &self.to, 0)
    }

    /// Whether the connection in `back` is over, or forgotten by both sides.
    #[inline(always)]
    fn is_over(&self, now: u32) -> bool {
        let (protocol, flags) = (self.reply_key.protocol, self.back.flags);
        has_rested_after_reset(flags, conntrack::nanoseconds())
            || conntrack::quiet_seconds(self.back.seen_seconds, now)
                > connection_idle_seconds(protocol as u8, (protocol >> 8) as u8, flags)
    }
}

/// Copies the entry of [`NatScratch::packet`] into [`NatScratch::to`]; 0 = there is none.
///
/// This and the next three are stages, because each has many paths and many callers.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn nat_lookup() -> u32 {
    NatScratch::here().map_or(0, |scratch| lookup(&scratch.packet, &mut scratch.to).into())
}

/// The same for [`NatScratch::reply_key`] and [`NatScratch::back`].
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn nat_lookup_other() -> u32 {
    NatScratch::here().map_or(0, |scratch| {
        lookup(&scratch.reply_key, &mut scratch.back).into()
    })
}

/// Applies [`note`] to the entry in [`NatScratch::to`].
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn nat_note(now: u32, flags: u32) -> u32 {
    if let Some(scratch) = NatScratch::here() {
        note(&scratch.packet, &mut scratch.to, now, flags);
    }
    0
}

/// The same for that in [`NatScratch::back`].
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn nat_note_other(now: u32, flags: u32) -> u32 {
    if let Some(scratch) = NatScratch::here() {
        note(&scratch.reply_key, &mut scratch.back, now, flags);
    }
    0
}

/// A number below `count` for a hash.
#[inline(always)]
pub const fn part(hash: u32, count: u32) -> u32 {
    ((hash as u64 * count as u64) >> 32) as u32
}

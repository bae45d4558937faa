//! Conntrack remembers the client of each connection, so that a later policy can judge it by a packet of either side.

use clustermesh_ebpf_abi::{
    CONNECTION_ASKED, CONNECTION_ENDED, CONNECTION_FROM_POD, CONNECTION_OBSERVED,
    CONNECTION_PROXIED, ConnectionValue, DNS_PORT,
};

use super::{Connection, Known, Place, UNKNOWN};
use crate::maps::BEGUN;
use crate::packet::parse::{PROTOCOL_SCTP, PROTOCOL_UDP};
use crate::packet::transport::TCP_RST;

impl Known {
    /// Whether the proxy has the connection, and not merely to observe it.
    #[inline(always)]
    pub const fn is_under_rules(self) -> bool {
        self.flags & (CONNECTION_PROXIED | CONNECTION_OBSERVED) == CONNECTION_PROXIED
    }
}

impl Connection {
    /// True for TCP, UDP and SCTP, and not for a datagram in fragments.
    #[inline(always)]
    pub(super) const fn has_opening(&self) -> bool {
        self.is_tcp()
            || self.key.protocol == PROTOCOL_UDP as u32
            || self.key.protocol == PROTOCOL_SCTP as u32
    }

    /// Notes who began a connection of a pod without policies. `client` is the sender's identity, or 0 if the pod is the sender.
    #[inline(always)]
    pub fn note_begin(&mut self, is_egress: bool, client: u32) {
        let is_tcp = self.is_tcp();
        // A DNS exchange has one reply, and their number would evict the flows that last.
        if !is_tcp && [self.pod_port(), self.other_port()].contains(&DNS_PORT.to_be()) {
            return;
        }
        let mut flags = if is_egress { CONNECTION_FROM_POD } else { 0 };
        self.value.set_client(client);
        // Busy clients reuse their ports. An update would take two locks, and move two entries between the LRU lists.
        if let Some(value) = BEGUN.get_ptr_mut(self.as_key()) {
            let (held, _) = self.state_of(value);
            // UDP has no SYN, so only the first datagram after a silence tells.
            if !is_tcp && held & UNKNOWN == 0 {
                flags = held;
            }
            return self.refresh(value, flags, 0);
        }
        self.value.flags = flags;
        self.value.seen_seconds = self.now_seconds;
        self.value.set_egress_path(0);
        // Without memory a first policy has to guess who began the connection.
        let _ = BEGUN.insert(self.as_key(), &self.value, 0);
    }

    /// Copies the client and the stamp of an entry.
    #[inline(always)]
    pub(super) fn read_opening(&mut self, entry: Option<*mut ConnectionValue>) {
        // SAFETY: as in `state_of`.
        let read = |value: *mut ConnectionValue| unsafe { ((*value).client(), (*value).judged()) };
        let (client, stamp) = entry.map_or((0, 0), read);
        self.value.set_client(client);
        self.value.set_judged(stamp);
    }

    /// The identity under which the other side has opened the connection; 0 = unknown.
    #[inline(always)]
    pub const fn client(&self) -> u32 {
        self.value.client()
    }

    /// Sets that identity for the next note.
    #[inline(always)]
    pub const fn set_client(&mut self, identity: u32) {
        self.value.set_client(identity);
    }

    /// The other side's port, as it stands in memory.
    #[inline(always)]
    pub const fn other_port(&self) -> u16 {
        (self.key.ports >> 16) as u16
    }

    /// Whether a reply is one by which the plain entries can judge the connection. They never allow one under L7 rules.
    #[inline(always)]
    pub const fn can_be_judged(&self, place: Place, known: Known) -> bool {
        !known.is_under_rules() && self.has_opening() && !place.is_error
    }

    /// The stamp under which a reply last passed.
    #[inline(always)]
    pub const fn judged(&self) -> u32 {
        self.value.judged()
    }

    /// Sets that stamp for the next note.
    #[inline(always)]
    pub const fn set_judged(&mut self, stamp: u32) {
        self.value.set_judged(stamp);
    }

    /// Whether the packet belongs to a TCP connection that was answered, and that nobody has ended.
    #[inline(always)]
    pub const fn is_open(&self, place: Place, known: Known) -> bool {
        known.flags & (UNKNOWN | CONNECTION_ASKED | CONNECTION_ENDED) == 0
            && self.is_tcp()
            && !place.is_first
            && !place.is_error
    }

    /// Whether the packet belongs to a TCP connection that one side has ended.
    #[inline(always)]
    pub const fn has_ended(&self, place: Place, known: Known) -> bool {
        known.flags & (UNKNOWN | CONNECTION_ENDED) == CONNECTION_ENDED
            && self.is_tcp()
            && !place.is_first
            && !place.is_error
    }

    /// Whether the TCP packet that was found last is an RST.
    #[inline(always)]
    pub const fn is_reset(&self) -> bool {
        self.tcp_flags & TCP_RST != 0
    }
}

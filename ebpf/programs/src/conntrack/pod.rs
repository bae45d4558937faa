//! Connections of pods, each seen from the pod: replies to a connection may pass the pod's policies, and it keeps its egress path.
//!
//! Keys and values lie in [`crate::scratch`], to spare the stack.

mod opening;
mod proxied;
mod related;
mod stored;
mod tc;

use core::marker::PhantomPinned;
use core::ptr::null_mut;

use aya_ebpf::helpers::generated::bpf_jiffies64;
use clustermesh_ebpf_abi::{
    CONNECTION_ASKED, CONNECTION_DATAGRAM, CONNECTION_ENDED, CONNECTION_FROM_POD, CONNECTION_KEPT,
    CONNECTION_OBSERVED, CONNECTION_PROXIED, ConnectionKey, ConnectionValue, DropReason,
    EGRESS_FROM_OUTSIDE, EGRESS_FROM_OUTSIDE_IDLE_SECONDS, connection_idle_seconds, way_gateway,
};

use crate::conntrack::{self, seconds};
use crate::maps::{BEGUN, CONNECTIONS, KEPT};
use crate::packet::bytes::Bytes;
use crate::packet::parse::{
    PROTOCOL_ICMP, PROTOCOL_ICMPV6, PROTOCOL_SCTP, PROTOCOL_TCP, PROTOCOL_UDP, Packet, Words,
};
use crate::packet::transport::{
    TCP_ACK, TCP_FIN, TCP_FLAGS_OFFSET, TCP_RST, TCP_SYN, tcp_in_place,
};
pub use tc::{find, find_tcp};

const ICMP_ECHO_REPLY: u8 = 0;
const ICMP_ECHO: u8 = 8;
const ICMPV6_ECHO: u8 = 128;
const ICMPV6_ECHO_REPLY: u8 = 129;
/// In [`Key::protocol`], where a connection has zeros: see `CONNECTION_DATAGRAM`.
const IS_DATAGRAM: u32 = (CONNECTION_DATAGRAM as u32) << 8;
/// In [`Key::protocol`], above the kind: the connection is the proxy's own, to the pod or for it.
const IS_UPSTREAM: u32 = 1 << 16;
/// In the same place: the connection is a tunnel of mTLS, or one that a tunnel carries.
const IS_MTLS: u32 = 1 << 17;
/// In place of the flags of an entry: there is none.
const UNKNOWN: u32 = 1 << 31;
const _: () = assert!(
    CONNECTION_ASKED << 7 == CONNECTION_OBSERVED && CONNECTION_OBSERVED >> 1 == CONNECTION_PROXIED
);

/// A `ConnectionKey`, written by words.
#[repr(C)]
struct Key {
    pod: Words,
    other: Words,
    /// The pod's, then the other side's, as they stand in memory.
    ports: u32,
    protocol: u32,
}

/// The connection that one packet is looked up for.
#[repr(C)]
pub struct Connection {
    key: Key,
    /// The connection's entry, as it is to be. [`Connection::known`] sets its egress path, its client and its stamp.
    value: ConnectionValue,
    /// The beginning of a transport header, or of a packet that an ICMP error quotes.
    read: [u32; 11],
    tcp_flags: u8,
    reserved: [u8; 3],
    /// When the packet came, at most one tick of the kernel (10 ms) too early. The clock is slow to read.
    now_seconds: u32,
    /// The tick in which `now_seconds` was read. The kernel's count is never 0.
    now_ticks: u64,
    /// Stages use this struct while their caller holds a `&mut` to it, as they do `Seen`.
    shared: PhantomPinned,
}

/// Result of a lookup, so that noting a packet needs no second one.
#[derive(Clone, Copy)]
pub struct Known {
    /// Flags of the entry; [`UNKNOWN`] if there is none, or one that is too old.
    pub flags: u32,
    /// The entry among established TCP connections, or null.
    established: *mut ConnectionValue,
    /// Otherwise the entry among other connections, or null.
    lru: *mut ConnectionValue,
}

/// The role of a packet in its connection.
#[derive(Clone, Copy)]
pub struct Place {
    /// It begins a connection, whatever is known of an earlier one with the same ports.
    pub is_first: bool,
    /// An ICMP error. It passes by the connection that it is [related] to, and changes no entry.
    pub is_error: bool,
    /// Port to which the packet goes, as it stands in memory. Policies take the type of an ICMP message for one.
    pub port: u16,
}

/// Relation of a packet to the known connections.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Standing {
    /// It answers a connection, or is an error about one.
    Reply,
    /// It is from the side that began the connection, or belongs to no known connection.
    Request,
}

impl Connection {
    /// Takes the addresses and the protocol of a packet that the pod sends (`is_egress`) or gets.
    #[inline(always)]
    fn begin(&mut self, packet: &Packet, is_egress: bool) {
        if is_egress {
            self.key.pod = packet.source;
            self.key.other = packet.destination;
        } else {
            self.key.pod = packet.destination;
            self.key.other = packet.source;
        }
        self.key.protocol = u32::from(packet.protocol);
        self.key.ports = 0;
        self.value.set_client(0);
        self.value.set_judged(0);
        // SAFETY: takes nothing. The verifier turns the call into one load.
        let ticks = unsafe { bpf_jiffies64() };
        if ticks != self.now_ticks {
            self.now_ticks = ticks;
            self.now_seconds = seconds();
        }
    }

    /// Makes the key that of the TCP connection whose packets to the pod have this tuple.
    #[inline(always)]
    pub fn name_tcp(&mut self, to_pod: &conntrack::entry::Key) {
        self.key.pod = to_pod.destination;
        self.key.other = to_pod.source;
        self.key.ports = to_pod.ports.rotate_right(16);
        self.key.protocol = PROTOCOL_TCP.into();
    }

    /// The body of [`find`].
    #[inline(always)]
    fn read_place(
        &mut self,
        frame: impl Bytes,
        packet: &Packet,
        is_egress: bool,
    ) -> Result<Place, DropReason> {
        self.begin(packet, is_egress);
        let protocol = packet.protocol;
        if protocol == PROTOCOL_TCP
            && let Some((ports, flags)) = tcp_in_place(frame, packet.transport_offset)
        {
            (self.read[0], self.tcp_flags) = (ports, flags);
            self.set_ports(ports, is_egress);
            return Ok(self.tcp_place());
        }
        let mut place = Place {
            is_first: false,
            is_error: false,
            port: 0,
        };
        let has_ports = matches!(protocol, PROTOCOL_TCP | PROTOCOL_UDP | PROTOCOL_SCTP);
        if !has_ports && !matches!(protocol, PROTOCOL_ICMP | PROTOCOL_ICMPV6) {
            return Ok(place);
        }
        // All of these headers have 8 bytes at least.
        self.load::<2>(frame, packet.transport_offset)?;
        self.set_ports(self.ports(protocol), is_egress);
        if has_ports {
            place.port = (self.read[0] >> 16) as u16;
            if protocol == PROTOCOL_TCP {
                frame.load(
                    packet.transport_offset + TCP_FLAGS_OFFSET,
                    &mut self.tcp_flags,
                )?;
                place.is_first = self.tcp_flags & (TCP_SYN | TCP_ACK) == TCP_SYN;
            }
            return Ok(place);
        }
        let kind = self.read[0] as u8;
        place.port = u16::from(kind).to_be();
        place.is_first = matches!(
            (protocol, kind),
            (PROTOCOL_ICMP, ICMP_ECHO) | (PROTOCOL_ICMPV6, ICMPV6_ECHO)
        );
        if self.is_error(packet) {
            place.is_error = true;
            self.relate(frame, packet, is_egress);
        }
        Ok(place)
    }

    /// Takes the ports of a packet that the pod sends (`is_egress`) or gets.
    #[inline(always)]
    const fn set_ports(&mut self, ports: u32, is_egress: bool) {
        self.key.ports = if is_egress {
            ports
        } else {
            ports.rotate_right(16)
        };
    }

    #[inline(always)]
    fn load<const WORDS: usize>(
        &mut self,
        frame: impl Bytes,
        offset: u32,
    ) -> Result<(), DropReason> {
        // SAFETY: `WORDS` is at most the length of the field.
        let into = unsafe { &mut *self.read.as_mut_ptr().cast::<[u32; WORDS]>() };
        frame.load(offset, into)
    }

    /// Source and destination port of the transport header that has just been read. An echo's identifier counts as both.
    #[inline(always)]
    fn ports(&self, protocol: u8) -> u32 {
        match (protocol, self.read[0] as u8) {
            (PROTOCOL_TCP | PROTOCOL_UDP | PROTOCOL_SCTP, _) => self.read[0],
            (PROTOCOL_ICMP, ICMP_ECHO | ICMP_ECHO_REPLY)
            | (PROTOCOL_ICMPV6, ICMPV6_ECHO | ICMPV6_ECHO_REPLY) => {
                (self.read[1] & 0xffff) | (self.read[1] << 16)
            }
            _ => 0,
        }
    }

    /// Checks that a packet which begins a TCP connection has a place among the established ones.
    ///
    /// # Errors
    /// `ConnectionsFull`, `ConnectionQuota`.
    #[inline(always)]
    pub fn admit(&self, place: Place) -> Result<(), DropReason> {
        if place.is_first && self.is_tcp() {
            return stored::admit();
        }
        Ok(())
    }

    /// Notes that a packet passed, so that what answers it passes, too.
    #[inline(always)]
    pub fn note(&mut self, place: Place, is_egress: bool, standing: Standing, known: Known) {
        self.note_with(place, is_egress, standing, known, 0);
    }

    /// As [`Self::note`], with further `CONNECTION_*` bits. They last until the next packet.
    #[inline(always)]
    pub fn note_with(
        &mut self,
        place: Place,
        is_egress: bool,
        standing: Standing,
        known: Known,
        more: u32,
    ) {
        if place.is_error {
            return;
        }
        let asks = standing == Standing::Request;
        let before = if place.is_first || known.flags & UNKNOWN != 0 {
            // A SYN keeps the bit only of an attempt that nobody has answered. Shifts spare the verifier a branch.
            CONNECTION_ASKED | (known.flags & CONNECTION_OBSERVED & (known.flags << 7))
        } else {
            known.flags
        };
        let observed = before & CONNECTION_OBSERVED;
        let mut flags = (before & CONNECTION_ENDED) | more | observed | (observed >> 1);
        if is_egress == asks {
            flags |= CONNECTION_FROM_POD;
        }
        if asks {
            flags |= before & CONNECTION_ASKED;
        }
        if self.is_tcp() && self.tcp_flags & (TCP_FIN | TCP_RST) != 0 {
            flags |= CONNECTION_ENDED;
        }
        let is_open = self.is_tcp() && flags & (CONNECTION_ASKED | CONNECTION_ENDED) == 0;
        if !known.established.is_null() {
            if is_open {
                return self.refresh(
                    known.established,
                    flags | CONNECTION_KEPT,
                    self.value.egress_path(),
                );
            }
            stored::conntrack_release();
            return self.store(flags);
        }
        // A reply alone proves little: anybody may ask under a false address.
        if is_open && asks && stored::conntrack_establish(flags | CONNECTION_KEPT) != 0 {
            return;
        }
        if known.lru.is_null() {
            stored::conntrack_insert(flags);
        } else {
            self.refresh(known.lru, flags, self.value.egress_path());
        }
    }

    /// Notes that the first fragment of a datagram passed, so that the others do, too.
    #[inline(always)]
    pub fn note_datagram(&mut self, packet: &Packet, is_egress: bool) {
        // After an ICMP error the key is that of the quoted packet.
        self.find_datagram(packet, is_egress);
        self.store(0);
    }

    /// Whether the first fragment has passed of the datagram to which this later one belongs.
    #[inline(always)]
    pub fn has_passed(&mut self, packet: &Packet, is_egress: bool) -> bool {
        self.begin(packet, is_egress);
        self.set_datagram(packet);
        self.known(false).flags & UNKNOWN == 0
    }

    /// Makes the key that of the whole datagram. The packet is a later fragment of it.
    #[inline(always)]
    pub fn find_datagram(&mut self, packet: &Packet, is_egress: bool) {
        self.begin(packet, is_egress);
        self.set_datagram(packet);
    }

    /// True for a TCP connection, and not for a datagram in fragments.
    #[inline(always)]
    pub const fn is_tcp(&self) -> bool {
        self.key.protocol & !(IS_UPSTREAM | IS_MTLS) == PROTOCOL_TCP as u32
    }

    /// Makes the key that of a datagram in fragments: an entry beside the connections.
    #[inline(always)]
    pub fn set_datagram(&mut self, packet: &Packet) {
        self.key.ports = packet.datagram;
        self.key.protocol |= IS_DATAGRAM;
    }

    /// Looks the connection up. `is_first`: see [`Place`].
    #[inline(always)]
    pub fn known(&mut self, is_first: bool) -> Known {
        let mut known = Known {
            flags: UNKNOWN,
            established: null_mut(),
            lru: null_mut(),
        };
        let mut found = None;
        if self.is_tcp() {
            found = KEPT.get_ptr_mut(self.as_key());
            known.established = found.unwrap_or(null_mut());
        }
        if found.is_none() {
            found = CONNECTIONS.get_ptr_mut(self.as_key());
            known.lru = found.unwrap_or(null_mut());
        }
        if found.is_none() && self.has_opening() && !is_first {
            found = BEGUN.get_ptr_mut(self.as_key());
        }
        self.read_opening(found);
        let (flags, path) = self.state(found);
        known.flags = flags;
        self.value.set_egress_path(path);
        known
    }

    /// The connection's entry among those of pods under policies.
    #[inline(always)]
    pub fn entry(&self) -> Option<*mut ConnectionValue> {
        conntrack::entry(self.as_key(), self.is_tcp())
    }

    /// Flags and egress path of an entry; [`UNKNOWN`] and 0 if there is none, or one that is too old. Without an entry, that of
    /// the overflow map counts.
    #[inline(always)]
    pub fn state(&self, entry: Option<*mut ConnectionValue>) -> (u32, u32) {
        let Some(value) = entry else {
            let found = stored::conntrack_overflowed();
            return ((found >> 32) as u32, found as u32);
        };
        self.state_of(value)
    }

    #[inline(always)]
    fn state_of(&self, value: *mut ConnectionValue) -> (u32, u32) {
        // SAFETY: the entry may be given to another connection while it is read: the same may happen just after.
        let (flags, seen, path) = unsafe {
            (
                (*value).flags,
                (*value).seen_seconds,
                (*value).egress_path(),
            )
        };
        let (protocol, kind) = (self.key.protocol as u8, (self.key.protocol >> 8) as u8);
        let quiet_seconds = conntrack::quiet_seconds(seen, self.now_seconds);
        if quiet_seconds > connection_idle_seconds(protocol, kind, flags) {
            return (UNKNOWN, 0);
        }
        // Rather too early than too late: both times are whole seconds.
        let is_forgotten_by_host = way_gateway(path) == EGRESS_FROM_OUTSIDE
            && !self.is_tcp()
            && quiet_seconds >= EGRESS_FROM_OUTSIDE_IDLE_SECONDS;
        let path = if is_forgotten_by_host { 0 } else { path };
        (flags & !UNKNOWN, path)
    }

    /// Notes the connection's egress path. `known` are the flags of its entry. The entry is
    /// there if network policies select the pod.
    #[inline(always)]
    pub fn note_path(
        &mut self,
        entry: Option<*mut ConnectionValue>,
        known: u32,
        path: u32,
        is_egress: bool,
    ) {
        let flags = if known & UNKNOWN == 0 {
            known
        } else {
            self.beginner(is_egress)
        };
        if let Some(value) = entry {
            return self.refresh(value, flags, path);
        }
        self.value.set_egress_path(path);
        stored::conntrack_insert(flags);
    }

    /// Returns as flags who began a connection that has no entry: for a first network policy.
    #[inline(always)]
    fn beginner(&self, is_egress: bool) -> u32 {
        let mut begun = None;
        if self.has_opening() {
            begun = BEGUN.get_ptr_mut(self.as_key());
        }
        let (flags, _) = self.state(begun);
        if flags & UNKNOWN == 0 {
            flags
        } else if is_egress {
            CONNECTION_FROM_POD
        } else {
            0
        }
    }

    #[inline(always)]
    fn store(&mut self, flags: u32) {
        match CONNECTIONS.get_ptr_mut(self.as_key()) {
            Some(value) => self.refresh(value, flags, self.value.egress_path()),
            None => {
                stored::conntrack_insert(flags);
            }
        }
    }

    /// Writes what is new of an entry.
    #[inline(always)]
    fn refresh(&self, value: *mut ConnectionValue, flags: u32, path: u32) {
        // SAFETY: the entry is there; whole words. Of two CPUs that write at once either may win. Unchanged words are not written, so
        // that CPUs do not take the line from each other with every packet.
        unsafe {
            if (*value).seen_seconds != self.now_seconds {
                (*value).seen_seconds = self.now_seconds;
            }
            if (*value).flags != flags {
                (*value).flags = flags;
            }
            if (*value).egress_path() != path {
                (*value).set_egress_path(path);
            }
            let client = self.value.client();
            if client != 0 && (*value).client() != client {
                (*value).set_client(client);
            }
            let stamp = self.value.judged();
            if stamp != 0 && (*value).judged() != stamp {
                (*value).set_judged(stamp);
            }
        }
    }

    /// The connection as maps know it.
    #[inline(always)]
    pub fn as_key(&self) -> &ConnectionKey {
        // SAFETY: same size and layout, weaker alignment, any bytes are valid.
        unsafe { &*core::ptr::from_ref(&self.key).cast() }
    }
}

/// The relation of a packet to its connection, by the flags of the entry.
#[inline(always)]
pub fn standing(known: u32, place: Place, is_egress: bool) -> Standing {
    let is_pods = known & CONNECTION_FROM_POD != 0;
    if known & UNKNOWN == 0 && (place.is_error || (!place.is_first && is_pods != is_egress)) {
        Standing::Reply
    } else {
        Standing::Request
    }
}

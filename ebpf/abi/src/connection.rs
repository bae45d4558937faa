//! The connection table. Network policies, services and egress gateways share it; [`ConnectionKey::kind`] tells their entries apart.
//!
//! * A pod under network or egress policies has an entry for each connection, seen from its side. By it, answers pass and the
//!   connection keeps its gateway. Two pods of one node have two entries.
//! * A connection whose packets are translated has two entries, one for the packets of each side.
//!
//! The table has two maps. An open TCP connection moves to the second one, in which no entry gives way to another. So a flood of
//! new connections cannot cut those that are open. A program may be silent for days, and then its answer must pass.
//!
//! The maps outlive their layout: whoever changes one of these types must change its size, too.

use crate::{Address, frontend_tag};

/// Entries of the first map; the kernel drops the one that was not used for longest.
pub const CONNECTIONS_MAX: u32 = 1 << 18;

/// Entries of the map of open TCP connections. If it is full, new connections are refused.
pub const KEPT_MAX: u32 = 1 << 18;

/// Entries of the map of connections that pods without policies have begun or taken, as [`CONNECTIONS_MAX`]. It is a map of its
/// own, so that many short connections of others do not push out those of pods under policies.
pub const BEGUN_MAX: u32 = 1 << 16;

/// [`ConnectionValue::flags`]: the pod sent the first packet; without it, the other side did.
pub const CONNECTION_FROM_POD: u32 = 1 << 0;
/// [`ConnectionValue::flags`]: nobody has answered the first packet yet.
pub const CONNECTION_ASKED: u32 = 1 << 1;
/// [`ConnectionValue::flags`]: one side has ended the TCP connection.
pub const CONNECTION_ENDED: u32 = 1 << 2;
/// [`ConnectionValue::flags`]: the entry is in the map of open TCP connections.
pub const CONNECTION_KEPT: u32 = 1 << 3;
/// [`ConnectionValue::flags`]: a pod has reset its connection through this gateway. See [`with_reset`].
pub const CONNECTION_RESET: u32 = 1 << 4;
/// [`ConnectionValue::flags`]: the connection is the host's stack's. A packet that looks like a client's answers a connection that this
/// node has begun, or netfilter translates what leaves by this gateway.
pub const CONNECTION_STACKS: u32 = 1 << 5;
/// [`ConnectionValue::flags`]: the SYN of a translated connection has been answered, and its client has sent nothing since.
pub const CONNECTION_UNCONFIRMED: u32 = 1 << 6;
/// [`ConnectionValue::flags`]: the client's connection ends at the node's proxy.
pub const CONNECTION_PROXIED: u32 = 1 << 7;
/// [`ConnectionValue::flags`]: the proxy only observes the connection. This bit and [`CONNECTION_PROXIED`] then last as long as it does.
pub const CONNECTION_OBSERVED: u32 = 1 << 8;

/// Open TCP connections that policies have denied, and that the agent has not read yet. Others are noted at a later retransmission.
pub const DENIED_CONNECTIONS_MAX: u32 = 4_096;

/// [`ConnectionKey::kind`]: a connection of a pod of this node, as the pod sends.
pub const CONNECTION_OF_POD: u8 = 0;
/// [`ConnectionKey::kind`]: a datagram in fragments whose first one passed. In place of ports stands what the fragments
/// have in common.
pub const CONNECTION_DATAGRAM: u8 = 1;
/// [`ConnectionKey::kind`]: what a client sends to a service.
pub const CONNECTION_OF_CLIENT: u8 = 2;
/// [`ConnectionKey::kind`]: what a backend answers.
pub const CONNECTION_OF_BACKEND: u8 = 3;
/// [`ConnectionKey::kind`]: what a pod sends to the outside by way of this node, its egress gateway.
pub const CONNECTION_OUTWARDS: u8 = 4;
/// [`ConnectionKey::kind`]: what the outside answers.
pub const CONNECTION_HOMEWARDS: u8 = 5;
/// [`ConnectionKey::kind`]: as [`CONNECTION_DATAGRAM`], of such a connection.
pub const CONNECTION_PIECES: u8 = 6;
/// [`ConnectionKey::kind`]: what a socket sends to the backend that it chose, after its unanswered SYN was moved. The value
/// names the new backend.
pub const CONNECTION_MOVED: u8 = 8;
/// [`ConnectionKey::kind`]: replies of that new backend. [`ConnectionValue::by_kind`] is the number that acknowledges its SYN.
pub const CONNECTION_MOVED_REPLY: u8 = 9;
/// [`ConnectionKey::kind`]: what a client sends to a backend of another node that answers directly. It has no other side.
/// [`ConnectionValue::ifindex`] is the index of that node.
pub const CONNECTION_DSR: u8 = 10;
/// [`ConnectionKey::kind`]: what a pod with a sidecar sends to a VIP.
pub const CONNECTION_SIDECAR: u8 = 12;
/// [`ConnectionKey::kind`]: what the backend answers.
pub const CONNECTION_SIDECAR_REPLY: u8 = 13;

/// The kind of the other entry of a translated connection.
#[must_use]
pub const fn connection_other_side(kind: u8) -> u8 {
    kind ^ 1
}

/// Seconds without a packet until a TCP connection is forgotten (Linux: `nf_conntrack_tcp_timeout_established`).
pub const CONNECTION_TCP_IDLE_SECONDS: u32 = 432_000;
/// Seconds without a packet until any other connection is forgotten (Linux: `nf_conntrack_udp_timeout_stream`).
pub const CONNECTION_IDLE_SECONDS: u32 = 120;
/// The same for a TCP connection that is not open: its handshake is not complete, or one side has ended it (Linux:
/// `nf_conntrack_tcp_timeout_syn_sent` and `_time_wait`).
const TCP_NOT_OPEN_SECONDS: u32 = 120;
/// The same for a translated connection that has ended: then its port is used again (Linux: `TCP_TIMEWAIT_LEN`).
const PORT_REST_SECONDS: u32 = 60;
/// The same for pings, fragments, and datagrams that nobody has answered (Linux: `nf_conntrack_icmp_timeout`,
/// `ipfrag_time`, `nf_conntrack_udp_timeout`).
const SHORT_SECONDS: u32 = 30;
/// The same for protocols that the programs do not know (Linux: `nf_conntrack_generic_timeout`).
const OTHER_SECONDS: u32 = 600;

/// Seconds without a packet until a connection is forgotten, by its entry.
#[must_use]
pub const fn connection_idle_seconds(protocol: u8, kind: u8, flags: u32) -> u32 {
    const ICMP: u8 = 1;
    const TCP: u8 = 6;
    const UDP: u8 = 17;
    const ICMPV6: u8 = 58;
    let is_open = flags & (CONNECTION_ASKED | CONNECTION_UNCONFIRMED | CONNECTION_ENDED) == 0;
    match protocol {
        _ if kind == CONNECTION_DATAGRAM || kind == CONNECTION_PIECES => SHORT_SECONDS,
        TCP if is_open => CONNECTION_TCP_IDLE_SECONDS,
        TCP if kind != CONNECTION_OF_POD && flags & CONNECTION_ENDED != 0 => PORT_REST_SECONDS,
        TCP => TCP_NOT_OPEN_SECONDS,
        UDP if is_open => CONNECTION_IDLE_SECONDS,
        UDP | ICMP | ICMPV6 => SHORT_SECONDS,
        _ => OTHER_SECONDS,
    }
}

/// The upper half of the flags has the time of a reset, in ticks of 2^24 ns. That wraps long after [`PORT_REST_SECONDS`].
const RESET_TIME_SHIFT: u32 = 16;
const RESET_TICK_BITS: u32 = 24;
/// 117 to 134 ms.
const RESET_REST_TICKS: u32 = 8;

#[inline(always)]
const fn reset_time(now_ns: u64) -> u32 {
    (((now_ns >> RESET_TICK_BITS) & 0xffff) as u32) << RESET_TIME_SHIFT
}

/// Notes a pod's RST and its time in [`ConnectionValue::flags`].
#[must_use]
#[inline(always)]
pub const fn with_reset(flags: u32, now_ns: u64) -> u32 {
    (flags & ((1 << RESET_TIME_SHIFT) - 1)) | CONNECTION_RESET | reset_time(now_ns)
}

/// Whether a connection was reset long enough ago for another one to get its SNAT port.
///
/// A reset leaves no TIME-WAIT, but the server may still have the RST in its socket's backlog. A SYN with the same ports would be queued
/// behind it, and be discarded with the socket. The client would then wait a second for its retransmission.
#[must_use]
#[inline(always)]
pub const fn has_rested_after_reset(flags: u32, now_ns: u64) -> bool {
    let then = flags >> RESET_TIME_SHIFT << RESET_TIME_SHIFT;
    flags & CONNECTION_RESET != 0
        && reset_time(now_ns).wrapping_sub(then) >= RESET_REST_TICKS << RESET_TIME_SHIFT
}

/// Spreads bits that differ over the whole word (the last steps of MurmurHash3).
#[must_use]
#[inline(always)]
pub const fn mixed(word: u32) -> u32 {
    let word = (word ^ (word >> 16)).wrapping_mul(0x85eb_ca6b);
    let word = (word ^ (word >> 13)).wrapping_mul(0xc2b2_ae35);
    word ^ (word >> 16)
}

/// Stands for the policies of the identity `own` at one version of the node's policy maps.
#[must_use]
#[inline(always)]
pub const fn policy_stamp(version: u32, own: u32) -> u32 {
    mixed(version) ^ own
}

/// [`ConnectionKey::tag`] of a key that is read by words.
#[must_use]
#[inline(always)]
pub const fn connection_tag([a, b, c, d, e, f, g, h, ports, protocol]: [u32; 10]) -> u32 {
    frontend_tag([a, b, c, d, ports]) ^ mixed(frontend_tag([e, f, g, h, protocol]))
}

/// A connection, as one side sends. Aligned so that the programs can work on words.
#[repr(C, align(4))]
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct ConnectionKey {
    /// Sender, mapped.
    pub source: Address,
    /// Receiver, mapped.
    pub destination: Address,
    /// Sender's port, big-endian; of an ICMP echo its identifier.
    pub source_port_be: [u8; 2],
    /// Receiver's port, big-endian; of an ICMP echo its identifier.
    pub destination_port_be: [u8; 2],
    /// IP protocol number.
    pub protocol: u8,
    /// The owner of the entry: [`CONNECTION_OF_POD`] or one of the numbers after it.
    pub kind: u8,
    /// Zero, except that the first byte is 1 for a connection that the node's proxy has begun, and 2 for one of mTLS. For fragments of
    /// a balanced connection, the second byte is the kind of their side.
    pub reserved: [u8; 2],
}

impl ConnectionKey {
    /// Whether the entry belongs to a pod of this node, and not to a connection that is translated.
    #[must_use]
    pub const fn is_pods(&self) -> bool {
        self.kind <= CONNECTION_DATAGRAM
    }

    /// Short form of the key; see [`ConnectionValue::tag`].
    #[must_use]
    pub fn tag(&self) -> u32 {
        let ([a, b], [c, d]) = (self.source_port_be, self.destination_port_be);
        let rest = [[a, b, c, d], [self.protocol, self.kind, 0, 0]];
        let addresses = self
            .source
            .as_chunks()
            .0
            .iter()
            .chain(self.destination.as_chunks().0);
        let mut words = [0; 10];
        for (word, bytes) in words.iter_mut().zip(addresses.chain(&rest)) {
            *word = u32::from_ne_bytes(*bytes);
        }
        connection_tag(words)
    }

    /// The key of the other entry of a translated connection. `value` is this one's.
    #[must_use]
    pub const fn of_other_side(&self, value: &ConnectionValue) -> Self {
        Self {
            source: value.destination,
            destination: value.source,
            source_port_be: value.destination_port_be,
            destination_port_be: value.source_port_be,
            kind: connection_other_side(self.kind),
            ..*self
        }
    }
}

/// State of a connection. In entries of pods, the addresses are zero, and the ports are [`Self::judged`].
#[repr(C, align(4))]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ConnectionValue {
    /// [`ConnectionKey::tag`] of the entry's own key. It shows whether the kernel has reused the entry's memory: it is written first
    /// and read last. In an entry of a pod it is the slot of its [quota](crate::QuotaUsage) instead.
    pub tag: u32,
    /// New sender's port, big-endian.
    pub source_port_be: [u8; 2],
    /// New receiver's port, big-endian.
    pub destination_port_be: [u8; 2],
    /// New sender, mapped.
    pub source: Address,
    /// New receiver, mapped.
    pub destination: Address,
    /// The device by which the translated packets leave. For a backend's replies, 0 lets the host's routes decide.
    /// An entry of a pod has [`Self::client`] instead.
    pub ifindex: u32,
    /// When the last packet passed, seconds since the machine started.
    pub seen_seconds: u32,
    /// One of [`Self::egress_path`], [`Self::list_id`] and [`Self::unreported_bytes`], by the key's kind. No kind needs two.
    pub by_kind: u32,
    /// `CONNECTION_*` bits, and the time of [a reset](with_reset).
    pub flags: u32,
}

impl ConnectionValue {
    /// Of a pod's entry: its egress gateway, see [`crate::connection_way`]; 0 = no egress policy applies.
    #[must_use]
    pub const fn egress_path(&self) -> u32 {
        self.by_kind
    }

    /// See [`Self::egress_path`].
    pub const fn set_egress_path(&mut self, path: u32) {
        self.by_kind = path;
    }

    /// Of a pod's entry: the identity under which the other side has opened the connection; 0 = unknown.
    #[must_use]
    pub const fn client(&self) -> u32 {
        self.ifindex
    }

    /// See [`Self::client`].
    pub const fn set_client(&mut self, identity: u32) {
        self.ifindex = identity;
    }

    /// Of a pod's entry: the [`policy_stamp`] under which a reply last passed; 0 = none.
    #[must_use]
    pub const fn judged(&self) -> u32 {
        let ([a, b], [c, d]) = (self.source_port_be, self.destination_port_be);
        u32::from_ne_bytes([a, b, c, d])
    }

    /// See [`Self::judged`].
    pub const fn set_judged(&mut self, stamp: u32) {
        let [a, b, c, d] = stamp.to_ne_bytes();
        (self.source_port_be, self.destination_port_be) = ([a, b], [c, d]);
    }

    /// Of a UDP client's entry: the list that its backend is from. A TCP client's has the sequence number of its SYN instead.
    #[must_use]
    pub const fn list_id(&self) -> u32 {
        self.by_kind
    }

    /// Of an entry of egress SNAT: the bytes of this direction that no [`crate::Notice`] has reported.
    #[must_use]
    pub const fn unreported_bytes(&self) -> u32 {
        self.by_kind
    }
}

const _: () = assert!(size_of::<ConnectionKey>() == 40 && size_of::<ConnectionValue>() == 56);
const _: () = assert!(connection_other_side(CONNECTION_OF_CLIENT) == CONNECTION_OF_BACKEND);
const _: () = assert!(connection_other_side(CONNECTION_OUTWARDS) == CONNECTION_HOMEWARDS);
const _: () = assert!(connection_other_side(CONNECTION_MOVED) == CONNECTION_MOVED_REPLY);
const _: () = assert!(connection_other_side(CONNECTION_SIDECAR) == CONNECTION_SIDECAR_REPLY);
const _: () = assert!(core::mem::offset_of!(ConnectionValue, by_kind) == 48);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_port_rests_briefly_after_its_latest_reset() {
        const MS: u64 = 1_000_000;
        // The last one is just before the time wraps.
        for at in [500 * MS, 86_400_007 * MS, (1 << 40) - 1] {
            let flags = with_reset(with_reset(CONNECTION_ENDED, at - 300 * MS), at);
            assert_eq!(flags & 0xffff, CONNECTION_ENDED | CONNECTION_RESET);
            let rested =
                [0, 117, 135, 60_000].map(|ms| has_rested_after_reset(flags, at + ms * MS));
            assert_eq!(rested, [false, false, true, true]);
            assert!(!has_rested_after_reset(CONNECTION_ENDED, at));
        }
    }
}

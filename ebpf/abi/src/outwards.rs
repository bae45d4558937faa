//! Connections that an egress gateway translates by the connection table: their addresses and ports, and the notices for its log.

use crate::{Address, BALANCED_PORT_FIRST, ConnectionKey, ConnectionValue};

/// First of the ports that these connections do not get: Kubernetes' node ports begin there. Their own begin at
/// [`BALANCED_PORT_FIRST`].
pub const OUTWARDS_PORT_END: u16 = 30_000;
/// How many there are for all connections from one address to one port of one receiver.
pub const OUTWARDS_PORTS: u32 = OUTWARDS_PORT_END as u32 - BALANCED_PORT_FIRST as u32;

/// Entries of the map of source addresses.
pub const SOURCES_MAX: u32 = 1 << 12;

/// Size of the ring of notices: room for 18,000.
pub const NOTICE_RING_BYTES: u32 = 1 << 21;

/// [`Notice::event`]: the connection has got its port. It comes again if the pod repeats its first packet.
pub const NOTICE_BEGUN: u32 = 1;
/// [`Notice::event`]: one side has ended the TCP connection. Nothing is told of connections that just fall silent.
pub const NOTICE_ENDED: u32 = 2;
/// [`Notice::event`]: an entry's count of bytes begins anew, before it overflows.
pub const NOTICE_BYTES: u32 = 3;

/// Connections that leave under one address. Netfilter translates those without an entry.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct SourceKey {
    /// The device by which they leave.
    pub ifindex: u32,
    /// The number in their marks, see [`crate::EGRESS_ADDRESS_MASK`].
    pub number: u16,
    /// 1 for IPv6, else 0.
    pub is_v6: u16,
}

/// Their address.
#[repr(C)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SourceValue {
    /// The entry's own key. It shows whether the kernel has reused the entry's memory: it is written first and read last.
    pub key: SourceKey,
    /// Mapped address.
    pub address: Address,
    /// Largest packet of pods. The programs cut nothing, so the route must take that.
    pub packet_bytes: u32,
}

/// A message of the programs about a connection.
#[repr(C)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Notice {
    /// The key of one of its two entries.
    pub key: ConnectionKey,
    /// That entry, with the time of the event.
    pub value: ConnectionValue,
    /// One of `NOTICE_*`.
    pub event: u32,
    /// Bytes that no earlier notice has told.
    pub bytes: u32,
}

const _: () = assert!(size_of::<SourceKey>() == 8 && size_of::<SourceValue>() == 28);
const _: () = assert!(size_of::<Notice>() == 104);

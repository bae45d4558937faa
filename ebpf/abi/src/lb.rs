//! Services: virtual address → list of backends, and what a socket remembers of its choice.
//!
//! A frontend names a backend list by number. A changed list is written under a new number first; one write of the
//! frontend then switches every new connection. A list never changes under its number. It is sorted by address, then
//! port, both as bytes, so that an unconnected UDP socket finds its backend again in a new list by binary search. (In
//! another order it may take another backend.) A backend may stand in a list more than once, for its weight.

use crate::Address;

/// Entries of the frontend map.
pub const FRONTENDS_MAX: u32 = 1 << 16;
/// Entries of the backend map, all lists together.
pub const BACKENDS_MAX: u32 = 1 << 19;
/// Backends in one list.
pub const BACKENDS_PER_LIST_MAX: u16 = 4_096;
/// Connected sockets of a node that remember a choice; other TCP sockets are told the backend's address by `getpeername()`. With
/// more, the map no longer fits into a CPU's cache, and every connect pays for it.
pub const TCP_CHOICES_MAX: u32 = 1 << 16;
/// Pairs of a client and a sticky frontend whose backend a node remembers. The least recently used one chooses anew.
pub const AFFINITIES_MAX: u32 = 1 << 15;
/// Backends at which connections have failed, and that the agent has not read yet.
pub const SUSPECTS_MAX: u32 = 1_024;
/// Backends whose handshakes are counted.
pub const HANDSHAKES_MAX: u32 = 1 << 14;
/// Virtual addresses that one unconnected UDP socket remembers; beyond, the oldest is forgotten.
pub const UDP_CHOICES_PER_SOCKET_MAX: usize = 8;

/// [`FrontendKey::reserved`]: the list has backends of this node only.
pub const FRONTEND_HERE: u8 = 1;
/// [`FrontendKey::reserved`]: the address is a pod's, and its only backend. Ports of the node lead to it, and nobody
/// looks it up by itself.
pub const FRONTEND_POD: u8 = 1 << 1;
/// [`FrontendKey::reserved`]: the address is the loopback of the host. Its sockets find it, and neither packets nor pods
/// do.
pub const FRONTEND_HOST: u8 = 1 << 2;
/// [`FrontendKey::reserved`]: the list is for NodePorts and external addresses. A service has it if its VIP leads to
/// backends of this node only.
pub const FRONTEND_EXTERNAL: u8 = 1 << 3;
/// [`FrontendKey::reserved`]: the standby list of a frontend that has one backend. It takes the SYNs that this backend fails.
pub const FRONTEND_STANDBY: u8 = 1 << 7;
/// [`FrontendValue::flags`]: a client gets the same backend each time.
pub const FRONTEND_STICKY: u16 = 1 << 0;
/// [`FrontendValue::flags`]: sockets of the host's own network do not find it, and kube-proxy serves them.
pub const FRONTEND_PODS_ONLY: u16 = 1 << 1;
/// [`FrontendValue::flags`], with [`FRONTEND_HERE`]: no backend of the list is ready. Only the agent reads it.
pub const FRONTEND_DRAINING: u16 = 1 << 2;
/// [`FrontendValue::flags`]: another backend can take a SYN that one refuses.
pub const FRONTEND_RETRIES: u16 = 1 << 3;

/// The timeout of a session affinity whose flags name none.
pub const AFFINITY_DEFAULT_SECONDS: u32 = 10_800;
/// The timeout is a number of eleven bits in [`FrontendValue::flags`]. It counts minutes if the bit above it is set.
const TIMEOUT_SHIFT: u32 = 4;
const TIMEOUT_NUMBER_MAX: u16 = (1 << 11) - 1;
const TIMEOUT_IN_MINUTES: u16 = 1 << 15;

/// Returns the flags of a sticky frontend. A timeout above 2,047 seconds is rounded up to whole minutes.
#[must_use]
pub fn affinity_flags(timeout_seconds: u32) -> u16 {
    let number = |count: u32| {
        u16::try_from(count)
            .ok()
            .filter(|count| *count <= TIMEOUT_NUMBER_MAX)
    };
    let timeout = match number(timeout_seconds) {
        _ if timeout_seconds == AFFINITY_DEFAULT_SECONDS => 0,
        Some(seconds) => seconds << TIMEOUT_SHIFT,
        None => {
            let minutes = number(timeout_seconds.div_ceil(60)).unwrap_or(TIMEOUT_NUMBER_MAX);
            TIMEOUT_IN_MINUTES | (minutes << TIMEOUT_SHIFT)
        }
    };
    FRONTEND_STICKY | timeout
}

/// Returns the timeout in the flags of a frontend; 0 = it has no session affinity.
#[must_use]
#[inline(always)]
pub const fn affinity_seconds(flags: u16) -> u32 {
    let number = ((flags >> TIMEOUT_SHIFT) & TIMEOUT_NUMBER_MAX) as u32;
    if flags & FRONTEND_STICKY == 0 {
        0
    } else if number == 0 {
        AFFINITY_DEFAULT_SECONDS
    } else if flags & TIMEOUT_IN_MINUTES == 0 {
        number
    } else {
        number * 60
    }
}

/// A virtual address and port (hash map). Aligned so that the programs can work on words.
#[repr(C, align(4))]
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct FrontendKey {
    /// Virtual address, mapped.
    pub address: Address,
    /// Port, big-endian.
    pub port_be: [u8; 2],
    /// IP protocol number (6 or 17).
    pub protocol: u8,
    /// Zero, or `FRONTEND_*` bits for another list of the same address and port.
    pub reserved: u8,
}

/// The list that a frontend uses now.
#[repr(C)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct FrontendValue {
    /// Number of the list, unique for the life of the maps.
    pub list_id: u32,
    /// Entries of the list; 0 = connections are refused.
    pub backend_count: u16,
    /// `FRONTEND_*` bits.
    pub flags: u16,
}

impl FrontendKey {
    /// A short form of the key, which stands in every backend of its lists.
    #[must_use]
    pub const fn tag(&self) -> u32 {
        let a = &self.address;
        let [p0, p1] = self.port_be;
        frontend_tag([
            u32::from_ne_bytes([a[0], a[1], a[2], a[3]]),
            u32::from_ne_bytes([a[4], a[5], a[6], a[7]]),
            u32::from_ne_bytes([a[8], a[9], a[10], a[11]]),
            u32::from_ne_bytes([a[12], a[13], a[14], a[15]]),
            u32::from_ne_bytes([p0, p1, self.protocol, self.reserved]),
        ])
    }
}

/// The tag of a frontend whose key has these words in memory.
#[must_use]
pub const fn frontend_tag(words: [u32; 5]) -> u32 {
    let [a, b, c, d, e] = words;
    a ^ b.rotate_left(5) ^ c.rotate_left(10) ^ d.rotate_left(15) ^ e.rotate_left(20)
}

/// A place in a list (hash map).
#[repr(C)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct BackendKey {
    /// See [`FrontendValue::list_id`].
    pub list_id: u32,
    /// From 0.
    pub slot: u32,
}

/// A backend.
///
/// The kernel may use the memory of an entry that is deleted for another one while a program still reads it. The tag
/// shows it: it is written first and read last, and that of another frontend's backend is another one.
#[repr(C)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct BackendValue {
    /// [`FrontendKey::tag`] of the frontend whose list this is.
    pub frontend_tag: u32,
    /// Address, mapped.
    pub address: Address,
    /// Port, big-endian.
    pub port_be: [u8; 2],
    /// Cluster that has it.
    pub cluster_id: u16,
}

/// The outcomes of the first SYNs that this node's sockets sent to a backend (hash map, by the backend as a [`FrontendKey`]).
///
/// The agent makes the entries, and the programs count. CPUs that write at once may lose a count.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HandshakeCounts {
    /// Those that got a SYN-ACK.
    pub answered: u64,
    /// The sum of the times that these took, microseconds.
    pub answered_us: u64,
    /// Those that were retransmitted, because they were lost or refused.
    pub failed: u64,
}

/// The choice of a connected socket. Aligned so that the programs can work on words.
///
/// UDP sockets have it in socket storage. TCP sockets have it in a hash map by socket cookie, whose entries are deleted
/// when their sockets are closed. Storage takes half a microsecond longer to be made and freed, and TCP would make one
/// per connection. UDP sockets are in that map too, but only for the agent.
#[repr(C, align(4))]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SocketChoice {
    /// The address that the application named.
    pub virtual_address: Address,
    /// The address that was chosen.
    pub backend_address: Address,
    /// Port that the application named, big-endian.
    pub virtual_port_be: [u8; 2],
    /// Port that was chosen, big-endian.
    pub backend_port_be: [u8; 2],
}

/// The choice of an unconnected UDP socket for one virtual address.
#[repr(C)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UdpChoice {
    /// Unused entries have the virtual port 0.
    pub choice: SocketChoice,
    /// The newest list in which the backend was found.
    pub list_id: u32,
}

/// A client of a sticky frontend (LRU hash map). Only the programs use the map.
#[repr(C)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AffinityKey {
    /// Of packets, the source address, mapped. Of sockets, the cookie of their network namespace and two zeros.
    pub client: [u32; 4],
    /// [`FrontendKey::tag`].
    pub frontend_tag: u32,
}

/// The backend that such a client has.
#[repr(C)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AffinityValue {
    /// Address, mapped.
    pub address: [u32; 4],
    /// Port, big-endian, in the lower half.
    pub port: u32,
    /// When the client began its last connection, seconds since the machine started.
    pub seen_seconds: u32,
}

/// All choices of an unconnected UDP socket (socket storage).
#[repr(C)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UdpSocketChoices {
    /// In no order.
    pub choices: [UdpChoice; UDP_CHOICES_PER_SOCKET_MAX],
    /// The entry that is written next, modulo their number.
    pub next: u32,
}

const _: () = assert!(UDP_CHOICES_PER_SOCKET_MAX.is_power_of_two());
const _: () = assert!(size_of::<FrontendKey>() == 20 && size_of::<FrontendValue>() == 8);
const _: () = assert!(size_of::<BackendKey>() == 8 && size_of::<BackendValue>() == 24);
const _: () = assert!(size_of::<HandshakeCounts>() == 24);
const _: () = assert!(size_of::<SocketChoice>() == 36 && size_of::<UdpChoice>() == 40);
const _: () = assert!(size_of::<UdpSocketChoices>() == 40 * UDP_CHOICES_PER_SOCKET_MAX + 4);

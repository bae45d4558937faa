//! NAT for services, egress gateways and mapped addresses.

pub mod mapped;
pub mod read;
pub mod rewrite;
pub mod session;

use aya_ebpf::bindings::{bpf_fib_lookup, bpf_redir_neigh};
use clustermesh_ebpf_abi::{BackendKey, frontend_tag, mixed};

use crate::conntrack::entry::{Key, Value};
use crate::forward::route::AddressKey;
use crate::maps::BALANCE_ROOM;
use crate::packet::parse::PROTOCOL_TCP;

/// Kinds of packets, beside 0 for one that the programs do not translate.
pub const WHOLE: u8 = 1;
pub const FIRST_PIECE: u8 = 2;
pub const LATER_PIECE: u8 = 3;
/// An ICMP error.
pub const ERROR: u8 = 4;

/// Data that is looked up for one packet.
#[repr(C)]
pub struct BalanceRoom {
    /// The packet itself.
    pub packet: Key,
    /// Key of its answers.
    pub answer: Key,
    pub address: AddressKey,
    /// New addresses and ports of the packet.
    pub to: Value,
    /// New addresses and ports of its answers.
    pub back: Value,
    /// Its IP header and its ports, as they came.
    pub header: [u32; 11],
    /// A `FrontendKey`: what the packet is for.
    pub frontend: [u32; 5],
    /// A `FrontendKey`: the service behind it.
    pub service: [u32; 5],
    /// Address of this node that stands for clients.
    pub own: [u32; 4],
    /// `OUTSIDE_*` bits.
    pub way: u32,
    pub backend: BackendKey,
    pub transport_offset: u32,
    /// Not 0: the client gets the same backend each time.
    pub is_sticky: u32,
    /// Not 0: backends see the client's own address.
    pub keeps_client: u32,
    /// 0 for UDP.
    pub tcp_flags: u8,
    pub is_v6: u8,
    /// Whether it is whole, a fragment or an error: [`WHOLE`] or one of the numbers after it.
    pub piece: u8,
    pub reserved: u8,
    /// The number that the fragments of its datagram share.
    pub datagram: u32,
    /// Its way by the host's routes.
    pub route: bpf_fib_lookup,
    pub next_hop: bpf_redir_neigh,
}

impl BalanceRoom {
    /// This CPU's.
    #[inline(always)]
    pub fn here() -> Option<&'static mut Self> {
        // SAFETY: programs on one CPU do not interrupt each other here, and each function asks once.
        BALANCE_ROOM
            .get_ptr_mut(0)
            .map(|room| unsafe { &mut *room })
    }

    #[inline(always)]
    pub fn is_tcp(&self) -> bool {
        self.packet.protocol as u8 == PROTOCOL_TCP
    }

    /// The hash that decides a client's backend. It is the same on all nodes and for every address of a node, so a
    /// client that comes by another node finds its backend again.
    #[inline(always)]
    pub fn hash(&self) -> u32 {
        let [a, b, c, d] = self.packet.source.0;
        let port = if self.is_sticky == 0 {
            self.packet.ports & 0xffff
        } else {
            0
        };
        mixed(a ^ b ^ c ^ d ^ mixed(port ^ mixed(frontend_tag(self.service))))
    }
}

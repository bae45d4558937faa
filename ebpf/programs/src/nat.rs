//! NAT for services, egress gateways and mapped addresses.

pub mod mapped;
pub mod read;
pub mod rewrite;
pub mod session;

use core::marker::PhantomPinned;

use aya_ebpf::bindings::{bpf_fib_lookup, bpf_redir_neigh};
use aya_ebpf::helpers::generated::bpf_jiffies64;
use aya_ebpf::macros::map;
use aya_ebpf::maps::PerCpuArray;
use clustermesh_ebpf_abi::{BackendKey, frontend_tag, mixed};

use crate::conntrack::entry::{Key, Value};
use crate::conntrack::seconds;
use crate::lookup::AddressKey;
use crate::packet::parse::PROTOCOL_TCP;

/// The packet that NAT works on; as in [`crate::scratch`].
#[map]
static NAT_SCRATCH: PerCpuArray<NatScratch> = PerCpuArray::with_max_entries(1, 0);

/// Kinds of packets, beside 0 for one to which NAT does not apply.
pub const WHOLE: u8 = 1;
pub const FIRST_FRAGMENT: u8 = 2;
pub const LATER_FRAGMENT: u8 = 3;
/// An ICMP error.
pub const ERROR: u8 = 4;

/// Per-CPU memory of the NAT stages, as [`crate::scratch`] is of the others.
#[repr(C)]
pub struct NatScratch {
    /// The packet itself.
    pub packet: Key,
    /// Key of its replies.
    pub reply_key: Key,
    pub address: AddressKey,
    /// New addresses and ports of the packet.
    pub to: Value,
    /// New addresses and ports of its replies.
    pub back: Value,
    /// Its IP header and its ports, as they came.
    pub header: [u32; 11],
    /// A `FrontendKey`: what the packet is for.
    pub frontend: [u32; 5],
    /// A `FrontendKey`: the service behind it.
    pub service: [u32; 5],
    /// SNAT address for clients.
    pub own: [u32; 4],
    /// `OUTSIDE_*` bits.
    pub frontend_flags: u32,
    pub backend: BackendKey,
    /// `FRONTEND_*` bits of the service's list.
    pub list_flags: u32,
    /// The first and the last backend that have failed a SYN.
    pub failed: [[u32; 4]; 2],
    /// The sequence number of a SYN, in host order.
    pub sequence: u32,
    /// Not 0: the SYN has TCP Fast Open data.
    pub has_data: u32,
    pub transport_offset: u32,
    /// The timeout of the service's session affinity; 0 = it has none.
    pub affinity_seconds: u32,
    /// Not 0: backends see the client's own address.
    pub keeps_client: u32,
    /// 0 for UDP.
    pub tcp_flags: u8,
    pub is_v6: u8,
    /// Whether it is whole, a fragment or an error: [`WHOLE`] or one of the numbers after it.
    pub fragment: u8,
    pub reserved: u8,
    /// The number that the fragments of its datagram share.
    pub datagram: u32,
    /// The MAC addresses of its frame, which may name its backend: see [`crate::lb::dsr`].
    pub dispatch: [u32; 3],
    /// Its route on the host.
    pub route: bpf_fib_lookup,
    pub next_hop: bpf_redir_neigh,
    /// See [`Self::recent_seconds`]. The kernel's count of ticks is never 0.
    clock_tick: u64,
    clock_seconds: u32,
    /// As in [`crate::scratch::Seen`].
    shared: PhantomPinned,
}

impl NatScratch {
    /// This CPU's.
    #[inline(always)]
    pub fn here() -> Option<&'static mut Self> {
        // SAFETY: as in `Scratch::here`.
        NAT_SCRATCH
            .get_ptr_mut(0)
            .map(|scratch| unsafe { &mut *scratch })
    }

    /// As [`seconds`], up to one tick of the kernel (10 ms) behind. The clock is slow to read.
    #[inline(always)]
    pub fn recent_seconds(&mut self) -> u32 {
        // SAFETY: takes nothing.
        let tick = unsafe { bpf_jiffies64() };
        if tick != self.clock_tick {
            (self.clock_tick, self.clock_seconds) = (tick, seconds());
        }
        self.clock_seconds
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
        let port = if self.affinity_seconds == 0 {
            self.packet.ports & 0xffff
        } else {
            0
        };
        mixed(a ^ b ^ c ^ d ^ mixed(port ^ mixed(frontend_tag(self.service))))
    }
}

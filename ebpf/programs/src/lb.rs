//! Single packets for a service: to a backend on any node, and back. They come from outside, or from pods whose sockets nobody
//! has balanced.
//!
//! ```text
//! client ─▶ from_network: for a node port or an external address? ─▶ cm_host, outwards: to_pods chooses and translates
//!        ─▶ from_host ─▶ pod, here or on another node
//! pod ─▶ from_pod or from_network ─▶ cm_host, inwards: from_pods translates back ─▶ client, by the device of its packets
//! ```
//!
//! Both addresses change. An address of this node stands for the client, so that answers come back here. Nothing else
//! of the node sends from it, so its ports are free. If only backends of this node are wanted, the client keeps its
//! address, because their answers come by here in any case.
//!
//! The host's stack reaches backends that the mesh does not know, and this host itself. For them the first address of
//! this node's pods, which no pod has, stands for the client, so that their answers leave by `cm_host`. Each connection
//! has two entries in the connection table, one for the packets of each side: see [`crate::nat::session`].
//!
//! TCP and UDP. Fragments and packets with IP options or extension headers are left to the host's stack.
//!
//! An egress gateway translates connections of pods in the same way: see [`snat`].
//!
//! Keys and values lie in a map of this CPU, because the programs have no stack to spare. The work is done by functions
//! with symbols of their own, because the verifier walks such a function once.

mod host;
pub mod host_snat;
pub mod maglev;
pub mod socket;
pub mod socket_address;

use core::sync::atomic::{Ordering, compiler_fence};

use aya_ebpf::bindings::{
    __sk_buff, BPF_F_MARK_MANGLED_0, BPF_F_PSEUDO_HDR, bpf_fib_lookup, bpf_redir_neigh,
};
use aya_ebpf::helpers::generated::{
    bpf_csum_diff, bpf_csum_update, bpf_l3_csum_replace, bpf_l4_csum_replace, bpf_redirect,
    bpf_redirect_neigh,
};
use clustermesh_ebpf_abi::{
    BALANCED_PORT_FIRST, BackendKey, CONFIG_BALANCE, CONNECTION_OF_BACKEND, CONNECTION_OF_CLIENT,
    DropReason, FRONTEND_HERE, FRONTEND_STICKY, FrontendKey, NodeConfig, OUTSIDE_FOREIGN,
    OUTSIDE_LOCAL, frontend_tag, mixed,
};

use crate::conntrack::entry::{Key, Value, recall};
use crate::conntrack::{self, seconds};
use crate::egress::snat;
use crate::forward::deliver::PACKET_HOST;
use crate::forward::route::{AddressKey, endpoint, ipcache_in};
use crate::lb::host_snat::{first_of_pods, is_for_first};
use crate::lb::maglev::place;
use crate::maps::{BACKENDS, BALANCE_ROOM, CONFIG, FRONTENDS, OUTSIDE};
use crate::packet::frame::Frame;
use crate::packet::ip::{IP_OFFSET, V4_CHECKSUM, V4_SOURCE, V6_SOURCE};
use crate::packet::parse::{PROTOCOL_TCP, Words};
use crate::packet::transport::{TCP_CHECKSUM_OFFSET, UDP_CHECKSUM_OFFSET};
use crate::verdict::Action;

/// Both ports.
pub const PORTS_BYTES: u64 = 4;
/// Source and destination, mapped.
pub const ADDRESSES_BYTES: u32 = 32;

/// Attempts to read a list that user space replaces and deletes meanwhile.
const LIST_LOOKUPS_MAX: u32 = 2;
/// Ports from the first one on.
const PORTS: u32 = (1 << 16) - BALANCED_PORT_FIRST as u32;

/// An `OutsideValue`, read by words.
#[repr(C)]
struct Outside {
    frontend_tag: u32,
    service: [u32; 5],
    source: [u32; 4],
    flags: u32,
}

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
    /// Whether it is whole, a fragment or an error: [`snat::WHOLE`] or one of the numbers after it.
    pub piece: u8,
    pub reserved: u8,
    /// The number that the fragments of its datagram share.
    pub datagram: u32,
    /// Its way by the host's routes.
    pub route: bpf_fib_lookup,
    pub next_hop: bpf_redir_neigh,
}

/// Takes a packet from a device of the underlay that nothing else of ours has taken. Switches flood frames of other
/// machines, which answer them.
#[inline(always)]
pub fn from_outside(frame: Frame) -> Action {
    let Some(config) = CONFIG.get(0) else {
        return Action::PASS;
    };
    if frame.packet_type() != PACKET_HOST {
        return Action::PASS;
    }
    if config.flags & CONFIG_BALANCE != 0 && lead_in(frame.skb, config.host_ifindex, 0) != 0 {
        Action::REDIRECTED
    } else {
        Action::PASS
    }
}

/// Sends a packet for a service out of `cm_host`, where [`to_backend`] finds it; 0 = it is for none. Without a backend the
/// host's stack refuses it where it is for the host. `is_inside`: it comes by `cm_host`.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn lead_in(skb: *mut __sk_buff, host_ifindex: u32, is_inside: u32) -> u32 {
    let frame = Frame { skb };
    let Some(room) = BalanceRoom::here() else {
        return 0;
    };
    if !room.read(frame, CONNECTION_OF_CLIENT)
        || !room.find_service(is_inside != 0)
        || room.has_backend()
        || room.is_stacks()
    {
        return 0;
    }
    if room.way & OUTSIDE_FOREIGN == 0 && room.list().1 == 0 {
        return 0;
    }
    // SAFETY: takes two numbers.
    unsafe { bpf_redirect(host_ifindex, 0) };
    1
}

/// Translates a packet that leaves `cm_host`, if it is for a service.
///
/// # Errors
/// `NoBackend`, `ConnectionsFull`.
#[inline(always)]
pub fn to_backend(frame: Frame) -> Result<(), DropReason> {
    match translate_in(frame.skb) {
        BROKEN => Err(DropReason::NoBackend),
        REFUSED => Err(DropReason::ConnectionsFull),
        _ => Ok(()),
    }
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn translate_in(skb: *mut __sk_buff) -> u32 {
    let frame = Frame { skb };
    let (Some(room), Some(config)) = (BalanceRoom::here(), CONFIG.get(0)) else {
        return 0;
    };
    let came_in_on = frame.came_in_on();
    let is_inside = came_in_on == config.host_ifindex;
    if !room.read(frame, CONNECTION_OF_CLIENT) || !room.find_service(is_inside) {
        return 0;
    }
    let now = seconds();
    if room.begins() && conntrack::is_full(now) {
        return REFUSED;
    }
    let is_known = recall(&room.packet, &mut room.to);
    if !is_known || !room.is_settled(config, came_in_on, now) {
        if is_known {
            room.forget_earlier(now);
        }
        if !room.settle(config, came_in_on, now) {
            return BROKEN;
        }
    }
    if room.rewrite(frame) {
        TRANSLATED
    } else {
        BROKEN
    }
}

/// Takes a packet that pods send to the host. An answer to a client is translated and sent to the client. A packet for
/// a service is sent to where it gets its backend.
#[inline(always)]
pub fn from_pods(frame: Frame) -> Action {
    let Some(config) = CONFIG.get(0) else {
        return Action::PASS;
    };
    if config.flags & CONFIG_BALANCE == 0 {
        return Action::PASS;
    }
    match translate_back(frame.skb, config.host_ifindex) {
        TRANSLATED => Action::REDIRECTED,
        BROKEN => Action::IGNORE,
        _ if lead_in(frame.skb, config.host_ifindex, 1) != 0 => Action::REDIRECTED,
        _ => Action::PASS,
    }
}

/// Translates an answer to a client that leaves `cm_host`, and sends it to the client; false if the packet is none. The
/// host's stack has it from itself or from somebody outside the mesh.
#[inline(always)]
pub fn from_stack(frame: Frame) -> bool {
    match CONFIG.get(0) {
        Some(config) if config.flags & CONFIG_BALANCE != 0 => {
            is_for_first(frame, config)
                && translate_back(frame.skb, config.host_ifindex) == TRANSLATED
        }
        _ => false,
    }
}

/// Results of [`translate_in`] and [`translate_back`], beside 0 for a packet that is none of theirs.
const TRANSLATED: u32 = 1;
const BROKEN: u32 = 2;
const REFUSED: u32 = 3;

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn translate_back(skb: *mut __sk_buff, host_ifindex: u32) -> u32 {
    let frame = Frame { skb };
    let Some(room) = BalanceRoom::here() else {
        return 0;
    };
    if !room.read(frame, CONNECTION_OF_BACKEND) || !recall(&room.packet, &mut room.to) {
        return 0;
    }
    room.note_answer(seconds());
    if !room.rewrite(frame) {
        return BROKEN;
    }
    let ifindex = room.to.ifindex;
    // SAFETY: these take numbers; without parameters the kernel asks its routes.
    unsafe {
        if ifindex == host_ifindex {
            // A pod asked: `from_host` knows the way.
            bpf_redirect(ifindex, 0);
        } else {
            bpf_redirect_neigh(ifindex, core::ptr::null_mut(), 0, 0);
        }
    }
    TRANSLATED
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

    /// Finds the service that the packet is for. With `is_inside` the client gets backends of all nodes.
    #[inline(always)]
    fn find_service(&mut self, is_inside: bool) -> bool {
        let [a, b, c, d] = self.packet.destination.0;
        let protocol = self.packet.protocol & 0xff;
        self.frontend = [a, b, c, d, (self.packet.ports >> 16) | (protocol << 16)];
        let Some(found) = OUTSIDE.get_ptr(as_frontend(&self.frontend)) else {
            return false;
        };
        let found = found.cast::<Outside>();
        // SAFETY: same size and layout. The entry may be used anew meanwhile, which the tag shows.
        let tag = unsafe {
            self.service = (*found).service;
            self.own = (*found).source;
            self.way = (*found).flags;
            compiler_fence(Ordering::Acquire);
            (&raw const (*found).frontend_tag).read_volatile()
        };
        if is_inside {
            self.way &= !OUTSIDE_LOCAL;
        }
        if self.way & OUTSIDE_LOCAL != 0 {
            // The last byte of the key.
            self.service[4] |= u32::from(FRONTEND_HERE) << 24;
        }
        tag == frontend_tag(self.frontend)
    }

    /// Number and length of the service's list; zeros = it has no backend.
    #[inline(always)]
    fn list(&mut self) -> (u32, u32) {
        match FRONTENDS.get_ptr(as_frontend(&self.service)) {
            // SAFETY: plain numbers. Backends have a tag, which shows whether the list is the service's.
            Some(value) => unsafe {
                self.is_sticky = u32::from((*value).flags & FRONTEND_STICKY);
                ((*value).list_id, u32::from((*value).backend_count))
            },
            None => (0, 0),
        }
    }

    /// Whether a connection that is remembered goes on with its backend. A new one chooses anew. So does UDP when the backends
    /// have changed: most clients get the same one again.
    #[inline(always)]
    fn is_settled(&mut self, config: &NodeConfig, came_in_on: u32, now: u32) -> bool {
        if self.begins() {
            return false;
        }
        if self.is_no_news(now) {
            return true;
        }
        let goes_on = (self.is_tcp() || self.to.list_id == self.list().0)
            && self.note_request(now, self.end());
        if goes_on {
            self.follow_device(config.host_ifindex, came_in_on);
        }
        goes_on
    }

    /// Chooses a backend for a connection, and a port under which it knows the client. False: there is none.
    #[inline(always)]
    fn settle(&mut self, config: &NodeConfig, ifindex: u32, now: u32) -> bool {
        if !self.choose() {
            return false;
        }
        self.choose_source(config);
        if !self.take_port(ifindex, now, PORTS) {
            return false;
        }
        self.to.ifindex = 0;
        // Without memory the next packet finds the same backend and port.
        self.note_first(now);
        true
    }

    /// Decides whose address the backend sees.
    #[inline(always)]
    fn choose_source(&mut self, config: &NodeConfig) {
        let backend = Words(self.to.destination);
        let is_in_mesh =
            endpoint(&backend).is_some() || ipcache_in(&mut self.address, &backend).is_some();
        self.keeps_client = 0;
        if !is_in_mesh {
            self.to.source = first_of_pods(config, self.is_v6 == 0).0;
        } else if self.way & OUTSIDE_LOCAL != 0
            // Answers to clients in the mesh would go back to them directly, past this node.
            && endpoint(&self.packet.source).is_none()
            && ipcache_in(&mut self.address, &self.packet.source).is_none()
        {
            self.keeps_client = 1;
            self.to.source = self.packet.source.0;
        } else {
            self.to.source = self.own;
        }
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

    #[inline(always)]
    fn choose(&mut self) -> bool {
        for _ in 0..LIST_LOOKUPS_MAX {
            let (list_id, count) = self.list();
            if count == 0 {
                return false;
            }
            self.to.list_id = list_id;
            self.backend.list_id = list_id;
            self.backend.slot = place(&self.to.list_id, count, self.hash());
            if self.read_backend() {
                return true;
            }
        }
        false
    }

    /// Reads the backend's address and port; false if the list is not there any more.
    #[inline(always)]
    fn read_backend(&mut self) -> bool {
        let Some(value) = BACKENDS.get_ptr(&self.backend) else {
            return false;
        };
        // SAFETY: the entry may be used anew meanwhile, which the tag shows: it is written first and read last.
        unsafe {
            self.to.destination = Words::from_value(&(*value).address).0;
            self.to.ports = u32::from(u16::from_ne_bytes((*value).port_be)) << 16;
            compiler_fence(Ordering::Acquire);
            (&raw const (*value).frontend_tag).read_volatile() == frontend_tag(self.service)
        }
    }

    /// Puts the addresses and ports of `to` into the packet, and makes its checksums fit.
    #[inline(always)]
    pub fn rewrite(&mut self, frame: Frame) -> bool {
        let (checksum_offset, kind) = if self.is_tcp() {
            (TCP_CHECKSUM_OFFSET, 0)
        } else {
            // A datagram without a checksum stays so.
            (UDP_CHECKSUM_OFFSET, u64::from(BPF_F_MARK_MANGLED_0))
        };
        let has_ports = self.piece != snat::LATER_PIECE;
        let transport_offset = self.transport_offset;
        let offset = transport_offset + checksum_offset;
        let (before, after) = (&raw mut self.packet.source, &raw mut self.to.source);
        let (ports_before, ports_after) = (u64::from(self.packet.ports), u64::from(self.to.ports));
        // SAFETY: the context is valid. In both structs the two addresses lie next to each other.
        unsafe {
            let difference = bpf_csum_diff(
                before.cast(),
                ADDRESSES_BYTES,
                after.cast(),
                ADDRESSES_BYTES,
                0,
            );
            let (difference, flags) = (difference as u32, kind | u64::from(BPF_F_PSEUDO_HDR));
            if has_ports
                && (bpf_l4_csum_replace(frame.skb, offset, 0, difference.into(), flags) != 0
                    || bpf_l4_csum_replace(
                        frame.skb,
                        offset,
                        ports_before,
                        ports_after,
                        kind | PORTS_BYTES,
                    ) != 0)
            {
                return false;
            }
            if self.is_v6 == 0
                && bpf_l3_csum_replace(frame.skb, IP_OFFSET + V4_CHECKSUM, 0, difference.into(), 0)
                    != 0
            {
                return false;
            }
            if self.is_v6 != 0 {
                // The kernel has changed the sum that a network card made of the packet as if an IP header's checksum were to
                // follow. Without such a sum this does nothing.
                bpf_csum_update(frame.skb, difference);
            }
        }
        let is_stored = if self.is_v6 == 0 {
            let addresses = [self.to.source[3], self.to.destination[3]];
            frame.store(IP_OFFSET + V4_SOURCE, &addresses)
        } else {
            // SAFETY: as above.
            let addresses = unsafe { &*after.cast::<[u32; 8]>() };
            frame.store(IP_OFFSET + V6_SOURCE, addresses)
        };
        is_stored.is_ok() && (!has_ports || frame.store(transport_offset, &self.to.ports).is_ok())
    }
}

#[inline(always)]
fn as_frontend(words: &[u32; 5]) -> &FrontendKey {
    // SAFETY: same size and alignment, any bytes are valid.
    unsafe { &*core::ptr::from_ref(words).cast() }
}

//! Selects the backend for a retransmitted SYN. A whole node or cluster may have failed, so the farthest one of a sample wins.

use aya_ebpf::bindings::__sk_buff;
use aya_ebpf::helpers::bpf_get_prandom_u32;
use aya_ebpf::helpers::generated::bpf_get_socket_cookie;
use clustermesh_ebpf_abi::{
    CONFIG_BALANCE, ENDPOINT_HOST, FRONTEND_STANDBY, FrontendValue, NODE_INDEX_LOCAL, frontend_tag,
};

use crate::conntrack::entry::lookup;
use crate::lb::socket::{TCP, backend_of, contains, vip_of};
use crate::lb::socket_address::SocketAddress;
use crate::lookup::{endpoint, ipcache_in, is_node};
use crate::maps::{CONFIG, NODES, TCP_CHOICES};
use crate::nat::NatScratch;
use crate::nat64;
use crate::packet::parse::Words;

/// Backends that are compared. They are spread over the list, which is sorted by address, and so by cluster and node.
const SAMPLE: u32 = 8;
/// A location has the cluster in its upper half, and the node's index in its lower one. This node is in cluster 0.
const HERE: u32 = NODE_INDEX_LOCAL;
const OUTSIDE_THE_MESH: u32 = u32::MAX;

/// As [`replace`], for the SYN of a socket.
#[inline(always)]
pub(super) fn another(skb: *mut __sk_buff) -> bool {
    let count = moved_list(skb);
    count != 0 && moved_sticks(count) == 0 && replace(count)
}

/// Puts a backend into [`NatScratch::to`] that has not just [failed](NatScratch::failed), and deletes the packet's session. False:
/// neither the list in [`NatScratch::backend`] nor its standby list has one.
#[inline(always)]
pub(super) fn replace(count: u32) -> bool {
    (moved_sample(count) != 0 || moved_sample(moved_standby()) != 0) && moved_forget() != 0
}

/// Finds the list of the service that the socket has connected to. Returns its length; 0 = there is none.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn moved_list(skb: *mut __sk_buff) -> u32 {
    // SAFETY: the context is valid. An entry goes only when its socket is closed, and its copy is checked below.
    let choice = unsafe { TCP_CHOICES.get(&bpf_get_socket_cookie(skb.cast())) };
    // Replies to a VM's underlay address may miss the reverse NAT.
    let Some(scratch) = NatScratch::here().filter(|of| endpoint(&of.packet.source).is_some())
    else {
        return 0;
    };
    let Some(choice) = choice else {
        return scratch.list_of_destination();
    };
    let backend = backend_of(choice);
    if !Words(backend.address).equals(&scratch.packet.destination)
        || u32::from(backend.port) != scratch.packet.ports >> 16
    {
        return 0;
    }
    scratch.list_at(&vip_of(choice))
}

/// Turns to the service's standby list. Returns its length.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn moved_standby() -> u32 {
    let Some(scratch) = NatScratch::here() else {
        return 0;
    };
    // The last byte of the key.
    scratch.service[4] |= u32::from(FRONTEND_STANDBY) << 24;
    scratch.take_list()
}

/// Not 0: session affinity keeps the client with its backend, because that is still in the list.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn moved_sticks(count: u32) -> u32 {
    let Some(scratch) = NatScratch::here().filter(|scratch| scratch.affinity_seconds != 0) else {
        return 0;
    };
    let backend = SocketAddress {
        address: scratch.packet.destination.0,
        port: (scratch.packet.ports >> 16) as u16,
    };
    (!scratch.has_left(count, &backend)).into()
}

/// Puts the slot of the best backend into [`NatScratch::backend`]; 0 = there is no other one.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn moved_sample(count: u32) -> u32 {
    let Some(scratch) = NatScratch::here().filter(|_| count != 0) else {
        return 0;
    };
    let first = locate(scratch.failed[0]);
    let last = locate(scratch.failed[1]);
    // SAFETY: a plain helper.
    let start = unsafe { bpf_get_prandom_u32() } % count;
    // The rank stands above the slot. Among equals the first one wins, which is a random one.
    let mut best = 0;
    for step in 0..SAMPLE {
        let slot = (start + step * count / SAMPLE) % count;
        best = best.max(moved_rank(slot, first, last) << 24 | (SAMPLE - step) << 16 | slot);
    }
    scratch.backend.slot = best & 0xffff;
    best >> 24
}

/// Ranks a backend by its distance from the locations of the first and the last one that were tried; 0 = it cannot be used.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn moved_rank(slot: u32, first: u32, last: u32) -> u32 {
    let Some(scratch) = NatScratch::here() else {
        return 0;
    };
    scratch.backend.slot = slot;
    if !scratch.read_backend() {
        return 0;
    }
    let address = Words(scratch.to.destination);
    // A pod drops packets that come from its own address.
    if address.equals(&Words(scratch.failed[1])) || address.equals(&scratch.packet.source) {
        return 0;
    }
    let location = locate(address.0);
    // A VM reaches itself and other hosts outside the mesh, so their replies would miss the reverse NAT.
    if endpoint(&scratch.packet.source).is_some_and(|client| client.flags & ENDPOINT_HOST != 0)
        && (location == HERE || location == OUTSIDE_THE_MESH || is_node(&address))
    {
        return 0;
    }
    1 + distance(location, first).min(distance(location, last))
}

/// Deletes the session to the last backend, and reads the selected one; 0 = the list has been replaced meanwhile.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn moved_forget() -> u32 {
    let Some(scratch) = NatScratch::here() else {
        return 0;
    };
    if lookup(&scratch.packet, &mut scratch.to) && scratch.lookup_other_side() {
        scratch.forget_session();
    }
    scratch.read_backend().into()
}

#[inline(always)]
fn locate([a, b, c, d]: [u32; 4]) -> u32 {
    moved_locate(a, b, c, d)
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn moved_locate(a: u32, b: u32, c: u32, d: u32) -> u32 {
    NatScratch::here().map_or(HERE, |scratch| {
        scratch.locate(nat64::real(Words([a, b, c, d])))
    })
}

/// The own cluster is farthest from a failure elsewhere, because the link to all others may be the cause.
#[inline(always)]
const fn distance(location: u32, failed: u32) -> u32 {
    if location == failed {
        0
    } else if location >> 16 == failed >> 16 {
        1
    } else if location >> 16 != HERE >> 16 {
        2
    } else {
        3
    }
}

impl NatScratch {
    /// As [`Self::take_list`], for the service that a socket reaches at that address.
    #[inline(always)]
    pub(super) fn list_at(&mut self, vip: &SocketAddress) -> u32 {
        let [a, b, c, d] = vip.address;
        self.frontend = [a, b, c, d, u32::from(vip.port) | (TCP << 16)];
        if !self.find_external(true) {
            self.service = self.frontend;
        }
        self.take_list()
    }

    /// As [`Self::take_list`], for a socket that has kept its VIP because no backend was known at `connect()`. Egress policies drop such
    /// a SYN before kube-proxy sees it. [`super::external`] selects for such packets on a node that replaces kube-proxy.
    #[inline(always)]
    fn list_of_destination(&mut self) -> u32 {
        if CONFIG
            .get(0)
            .is_none_or(|of| of.flags & CONFIG_BALANCE != 0)
        {
            return 0;
        }
        let [a, b, c, d] = self.packet.destination.0;
        self.service = [a, b, c, d, (self.packet.ports >> 16) | (TCP << 16)];
        let count = self.take_list();
        // The client's later connections would not follow this choice.
        if self.affinity_seconds == 0 { count } else { 0 }
    }

    /// Puts the service's list into `backend`. Returns its length; 0 = there is none.
    #[inline(always)]
    pub(super) fn take_list(&mut self) -> u32 {
        let (list_id, count) = self.list();
        self.backend.list_id = list_id;
        count
    }

    /// Whether the list in `backend` is known to lack that one.
    #[inline(always)]
    pub(super) fn has_left(&self, count: u32, backend: &SocketAddress) -> bool {
        let list = FrontendValue {
            list_id: self.backend.list_id,
            backend_count: count as u16,
            flags: 0,
        };
        contains(&list, backend, frontend_tag(self.service)) == Some(false)
    }

    #[inline(always)]
    fn locate(&mut self, address: Words) -> u32 {
        if endpoint(&address).is_some() {
            return HERE;
        }
        let Some(found) = ipcache_in(&mut self.address, &address) else {
            return OUTSIDE_THE_MESH;
        };
        if found.node_index == NODE_INDEX_LOCAL {
            return HERE;
        }
        let own = CONFIG.get(0).map_or(0, |config| config.cluster_id);
        let cluster = NODES
            .get(found.node_index)
            .map_or(own, |node| node.cluster_id);
        u32::from(cluster ^ own) << 16 | (found.node_index & 0xffff)
    }
}

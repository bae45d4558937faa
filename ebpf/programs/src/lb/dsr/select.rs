//! The decisions of direct server return. They work on the tuple in [`NatScratch`], and touch no packet.

use clustermesh_ebpf_abi::{
    CONNECTION_DSR, CONNECTION_OF_CLIENT, CONNECTION_STACKS, ENDPOINT_HOST, FrontendValue,
    IDENTITY_WORLD, NODE_MACHINE, NodeConfig, NodeValue, OUTSIDE_DSR, OUTSIDE_FOREIGN,
    OUTSIDE_RESTRICTED, RESERVED_IDENTITY_MAX, frontend_tag,
};

use super::{DISPATCHED, IN_TUNNEL};
use crate::conntrack::entry::{forget, lookup, lookup_entry, write};
use crate::lb::host_snat::first_of_pods;
use crate::lb::moved::direct::{direct_note, direct_suspect};
use crate::lb::select::lb_choose;
use crate::lb::socket::contains;
use crate::lb::socket_address::SocketAddress;
use crate::lb::source_ranges::lb_admits;
use crate::lookup::{endpoint, ipcache_in, mesh};
use crate::maps::{CONFIG, NODES};
use crate::nat::NatScratch;
use crate::packet::parse::Words;

/// Puts the packet's backend and the index of its node into [`NatScratch::to`]; 0 = the packet is not dispatched. `is_quoted`: the
/// tuple is from an ICMP error, which begins no flow.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn dsr_select(is_quoted: u32) -> u32 {
    let Some(scratch) = NatScratch::here() else {
        return 0;
    };
    let now = scratch.recent_seconds();
    // Frontend and backend are checked once a second. With many services, the frontend's lookup would miss the cache too.
    if is_quoted == 0
        && !scratch.begins()
        && lookup(&scratch.packet, &mut scratch.to)
        && scratch.is_unchanged(now)
    {
        return 1;
    }
    if !scratch.find_service(false)
        || scratch.frontend_flags & OUTSIDE_DSR == 0
        || (is_quoted != 0
            && !scratch
                .reply_key
                .destination
                .equals(&scratch.packet.destination))
    {
        return 0;
    }
    if dsr_recall(now) != 0 {
        return 1;
    }
    let is_unanswered = direct_note() != 0;
    let is_dispatched = dsr_has_session(now) == 0
        && dsr_is_external() != 0
        && (scratch.frontend_flags & OUTSIDE_RESTRICTED == 0 || lb_admits() != 0)
        && lb_choose() != 0
        && dsr_locate() != 0;
    if is_dispatched && is_quoted == 0 {
        scratch.to.tag = scratch.packet.tag();
        scratch.to.seen_seconds = now;
        scratch.to.flags = scratch.end();
        // Without memory the next packet chooses again.
        write(&scratch.packet, &scratch.to, 0);
        if is_unanswered {
            direct_suspect();
        }
    }
    is_dispatched.into()
}

/// Not 0: the flow keeps the backend that it was dispatched to.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn dsr_recall(now: u32) -> u32 {
    let Some(scratch) = NatScratch::here() else {
        return 0;
    };
    let Some(entry) = lookup_entry(&scratch.packet, &mut scratch.to) else {
        return 0;
    };
    if !scratch.goes_on(now) || dsr_locate() == 0 {
        forget(&scratch.packet, &scratch.to);
        return 0;
    }
    // SAFETY: the entry is there; whole words.
    unsafe {
        (*entry).ifindex = scratch.to.ifindex;
        (*entry).seen_seconds = now;
        (*entry).flags |= scratch.end();
    }
    1
}

/// Not 0: the flow has a NAT session here. Its backend is on this node, or it has SNAT.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn dsr_has_session(now: u32) -> u32 {
    let Some(scratch) = NatScratch::here() else {
        return 0;
    };
    scratch.reply_key = scratch.packet;
    scratch.reply_key.protocol ^= u32::from(CONNECTION_DSR ^ CONNECTION_OF_CLIENT) << 8;
    let has_session = lookup(&scratch.reply_key, &mut scratch.to)
        && scratch.to.flags & CONNECTION_STACKS == 0
        && scratch.goes_on(now);
    has_session.into()
}

/// Not 0: the client is outside the mesh. Replies to others would miss the reverse NAT, and policies would trust their address.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn dsr_is_external() -> u32 {
    let (Some(scratch), Some(config)) = (NatScratch::here(), CONFIG.get(0)) else {
        return 0;
    };
    let source = &scratch.packet.source;
    let is_external = ipcache_in(&mut scratch.address, source).is_none()
        && endpoint(source).is_none()
        && mesh::unknown(config, source) == 0;
    is_external.into()
}

/// Finds the node of the backend in [`NatScratch::to`]; 0 = it is no pod on another node of this cluster.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn dsr_locate() -> u32 {
    let (Some(scratch), Some(config)) = (NatScratch::here(), CONFIG.get(0)) else {
        return 0;
    };
    match ipcache_in(&mut scratch.address, &Words(scratch.to.destination)) {
        // A pod without a record yet has the identity of its node's pod CIDR.
        Some(pod) if pod.identity > RESERVED_IDENTITY_MAX || pod.identity == IDENTITY_WORLD => {
            scratch.to.ifindex = pod.node_index;
            // This node's own slot is empty.
            NODES
                .get(pod.node_index)
                .is_some_and(|node| is_member(config, node))
                .into()
        }
        _ => 0,
    }
}

/// Whether that is a node of this cluster, and no VM.
#[inline(always)]
pub fn is_member(config: &NodeConfig, node: &NodeValue) -> bool {
    node.cluster_id == config.cluster_id && node.flags & NODE_MACHINE == 0
}

/// Puts the backend that another node has named into [`NatScratch::to`]; 0 = it is no pod here that serves the frontend.
///
/// The frontend need not have [`OUTSIDE_DSR`], because nodes get a new mode one after the other.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn dsr_named() -> u32 {
    let (Some(scratch), Some(config)) = (NatScratch::here(), CONFIG.get(0)) else {
        return 0;
    };
    let [a, b, ..] = first_of_pods(config, scratch.is_v6 == 0).0;
    let [first, c, d] = scratch.dispatch;
    scratch.to.destination = [a, b, c, d];
    scratch.to.ports = first & 0xffff_0000;
    if scratch.frontend_flags & OUTSIDE_FOREIGN == 0
        || !scratch.has_local_pod()
        || dsr_is_external() == 0
    {
        return 0;
    }
    let (list_id, count) = scratch.list();
    scratch.to.set_list_id(list_id);
    dsr_is_listed(count)
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn dsr_is_listed(count: u32) -> u32 {
    let Some(scratch) = NatScratch::here() else {
        return 0;
    };
    let list = FrontendValue {
        list_id: scratch.to.list_id(),
        backend_count: count as u16,
        flags: 0,
    };
    let backend = SocketAddress {
        address: scratch.to.destination,
        port: (scratch.to.ports >> 16) as u16,
    };
    (contains(&list, &backend, frontend_tag(scratch.service)) == Some(true)).into()
}

impl NatScratch {
    /// Whether the packet continues the flow whose entry is in `to`. UDP chooses anew when the backends have changed.
    #[inline(always)]
    fn goes_on(&mut self, now: u32) -> bool {
        !self.begins()
            && !self.has_expired(&self.to, now)
            && (self.is_tcp() || self.to.list_id() == self.list().0)
    }

    /// Whether the backend in `to` is a pod of this node.
    #[inline(always)]
    pub fn has_local_pod(&self) -> bool {
        endpoint(&Words(self.to.destination)).is_some_and(|of| of.flags & ENDPOINT_HOST == 0)
    }

    /// Makes `dispatch` name the backend in `to`.
    #[inline(always)]
    pub fn name_backend(&mut self) {
        let [_, _, c, d] = self.to.destination;
        self.dispatch = [u32::from(IN_TUNNEL) | (self.to.ports & 0xffff_0000), c, d];
    }

    /// Whether another node has chosen the backend, by `dispatch`.
    #[inline(always)]
    pub const fn is_dispatched(&self) -> bool {
        self.dispatch[0] as u16 == DISPATCHED
    }
}

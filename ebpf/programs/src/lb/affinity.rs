//! Session affinity, of sockets and of single packets. A hash alone would move clients whenever another backend comes or goes.
//!
//! A client without an entry gets its backend by a hash, so that all nodes agree. After the timeout it gets a random one.

use aya_ebpf::helpers::bpf_get_prandom_u32;
use aya_ebpf::helpers::generated::bpf_get_netns_cookie;
use aya_ebpf::programs::SockAddrContext;
use clustermesh_ebpf_abi::{
    AFFINITY_DEFAULT_SECONDS, AffinityKey, AffinityValue, FRONTEND_STICKY, FrontendKey,
    FrontendValue, affinity_seconds, frontend_tag,
};

use crate::conntrack::{quiet_seconds, seconds};
use crate::lb::socket::{choose, contains};
use crate::lb::socket_address::SocketAddress;
use crate::maps::AFFINITIES;
use crate::nat::NatScratch;

/// Results of [`recall`]. The client has no entry, or its backend is gone.
pub const UNKNOWN: u32 = 0;
pub const KEPT: u32 = 1;
pub const EXPIRED: u32 = 2;
/// The list was replaced meanwhile, and the new one may still have the backend.
pub const REPLACED: u32 = 3;

/// Copies the client's last backend into `backend`, and says whether the client keeps it.
#[inline(always)]
fn recall(
    client: &AffinityKey,
    list: &FrontendValue,
    timeout_seconds: u32,
    backend: &mut SocketAddress,
) -> u32 {
    // SAFETY: the value is copied at once. A torn one is in no list.
    let Some(value) = (unsafe { AFFINITIES.get(client) }) else {
        return UNKNOWN;
    };
    backend.address = value.address;
    backend.port = value.port as u16;
    if quiet_seconds(value.seen_seconds, seconds()) > timeout_seconds {
        return EXPIRED;
    }
    match contains(list, backend, client.frontend_tag) {
        Some(true) => KEPT,
        Some(false) => UNKNOWN,
        None => REPLACED,
    }
}

/// Notes that the client has begun a connection to that backend.
#[inline(always)]
fn note(client: &AffinityKey, backend: &SocketAddress) {
    let value = AffinityValue {
        address: backend.address,
        port: backend.port.into(),
        seen_seconds: seconds(),
    };
    // Without the entry, the hash gives the same backend until the list changes.
    let _full = AFFINITIES.insert(client, &value, 0);
}

/// The backend for a socket, with the list that it is from; `None` = there is none.
#[inline(always)]
pub fn kept_or_chosen(
    ctx: &SockAddrContext,
    key: &FrontendKey,
    frontend: FrontendValue,
) -> Option<(SocketAddress, u32)> {
    let mut client = AffinityKey {
        client: [0; 4],
        frontend_tag: key.tag(),
    };
    let mut backend = SocketAddress {
        address: [0; 4],
        port: 0,
    };
    let (mut is_random, mut remembers) = (true, false);
    if frontend.flags & FRONTEND_STICKY != 0 {
        // SAFETY: the context is valid for as long as the program runs.
        let cookie = unsafe { bpf_get_netns_cookie(ctx.sock_addr.cast()) };
        client.client = [cookie as u32, (cookie >> 32) as u32, 0, 0];
        let found = recall(
            &client,
            &frontend,
            affinity_seconds(frontend.flags),
            &mut backend,
        );
        if found == KEPT {
            note(&client, &backend);
            return Some((backend, frontend.list_id));
        }
        (is_random, remembers) = (found == EXPIRED, found != REPLACED);
    }
    let chosen = choose(ctx, key, frontend, is_random)?;
    if remembers {
        note(&client, &chosen.0);
    }
    Some(chosen)
}

/// As [`recall`], for the packet's sender and the list in [`NatScratch::backend`]. The backend goes into [`NatScratch::to`].
#[unsafe(no_mangle)]
#[inline(never)]
pub(super) extern "C" fn lb_recall(count: u32) -> u32 {
    let Some(scratch) = NatScratch::here() else {
        return UNKNOWN;
    };
    let list = FrontendValue {
        list_id: scratch.backend.list_id,
        backend_count: count as u16,
        flags: 0,
    };
    let mut backend = SocketAddress {
        address: [0; 4],
        port: 0,
    };
    let found = recall(
        &scratch.client(),
        &list,
        scratch.affinity_seconds,
        &mut backend,
    );
    scratch.to.destination = backend.address;
    scratch.to.ports = u32::from(backend.port) << 16;
    found
}

/// As [`note`], for the packet's sender and the backend in [`NatScratch::to`].
#[unsafe(no_mangle)]
#[inline(never)]
pub(super) extern "C" fn lb_remember() -> u32 {
    let Some(scratch) = NatScratch::here() else {
        return 0;
    };
    let backend = SocketAddress {
        address: scratch.to.destination,
        port: (scratch.to.ports >> 16) as u16,
    };
    note(&scratch.client(), &backend);
    1
}

impl NatScratch {
    #[inline(always)]
    fn client(&self) -> AffinityKey {
        AffinityKey {
            client: self.packet.source.0,
            frontend_tag: frontend_tag(self.service),
        }
    }

    /// The number that decides the backend of a client that has none. `found` is the result of [`lb_recall`].
    ///
    /// Nodes that choose at random disagree about a client that a load balancer spreads over them. So the hash stays unless somebody has
    /// shortened the timeout to move clients.
    #[inline(always)]
    pub(super) fn draw(&self, found: u32) -> u32 {
        if found == EXPIRED && self.affinity_seconds < AFFINITY_DEFAULT_SECONDS {
            // SAFETY: a plain helper.
            unsafe { bpf_get_prandom_u32() }
        } else {
            self.hash()
        }
    }
}

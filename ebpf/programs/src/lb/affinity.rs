//! Session affinity of connected sockets. A hash alone would move clients whenever another backend comes or goes.

use aya_ebpf::helpers::generated::bpf_get_netns_cookie;
use aya_ebpf::programs::SockAddrContext;
use clustermesh_ebpf_abi::{
    AffinityKey, AffinityValue, FRONTEND_STICKY, FrontendKey, FrontendValue,
};

use crate::lb::socket::{choose, contains};
use crate::lb::socket_address::SocketAddress;
use crate::maps::AFFINITIES;

/// The backend for a new connection; `None` = there is none. The pods of a sticky frontend keep theirs while it is in the list.
#[inline(always)]
pub fn kept_or_chosen(
    ctx: &SockAddrContext,
    key: &FrontendKey,
    frontend: FrontendValue,
) -> Option<SocketAddress> {
    let mut remembers = frontend.flags & FRONTEND_STICKY != 0;
    let mut client = AffinityKey {
        client: 0,
        frontend_tag: 0,
    };
    if remembers {
        // SAFETY: the context is valid for as long as the program runs.
        client.client = unsafe { bpf_get_netns_cookie(ctx.sock_addr.cast()) } as u32;
        client.frontend_tag = key.tag();
        // SAFETY: the value is copied at once. A torn one is in no list.
        if let Some(value) = unsafe { AFFINITIES.get(&client) } {
            let kept = SocketAddress {
                address: value.address,
                port: value.port as u16,
            };
            match contains(&frontend, &kept, client.frontend_tag) {
                Some(true) => return Some(kept),
                Some(false) => {}
                // The list was replaced meanwhile, and the new one may still have the backend.
                None => remembers = false,
            }
        }
    }
    let (chosen, _) = choose(ctx, key, frontend)?;
    if remembers {
        let value = AffinityValue {
            address: chosen.address,
            port: chosen.port.into(),
        };
        // Without the entry, the hash gives the same backend until the list changes.
        let _full = AFFINITIES.insert(&client, &value, 0);
    }
    Some(chosen)
}

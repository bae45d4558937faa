//! Hook: ingress of WireGuard devices, whose packets have no link header.
//!
//! WireGuard has opened the packet and checked that its peer may send from the source. For a tunnel packet that is the
//! node's address. The program checks whose pods live there and which identities they have, as for packets in clear.
//!
//! A packet that is neither for a pod nor for this end of the tunnel passes only if the host's routes would keep it on this machine
//! (`bpf_fib_lookup`). So the holder of one node's key cannot reach the networks behind another node.

use aya_ebpf::bindings::__sk_buff;
use aya_ebpf::macros::classifier;
use aya_ebpf::programs::TcContext;
use clustermesh_ebpf_abi::{DropReason, HOOK_FROM_WIREGUARD};

use crate::forward::classify::{Kind, class, kind};
use crate::nat::mapped;
use crate::packet::frame::{ETHERTYPE_IPV4, ETHERTYPE_IPV6, Frame};
use crate::pipeline::network::{self, Wire};
use crate::scratch::Seen;
use crate::verdict::{conclude, config};

/// Entry point.
#[classifier]
#[inline(always)]
pub fn from_wireguard(context: TcContext) -> i32 {
    let frame = Frame::of(&context);
    let action = network::dispatch(frame, Wire::Encrypted, classify_wireguard(frame.skb));
    conclude(HOOK_FROM_WIREGUARD, action)
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn classify_wireguard(skb: *mut __sk_buff) -> u32 {
    class(classify(Frame { skb }))
}

#[inline(always)]
fn classify(frame: Frame) -> Result<Kind, DropReason> {
    let seen = Seen::begin()?;
    let Ok(config) = config() else {
        return Ok(Kind::Skipped);
    };
    let ethertype = frame.protocol();
    if ethertype != ETHERTYPE_IPV4 && ethertype != ETHERTYPE_IPV6 {
        return Err(DropReason::UnknownEthertype);
    }
    // With it a packet looks like one of the underlay: what follows is the same. The kernel takes it off again where
    // the packet goes up its stack.
    frame.add_ethernet(ethertype)?;
    if ethertype == ETHERTYPE_IPV4 {
        mapped::reveal_node(frame, config)?;
    }
    kind(frame, config, seen)
}

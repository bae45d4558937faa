//! Hook: ingress of the devices that lead off the machine, other than those of the underlay. Egress replies, and the clients of
//! LoadBalancer addresses and external IPs, may come by any of them.
//!
//! Their networks may be less trusted than the underlay. So packets for the tunnel, for pods and for NodePorts are left to the host.

use aya_ebpf::macros::classifier;
use aya_ebpf::programs::TcContext;
use clustermesh_ebpf_abi::HOOK_FROM_NETWORK;

use super::from_host::handed_on;
use super::from_network::classify_network;
use crate::egress::snat::reply;
use crate::forward::classify::Kind;
use crate::lb;
use crate::packet::frame::Frame;
use crate::verdict::{Action, conclude, uncounted};

/// Entry point.
#[classifier]
#[inline(always)]
pub fn from_world(context: TcContext) -> i32 {
    let frame = Frame::of(&context);
    let action = reply::reverse(frame);
    if action == Action::PASS && classify_network(frame.skb) == Kind::Other as u32 {
        return match lb::from_external(frame) {
            lb::shortcut::HANDED_ON => handed_on(frame),
            action => conclude(HOOK_FROM_NETWORK, action),
        };
    }
    uncounted(action)
}

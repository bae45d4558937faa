//! Hook: ingress of underlay devices. It reads Ethernet frames only, so the agent refuses an underlay device without a link header.

use aya_ebpf::bindings::{TC_ACT_REDIRECT, TC_ACT_UNSPEC};
use aya_ebpf::macros::classifier;
use aya_ebpf::programs::TcContext;
use clustermesh_ebpf_abi::{DropReason, HOOK_FROM_NETWORK};

use crate::egress::snat;
use crate::forward::ingress::{self, Wire};
use crate::lb;
use crate::packet::frame::{ETHERTYPE_SERVICE_VLAN, ETHERTYPE_VLAN, Frame};
use crate::verdict::{Action, Seen, conclude_held, config};

/// Entry point.
#[classifier]
#[inline(always)]
pub fn from_network(context: TcContext) -> i32 {
    let frame = Frame::of(&context);
    let mut seen = Seen::EMPTY;
    let outcome = handle(frame, &mut seen);
    match conclude_held(HOOK_FROM_NETWORK, &seen, outcome) {
        // The host's, unless it answers a pod or is for a service.
        TC_ACT_UNSPEC => match snat::reply::come_back(frame) {
            TC_ACT_UNSPEC => lb::from_outside(frame),
            verdict => verdict,
        },
        TC_ACT_REDIRECT => {
            // `from_pods` would do the same, after a queue.
            snat::leave(frame);
            TC_ACT_REDIRECT
        }
        verdict => verdict,
    }
}

#[inline(always)]
fn handle(frame: Frame, seen: &mut Seen) -> Result<Action, DropReason> {
    // A frame of a VLAN belongs to a VLAN device, where a program of its own looks at it. One whose tag holds but a
    // priority is the host's, as if it had none.
    if frame.has_vlan_tag() && frame.vlan_id() != 0 {
        return Ok(Action::PASS);
    }
    let Ok(config) = config() else {
        // The host must be reachable before its agent has started.
        return Ok(Action::PASS);
    };
    // The kernel takes off a second tag too, but only after this: what is behind it cannot be judged here.
    if frame.has_vlan_tag() && matches!(frame.protocol(), ETHERTYPE_VLAN | ETHERTYPE_SERVICE_VLAN) {
        return Err(DropReason::VlanTagged);
    }
    ingress::handle(frame, config, Wire::Clear, seen)
}

//! Hook: egress of every device that leads off the machine. Packets that must be encrypted do not leave in clear.
//!
//! Packets of pods are encrypted before they get here. The program sees the host's own traffic, which goes into
//! WireGuard if nodes are encrypted too. It also sees misrouted packets; strict mode drops them.
//!
//! On an egress gateway it applies SNAT to the host's ICMP errors about replies for pods.
//! With the kube-proxy replacement it applies reverse NAT to the host's replies: see [`host_backend`].

use aya_ebpf::macros::classifier;
use aya_ebpf::programs::TcContext;
use clustermesh_ebpf_abi::{
    CONFIG_ENCRYPT_NODES, CONFIG_STRICT, DropReason, HOOK_TO_NETWORK, MARK_MASK, NodeConfig,
};

use crate::egress::snat::icmp;
use crate::lb::host_backend;
use crate::packet::frame::Frame;
use crate::packet::parse;
use crate::policy::cleartext;
use crate::scratch::Seen;
use crate::verdict::{Action, conclude, config, uncounted};

/// Entry point.
#[classifier]
pub fn to_network(context: TcContext) -> i32 {
    let frame = Frame::of(&context);
    if host_backend::reply(frame) {
        return uncounted(Action::REDIRECTED);
    }
    icmp::of_host(frame);
    let outcome = handle(frame);
    conclude(HOOK_TO_NETWORK, Action::of(outcome))
}

#[inline(always)]
fn handle(frame: Frame) -> Result<Action, DropReason> {
    let Ok(config) = config() else {
        return Ok(Action::PASS);
    };
    // A tagged frame has passed here untagged, at its VLAN device.
    if config.flags & (CONFIG_STRICT | CONFIG_ENCRYPT_NODES) == 0
        || is_wireguards(frame, config)
        || frame.has_vlan_tag()
    {
        return Ok(Action::PASS);
    }
    let seen = Seen::begin()?;
    if !parse::addresses(frame, &mut seen.packet) {
        return Ok(Action::PASS);
    }
    cleartext::leaving(frame, config, seen)
}

#[inline(always)]
fn is_wireguards(frame: Frame, config: &NodeConfig) -> bool {
    config.wireguard_mark != 0 && (frame.mark() ^ config.wireguard_mark) & MARK_MASK == 0
}

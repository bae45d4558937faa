//! Hook: ingress of another program's VPN device, through which the host routes to other nodes. Its packets have no link header.
//!
//! Only tunnel packets are ours. They count as plaintext, because nothing here knows what that device guarantees.

use aya_ebpf::bindings::__sk_buff;
use aya_ebpf::macros::classifier;
use aya_ebpf::programs::TcContext;
use clustermesh_ebpf_abi::{DropReason, HOOK_FROM_NETWORK};

use crate::forward::classify::{Kind, class, kind};
use crate::packet::frame::{ETHERTYPE_IPV4, ETHERTYPE_IPV6, Frame, IPV4_BYTES, IPV6_BYTES};
use crate::packet::parse::PROTOCOL_UDP;
use crate::pipeline::network::{self, Wire};
use crate::scratch::Seen;
use crate::verdict::{conclude, config};

/// Entry point.
#[classifier]
#[inline(always)]
pub fn from_vpn(context: TcContext) -> i32 {
    let frame = Frame::of(&context);
    let action = network::dispatch(frame, Wire::Clear, classify_vpn(frame.skb));
    conclude(HOOK_FROM_NETWORK, action)
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn classify_vpn(skb: *mut __sk_buff) -> u32 {
    class(classify(Frame { skb }))
}

#[inline(always)]
fn classify(frame: Frame) -> Result<Kind, DropReason> {
    let seen = Seen::begin()?;
    let Ok(config) = config() else {
        return Ok(Kind::Skipped);
    };
    let ethertype = frame.protocol();
    let (protocol_offset, udp_offset) = match ethertype {
        ETHERTYPE_IPV4 => (9, IPV4_BYTES as u32),
        ETHERTYPE_IPV6 => (6, IPV6_BYTES as u32),
        _ => return Ok(Kind::Skipped),
    };
    let (mut protocol, mut port) = (0_u8, 0_u16);
    if frame.load(protocol_offset, &mut protocol).is_err()
        || protocol != PROTOCOL_UDP
        || frame.load(udp_offset + 2, &mut port).is_err()
        || port != u16::from_ne_bytes(config.tunnel_port_be)
    {
        return Ok(Kind::Skipped);
    }
    frame.add_ethernet(ethertype)?;
    Ok(match kind(frame, config, seen)? {
        Kind::Tunnel => Kind::Tunnel,
        _ => Kind::Skipped,
    })
}

//! Hook: XDP of underlay devices, a shortcut for [direct server return](crate::lb::dsr).
//!
//! It drops nothing. `from_network` gets fragments, ICMP, and packets that are too big, must be encrypted, or leave by another device.
//! It also resolves the next hop, and gets a packet now and then to keep that neighbour's entry current.

use aya_ebpf::bindings::xdp_action::{XDP_ABORTED, XDP_PASS, XDP_TX};
use aya_ebpf::bindings::{BPF_FIB_LKUP_RET_SUCCESS, xdp_md};
use aya_ebpf::helpers::generated::bpf_xdp_adjust_head;
use aya_ebpf::macros::xdp;
use aya_ebpf::programs::XdpContext;
use clustermesh_ebpf_abi::{
    CONNECTION_DSR, IDENTITY_WORLD, NODE_DIRECT, NODE_ENCRYPTED, NODE_PRESENT, NODE_WITHHELD,
    NodeConfig, NodeValue, TRAFFIC_XDP_SLOT, TrafficPath, WireTraffic, mixed,
};

use crate::forward::next_hop::NextHop;
use crate::lb::dsr::inner_offset;
use crate::lb::dsr::select::dsr_select;
use crate::maps::NODES;
use crate::nat::NatScratch;
use crate::packet::bytes::Bytes as _;
use crate::packet::encap::{port_of_hash, write_outer};
use crate::packet::frame::{ETHERNET_BYTES, IPV6_BYTES};
use crate::packet::parse::{Family, Packet, Words};
use crate::packet::xdp::Buffer;
use crate::verdict::{config, count_sent, count_traffic, count_wire, is_guarded, note_destination};

/// Entry point.
#[xdp]
pub fn from_driver(context: XdpContext) -> u32 {
    if xdp_read(context.ctx) == 0 || dsr_select(0) == 0 {
        return XDP_PASS;
    }
    xdp_send(context.ctx)
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn xdp_read(context: *mut xdp_md) -> u32 {
    NatScratch::here().map_or(0, |scratch| {
        let is_read = scratch.read(Buffer(context), CONNECTION_DSR) && !is_for_tunnel(scratch);
        if is_read && scratch.begins() {
            scratch.read_syn(Buffer(context));
        }
        is_read.into()
    })
}

/// Spares the pods' traffic the balancer's lookups. tc still serves a frontend that has the tunnel's port.
#[inline(always)]
fn is_for_tunnel(scratch: &NatScratch) -> bool {
    let port = (scratch.packet.ports >> 16) as u16;
    !scratch.is_tcp() && config().is_ok_and(|of| port == u16::from_ne_bytes(of.tunnel_port_be))
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn xdp_send(context: *mut xdp_md) -> u32 {
    let (Some(scratch), Ok(config)) = (NatScratch::here(), config()) else {
        return XDP_PASS;
    };
    let Some(node) = NODES.get(scratch.to.ifindex) else {
        return XDP_PASS;
    };
    if node.flags & (NODE_PRESENT | NODE_ENCRYPTED | NODE_WITHHELD) != NODE_PRESENT {
        XDP_PASS
    } else if Words::from_value(&node.endpoint).is_mapped() {
        send::<true>(Buffer(context), config, node, scratch)
    } else {
        send::<false>(Buffer(context), config, node, scratch)
    }
}

#[inline(always)]
fn send<const OVER_V4: bool>(
    buffer: Buffer,
    config: &NodeConfig,
    node: &NodeValue,
    scratch: &mut NatScratch,
) -> u32 {
    let packet = inner(scratch);
    // The frame's own Ethernet header becomes the inner one.
    let (bytes, added_bytes) = (packet.length_bytes, inner_offset(OVER_V4));
    // The path MTU of a node with direct routing leaves no room for a tunnel.
    let needed_bytes = if node.flags & NODE_DIRECT == 0 {
        bytes
    } else {
        bytes + added_bytes
    };
    let own = Words::from_value(if OVER_V4 {
        &config.underlay_v4
    } else {
        &config.underlay_v6
    });
    if needed_bytes > node.path_mtu_bytes.into()
        || bytes as usize + ETHERNET_BYTES > buffer.len()
        || own.is_zero()
    {
        return XDP_PASS;
    }
    scratch.reply_key.source = own;
    scratch.reply_key.destination = Words::from_value(&node.endpoint);
    scratch.is_v6 = (!OVER_V4).into();
    let Some(hop) = NextHop::slot(scratch.to.ifindex) else {
        return XDP_PASS;
    };
    if !leaves_by_same_device(buffer, scratch, hop, bytes + added_bytes)
        // SAFETY: the context is valid.
        || unsafe { bpf_xdp_adjust_head(buffer.0, -added_bytes.cast_signed()) } != 0
    {
        return XDP_PASS;
    }
    scratch.name_backend();
    let (to, port) = (
        &scratch.reply_key.destination,
        port_of_hash(mixed(scratch.to.tag)),
    );
    let (Ok(()), Some(outer), Some(named)) = (
        write_outer(buffer, config, &packet, node, to, IDENTITY_WORLD, port),
        buffer.at::<[u32; 3]>(0),
        buffer.at::<[u32; 3]>(added_bytes as usize),
    ) else {
        return XDP_ABORTED;
    };
    // SAFETY: `at` has checked the bounds.
    unsafe {
        *outer = hop.addresses;
        *named = scratch.dispatch;
    }
    count_traffic(TRAFFIC_XDP_SLOT, bytes);
    count_traffic(TrafficPath::TunnelOut as u32, bytes);
    count_wire(WireTraffic::ClearOut, bytes);
    note_destination(config, &node.endpoint);
    if is_guarded(config) {
        count_sent(scratch.to.ifindex, false, bytes);
    }
    XDP_TX
}

/// The fields of the client's packet on which the tunnel's headers depend.
#[inline(always)]
fn inner(scratch: &NatScratch) -> Packet {
    let (first, second) = (
        u32::from_be(scratch.header[0]),
        u32::from_be(scratch.header[1]),
    );
    let (family, length_bytes, tos) = if scratch.is_v6 == 0 {
        (Family::V4, first & 0xffff, first >> 16)
    } else {
        (Family::V6, (second >> 16) + IPV6_BYTES as u32, first >> 20)
    };
    Packet {
        family,
        length_bytes,
        tos: tos as u8,
        ..Packet::EMPTY
    }
}

/// Puts the route between the addresses in `reply_key` into `hop`, unless it is there. The frame must be for the device's own MAC
/// address, because switches flood those of other machines.
#[inline(always)]
fn leaves_by_same_device(
    buffer: Buffer,
    scratch: &mut NatScratch,
    hop: &mut NextHop,
    bytes: u32,
) -> bool {
    let device = buffer.ifindex();
    if !hop.is_fresh() || !hop.leads_to(&scratch.reply_key.destination, device, bytes) {
        (scratch.route.l4_protocol, scratch.route.dport) = (0, 0);
        let ends = (&raw const scratch.reply_key.source).cast();
        if hop.is_due_for_probe()
            || scratch.find_route(buffer.0.cast(), ends, device, bytes) != BPF_FIB_LKUP_RET_SUCCESS
            || scratch.route.ifindex != device
        {
            return false;
        }
        hop.note(
            &scratch.reply_key.destination,
            device,
            bytes,
            &scratch.route,
        );
    }
    buffer.at::<[u16; 3]>(0).is_some_and(|receiver| {
        // SAFETY: `at` has checked the bounds, and both arrays of addresses have the same size.
        let ([a, b, c], [_, _, _, d, e, f]) =
            unsafe { (*receiver, *(&raw const hop.addresses).cast::<[u16; 6]>()) };
        (a ^ d) | (b ^ e) | (c ^ f) == 0
    })
}

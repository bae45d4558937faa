//! The last step of a packet: into a pod, to the host's stack, or to another node.

use aya_ebpf::bindings::{
    __sk_buff, BPF_F_INGRESS, BPF_FIB_LKUP_RET_FWD_DISABLED, BPF_FIB_LKUP_RET_NO_NEIGH,
    BPF_FIB_LKUP_RET_SUCCESS, BPF_FIB_LOOKUP_OUTPUT, bpf_redir_neigh,
};
use aya_ebpf::helpers::generated::{
    bpf_redirect, bpf_redirect_neigh, bpf_redirect_peer, bpf_skb_change_type,
};
use clustermesh_ebpf_abi::{
    CONFIG_BY_SOURCE, DropReason, ENDPOINT_QUEUED, EndpointValue, MARK_MASK, NATIVE_PROBE_BYTES,
    NATIVE_PROBE_SEQUENCE, NODE_DIRECT, NODE_DIRECT_ACCEPTED, NODE_ENCRYPTED, NODE_NARROW,
    NODE_PRESENT, NODE_WITHHELD, NodeConfig, NodeValue, PROBE_MARK, TUNNEL_MAC_SOURCE, TrafficPath,
    WireTraffic,
};

use crate::features;
use crate::forward::fib::{AF_INET, lookup};
use crate::forward::srv6;
use crate::maps::NODES;
use crate::nat::mapped;
use crate::packet::encap::{TUNNEL_BYTES, UDP_BYTES, encapsulate, forget_segments};
use crate::packet::frame::{ETHERTYPE_IPV4, ETHERTYPE_IPV6, Frame, IPV4_BYTES, IPV6_BYTES};
use crate::packet::mss;
use crate::packet::parse::{Family, PROTOCOL_ICMP, PROTOCOL_ICMPV6, PROTOCOL_UDP, Packet, Words};
use crate::packet::transport::TCP_LENGTH_OFFSET;
use crate::scratch::{Seen, stage};
use crate::verdict::{Action, count_sent, count_wire, is_guarded};

/// `PACKET_HOST`.
pub const PACKET_HOST: u32 = 0;

const fn ethertype(family: Family) -> u16 {
    match family {
        Family::V4 => ETHERTYPE_IPV4,
        Family::V6 => ETHERTYPE_IPV6,
    }
}

/// Writes the Ethernet header: twelve bytes of addresses as words, and the type.
#[inline(always)]
fn write_ethernet(frame: Frame, addresses: [u32; 3], family: Family) -> Result<(), DropReason> {
    let header = frame.at::<[u32; 3]>(0).ok_or(DropReason::Malformed)?;
    let kind = frame.at::<u16>(12).ok_or(DropReason::Malformed)?;
    // SAFETY: `at` has checked the bounds.
    unsafe {
        *header = addresses;
        *kind = ethertype(family);
    }
    Ok(())
}

/// Sends the packet into a pod's namespace, past the host's stack. Only [`crate::pipeline::inbound`] may call it.
///
/// # Errors
/// `Malformed`.
#[inline(always)]
pub fn to_endpoint(
    frame: Frame,
    endpoint: &EndpointValue,
    family: Family,
) -> Result<(), DropReason> {
    // SAFETY: the pod's address (destination) and the host end's (source) lie next to each other, from offset 8 on.
    let addresses = unsafe { *(&raw const endpoint.pod_mac).cast::<[u32; 3]>() };
    write_ethernet(frame, addresses, family)?;
    for_this_host(frame);
    // SAFETY: the helpers take two numbers.
    unsafe {
        if endpoint.flags & ENDPOINT_QUEUED == 0 {
            bpf_redirect_peer(endpoint.ifindex, 0);
        } else {
            bpf_redirect(endpoint.ifindex, 0);
        }
    }
    Ok(())
}

/// Lets the packet arrive at a device of the host.
#[inline(always)]
pub fn to_ingress(ifindex: u32) {
    // SAFETY: takes two numbers.
    unsafe { bpf_redirect(ifindex, BPF_F_INGRESS.into()) };
}

/// Sends a pod's packet into the proxy's namespace.
#[inline(always)]
pub fn to_proxy(frame: Frame, ifindex: u32) {
    for_this_host(frame);
    // SAFETY: takes two numbers.
    unsafe { bpf_redirect_peer(ifindex, 0) };
}

/// A frame that was sent to somebody else's MAC address would be dropped by the IP layer.
#[inline(always)]
pub fn for_this_host(frame: Frame) {
    if frame.packet_type() != PACKET_HOST {
        // SAFETY: the context is valid. It can only fail for types that no frame from the network has.
        unsafe { bpf_skb_change_type(frame.skb, PACKET_HOST) };
    }
}

/// Sends the packet back out of the device on which it came in, with its link addresses swapped.
///
/// # Errors
/// `Malformed`.
#[inline(always)]
pub fn back_to_pod(frame: Frame, family: Family) -> Result<(), DropReason> {
    let header = frame.at::<[u32; 3]>(0).ok_or(DropReason::Malformed)?;
    // SAFETY: `at` has checked the bounds.
    let [first, middle, last] = unsafe { *header };
    // Destination is `first` and the low half of `middle` (as they stand in memory), source the rest.
    let addresses = [
        (middle >> 16) | (last << 16),
        (last >> 16) | (first << 16),
        (first >> 16) | (middle << 16),
    ];
    write_ethernet(frame, addresses, family)?;
    // SAFETY: takes two numbers.
    unsafe { bpf_redirect(frame.ifindex(), 0) };
    Ok(())
}

/// As [`back_to_pod`], past the device's egress hook, where the policies of a chained pod would take it for a stranger's.
///
/// # Errors
/// `Malformed`.
#[inline(always)]
pub fn into_sender(frame: Frame, family: Family) -> Result<(), DropReason> {
    back_to_pod(frame, family)?;
    for_this_host(frame);
    // SAFETY: takes two numbers. The last redirect counts.
    unsafe { bpf_redirect_peer(frame.ifindex(), 0) };
    Ok(())
}

/// Hands the packet to the host's stack, as if it had arrived on the host's side of its veth pair. The routes to pods
/// point there, so that reverse-path checks pass.
///
/// # Errors
/// `Malformed`.
#[inline(always)]
pub fn to_host(frame: Frame, config: &NodeConfig, family: Family) -> Result<Action, DropReason> {
    redirect_to_host(frame, config, family)?;
    Ok(Action::forward(TrafficPath::ToHost))
}

/// As [`to_host`], without counting it as traffic.
///
/// # Errors
/// `Malformed`.
#[inline(always)]
pub fn redirect_to_host(
    frame: Frame,
    config: &NodeConfig,
    family: Family,
) -> Result<(), DropReason> {
    let [h0, h1, h2, h3, h4, h5] = config.host_mac;
    let [s0, s1, s2, s3, s4, s5] = TUNNEL_MAC_SOURCE;
    let addresses = [
        u32::from_ne_bytes([h0, h1, h2, h3]),
        u32::from_ne_bytes([h4, h5, s0, s1]),
        u32::from_ne_bytes([s2, s3, s4, s5]),
    ];
    write_ethernet(frame, addresses, family)?;
    to_ingress(config.host_ifindex);
    Ok(())
}

/// Towards the node at `node_index`, through the tunnel or routed directly; `tunnelled`: through the tunnel in any case.
///
/// Refuses with `TooBig` and sets [`Seen::path_mtu_bytes`], or with `NodeWithdrawn`, `AwaitingKey`, `NoUnderlayFamily`,
/// `NoRoute`, `EncapsulationFailed` or `Malformed`.
#[inline(always)]
pub fn to_node(frame: Frame, node_index: u32, tunnelled: bool) -> Action {
    Action::of_stage(if features::srv6() {
        srv6::srv6_or_tunnel(frame.skb, node_index, tunnelled.into())
    } else {
        forward_to_node(frame.skb, node_index, tunnelled.into())
    })
}

#[unsafe(no_mangle)]
#[inline(never)]
pub(super) extern "C" fn forward_to_node(
    skb: *mut __sk_buff,
    node_index: u32,
    tunnelled: u32,
) -> u32 {
    stage(|config, seen| {
        seen.node_index = node_index;
        // No network routes the prefix of translated packets.
        let tunnelled = tunnelled | seen.translated != 0;
        check_and_send(Frame { skb }, config, seen, node_index, tunnelled)
    })
}

#[inline(always)]
fn check_and_send(
    frame: Frame,
    config: &NodeConfig,
    seen: &mut Seen,
    node_index: u32,
    tunnelled: bool,
) -> Result<Action, DropReason> {
    let packet = &seen.packet;
    let node = NODES.get(node_index).ok_or(DropReason::NodeWithdrawn)?;
    if node.flags & NODE_PRESENT == 0 {
        return Err(DropReason::NodeWithdrawn);
    }
    // Before the size: a packet that may not be sent at all is not reported as too big.
    check_key(node)?;
    let mut mtu_bytes = u32::from(node.path_mtu_bytes);
    if node.flags & NODE_DIRECT != 0 && (tunnelled || !is_direct(node, packet.family)) {
        // The path MTU of a node with direct routing leaves no room for a tunnel.
        let outer_bytes = if Words::from_value(&node.endpoint).is_mapped() {
            IPV4_BYTES
        } else {
            IPV6_BYTES
        };
        mtu_bytes = mtu_bytes.saturating_sub((outer_bytes + TUNNEL_BYTES) as u32);
    }
    if exceeds(frame, packet, mtu_bytes) && frame.mark() & MARK_MASK != PROBE_MARK {
        seen.path_mtu_bytes = mtu_bytes;
        return Err(DropReason::TooBig);
    }
    if node.flags & NODE_NARROW != 0 || tunnelled {
        mss::clamp_inside(frame, packet, mtu_bytes);
    }
    mapped::leave(frame, config, node, packet)?;
    let sent = send(frame, config, packet, node, seen.identity, tunnelled)?;
    if is_guarded(config) {
        count_sent(
            node_index,
            node.flags & NODE_ENCRYPTED != 0,
            packet.length_bytes,
        );
    }
    Ok(sent)
}

/// Nothing goes to a node whose key is awaited.
///
/// # Errors
/// `AwaitingKey`.
#[inline(always)]
pub fn check_key(node: &NodeValue) -> Result<(), DropReason> {
    if node.flags & NODE_WITHHELD == 0 {
        Ok(())
    } else {
        Err(DropReason::AwaitingKey)
    }
}

/// Sends to a node that is known to be there; `tunnelled` as in [`to_node`].
///
/// # Errors
/// `AwaitingKey`, `NoUnderlayFamily`, `NoRoute`, `EncapsulationFailed`.
#[inline(always)]
pub fn send(
    frame: Frame,
    config: &NodeConfig,
    packet: &Packet,
    node: &NodeValue,
    identity: u32,
    tunnelled: bool,
) -> Result<Action, DropReason> {
    let endpoint = Words::from_value(&node.endpoint);
    check_key(node)?;
    if node.egress_ifindex == 0 {
        return Err(DropReason::NoRoute);
    }
    if !tunnelled && (is_direct(node, packet.family) || is_native_probe(frame, node, packet)) {
        if node.flags & NODE_ENCRYPTED == 0 {
            // A mask, unlike a branch, does not double the verifier's paths.
            let by_source = (config.flags / CONFIG_BY_SOURCE) & 1;
            let by_source = core::hint::black_box(by_source).wrapping_neg();
            direct(frame, packet, node.egress_ifindex, &endpoint, by_source)?;
        } else {
            forget_segments(frame);
            into_wireguard(node);
        }
        count_outgoing(node, packet.length_bytes);
        return Ok(Action::forward(TrafficPath::DirectOut));
    }
    let own = if endpoint.is_mapped() {
        &config.underlay_v4
    } else {
        &config.underlay_v6
    };
    if endpoint.is_zero() || Words::from_value(own).is_zero() {
        return Err(DropReason::NoUnderlayFamily);
    }
    encapsulate(frame, config, packet, node, &endpoint, identity)?;
    mapped::hide_node(frame, config, node)?;
    route_outer(node);
    count_outgoing(node, packet.length_bytes);
    Ok(Action::forward(TrafficPath::TunnelOut))
}

#[inline(always)]
fn count_outgoing(node: &NodeValue, bytes: u32) {
    if node.flags & NODE_ENCRYPTED == 0 {
        count_wire(WireTraffic::ClearOut, bytes);
    } else {
        count_wire(WireTraffic::EncryptedOut, bytes);
    }
}

/// True if packets of that family are routed to the node as they are. The kernel sends IPv4 to an IPv6 next
/// hop, but not the other way round: those packets take the tunnel. A WireGuard device asks for no next hop.
#[inline(always)]
fn is_direct(node: &NodeValue, family: Family) -> bool {
    !features::srv6()
        && node.flags & NODE_DIRECT != 0
        && (family == Family::V4
            || node.flags & NODE_ENCRYPTED != 0
            || !Words::from_value(&node.endpoint).is_mapped())
}

/// True for the agent's probe of native routing, and for its reply. A pod that imitates one risks only that packet.
#[inline(always)]
fn is_native_probe(frame: Frame, node: &NodeValue, packet: &Packet) -> bool {
    const SEQUENCE_OFFSET: u32 = 6;
    let mut sequence = 0_u16;
    node.flags & NODE_DIRECT_ACCEPTED != 0
        && packet.length_bytes == u32::from(NATIVE_PROBE_BYTES)
        && matches!(packet.protocol, PROTOCOL_ICMP | PROTOCOL_ICMPV6)
        && frame
            .load(packet.transport_offset + SEQUENCE_OFFSET, &mut sequence)
            .is_ok()
        && sequence == NATIVE_PROBE_SEQUENCE.to_be()
}

/// Sends a tunnel packet by its outer header.
#[inline(always)]
pub fn route_outer(node: &NodeValue) {
    if node.flags & NODE_ENCRYPTED != 0 {
        into_wireguard(node);
        return;
    }
    // SAFETY: without parameters the kernel asks its routes.
    unsafe { bpf_redirect_neigh(node.egress_ifindex, core::ptr::null_mut(), 0, 0) };
}

/// Sends the IP packet through the node's WireGuard device. The kernel takes the link header off: the device has none.
#[inline(always)]
pub fn into_wireguard(node: &NodeValue) {
    // SAFETY: takes two numbers.
    unsafe { bpf_redirect(node.egress_ifindex, 0) };
}

/// Whether the packet, or each segment of an offloaded one, is larger than that; 0 = any size passes.
#[inline(always)]
pub fn exceeds(frame: Frame, packet: &Packet, mtu_bytes: u32) -> bool {
    if mtu_bytes == 0 || packet.length_bytes <= mtu_bytes {
        return false;
    }
    let segment = frame.segment_bytes();
    let headers = packet
        .transport_offset
        .wrapping_sub(crate::packet::frame::ETHERNET_BYTES as u32);
    if segment == 0 {
        return true;
    }
    // The sender has taken TCP's options off the segment.
    let mut tcp_words = 5_u8 << 4;
    let transport = if packet.protocol == PROTOCOL_UDP {
        UDP_BYTES as u32
    } else {
        let _ = frame.load(packet.transport_offset + TCP_LENGTH_OFFSET, &mut tcp_words);
        u32::from(tcp_words >> 4) * 4
    };
    segment + headers + transport > mtu_bytes
}

/// Routes the packet as it is: next hop by the node's address, because the host's own route for pods leads back here.
///
/// `by_source` has all bits set if the IPv4 source decides about the device, which an output lookup would fix; else it is 0.
#[inline(always)]
pub(super) fn direct(
    frame: Frame,
    packet: &Packet,
    ifindex: u32,
    endpoint: &Words,
    by_source: u32,
) -> Result<(), DropReason> {
    let family = if endpoint.is_mapped() {
        Family::V4
    } else {
        Family::V6
    };
    let (status, query) = lookup(
        frame,
        ifindex,
        family,
        Some(&Words([0, 0, 0, packet.source.0[3] & by_source])),
        endpoint,
        BPF_FIB_LOOKUP_OUTPUT & !by_source,
    );
    // The route is valid even if its neighbour is not known yet; the redirect resolves it. The flag that skips the
    // neighbour is newer than the oldest kernels that this must run on.
    // A VM does not forward, so the kernel tells it no route. The query stays as it is, and the node itself is the next hop.
    if status != i64::from(BPF_FIB_LKUP_RET_SUCCESS)
        && status != i64::from(BPF_FIB_LKUP_RET_NO_NEIGH)
        && status != i64::from(BPF_FIB_LKUP_RET_FWD_DISABLED)
    {
        return Err(DropReason::NoRoute);
    }
    // SAFETY: plain integers, for which zeros are valid.
    let mut next_hop: bpf_redir_neigh = unsafe { core::mem::zeroed() };
    next_hop.nh_family = u32::from(query.family);
    // SAFETY: the kernel has written the address of that family; the other bytes are zeros or ours.
    unsafe {
        if next_hop.nh_family == AF_INET {
            next_hop.__bindgen_anon_1.ipv4_nh = query.__bindgen_anon_4.ipv4_dst;
        } else {
            next_hop.__bindgen_anon_1.ipv6_nh = query.__bindgen_anon_4.ipv6_dst;
        }
    }
    // SAFETY: the parameters are as large as is said.
    unsafe {
        bpf_redirect_neigh(
            query.ifindex,
            &raw mut next_hop,
            size_of::<bpf_redir_neigh>() as i32,
            0,
        )
    };
    Ok(())
}

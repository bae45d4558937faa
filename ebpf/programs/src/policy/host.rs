//! The host as one side of a connection, at whichever of its addresses.

use aya_ebpf::bindings::__sk_buff;
use clustermesh_ebpf_abi::{
    ENDPOINT_HOST, FORWARDED_MARK_BIT, IDENTITY_REMOTE_NODE, IDENTITY_WORLD, NODE_INDEX_LOCAL,
    NodeConfig, POLICED_HOST, POLICED_TO_HOST, RESERVED_IDENTITY_MAX, of_peer,
};

use super::{IS_EGRESS, is_icmp};
use crate::lb::host_snat::first_of_pods;
use crate::lookup::{endpoint, ipcache, is_underlay};
use crate::maps::{CONFIG, NODES};
use crate::packet::frame::Frame;
use crate::packet::parse::{PROTOCOL_TCP, PROTOCOL_UDP, Words};
use crate::scratch::{Scratch, Seen};

/// Sets [`Seen::identity`] for a packet that the host routes into the mesh. True if the host counts as its sender.
///
/// A node may have masqueraded somebody else, as kube-proxy does. A machine that is a workload answers for all that it sends under
/// its own addresses, such as the packets of its containers.
#[inline(always)]
pub fn identify_sender(frame: Frame) -> bool {
    host_sender(frame.skb) != 0
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn host_sender(skb: *mut __sk_buff) -> u32 {
    let (Some(Scratch { seen, .. }), Some(config)) = (Scratch::here(), CONFIG.get(0)) else {
        return 0;
    };
    let is_hosts = Frame { skb }.mark() & FORWARDED_MARK_BIT == 0;
    identify(config, seen, is_hosts).into()
}

#[inline(always)]
fn identify(config: &NodeConfig, seen: &mut Seen, is_hosts: bool) -> bool {
    let source = &seen.packet.source;
    let found = endpoint(source);
    match found {
        // A pod's packet comes this way when the kernel had to cut it to size.
        Some(pod) if pod.flags & ENDPOINT_HOST == 0 => {
            seen.identity = pod.identity;
            return is_hosts;
        }
        None if !is_underlay(config, source) => {
            seen.identity = ipcache(source).map_or(IDENTITY_WORLD, |_| IDENTITY_REMOTE_NODE);
            return is_hosts;
        }
        Some(_) | None => {}
    }
    let own = endpoint(&router(config, source)).map_or(0, |router| router.identity);
    if own <= RESERVED_IDENTITY_MAX {
        seen.identity = if is_hosts || found.is_some() {
            IDENTITY_REMOTE_NODE
        } else {
            IDENTITY_WORLD
        };
        return is_hosts;
    }
    // At its health address, a machine answers probes as a node.
    let is_probe = is_icmp(seen.packet.protocol) && found.is_some_and(|of| of.identity != own);
    seen.identity = if is_probe { IDENTITY_REMOTE_NODE } else { own };
    true
}

/// Whether this is an address with which Istio's ambient mode masquerades the kubelet's probes. From the host itself, such a packet
/// has the host's identity. It needs a conntrack entry all the same, because its replies go to an address of the world.
#[inline(always)]
pub fn is_ambient_probe(source: &Words) -> bool {
    const V4: Words = Words::mapped(u32::from_ne_bytes([169, 254, 7, 127]));
    const V6: Words = Words([0xfd16_9254_u32.to_be(), 0x7127_1337_u32.to_be(), !0, !0]);
    source.equals(&V4) || source.equals(&V6)
}

/// Whether the host is a workload, in the family of `address`.
#[inline(always)]
pub fn is_workload(config: &NodeConfig, address: &Words) -> bool {
    endpoint(&router(config, address)).is_some_and(|of| of.identity > RESERVED_IDENTITY_MAX)
}

/// The host's router address in the family of `address`.
#[inline(always)]
pub fn router(config: &NodeConfig, address: &Words) -> Words {
    let mut router = first_of_pods(config, address.is_mapped());
    router.0[3] |= 1_u32.to_be();
    router
}

/// Not 0: the packet in [`Scratch`], between a pod and its own node, needs no entry. The node's resolver never does.
#[unsafe(no_mangle)]
#[inline(never)]
pub(super) extern "C" fn is_host_exempt(how: u32, port: u32) -> u32 {
    if how & IS_EGRESS == 0 {
        return (how & POLICED_HOST == 0).into();
    }
    if how & POLICED_TO_HOST == 0 {
        return 1;
    }
    let (Some(Scratch { seen, .. }), Some(config)) = (Scratch::here(), CONFIG.get(0)) else {
        return 0;
    };
    let packet = &seen.packet;
    let is_for_resolver = port != 0
        && port == u32::from(u16::from_ne_bytes(config.dns_port_be))
        && matches!(packet.protocol, PROTOCOL_TCP | PROTOCOL_UDP)
        && packet
            .destination
            .equals(&router(config, &packet.destination));
    is_for_resolver.into()
}

/// The identity by which entries name the other side of the packet in [`Scratch`]: [`of_peer`] for a host of another cluster.
#[unsafe(no_mangle)]
#[inline(never)]
pub(super) extern "C" fn policy_host(other: u32, how: u32) -> u32 {
    if of_peer(other) == other {
        return other;
    }
    let (Some(Scratch { seen, keys, .. }), Some(config)) = (Scratch::here(), CONFIG.get(0)) else {
        return other;
    };
    let address = if how & IS_EGRESS == 0 {
        &seen.packet.source
    } else {
        &seen.packet.destination
    };
    // The ipcache lacks only the further addresses of nodes, which count within one cluster.
    let entry = keys.ipcache.of(address);
    let entry = entry.filter(|of| of.node_index != NODE_INDEX_LOCAL);
    match entry.and_then(|of| NODES.get(of.node_index)) {
        Some(node) if node.cluster_id != config.cluster_id => of_peer(other),
        _ => other,
    }
}

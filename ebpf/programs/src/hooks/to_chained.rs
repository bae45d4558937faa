//! Hook: egress of the host end of a veth pair that another CNI plugin has made, that is, what its routes or bridge deliver.
//!
//! The source address decides the sender's identity. Packets from the tunnel do not come here: they are redirected into the pod.

use aya_ebpf::bindings::{__sk_buff, TC_ACT_UNSPEC};
use aya_ebpf::macros::classifier;
use aya_ebpf::programs::TcContext;
use clustermesh_ebpf_abi::{
    DropReason, ENDPOINT_BALANCED, ENDPOINT_HOST, EndpointValue, HOOK_FROM_HOST, HOOK_FROM_NETWORK,
    HOOK_FROM_POD, IDENTITY_HOST, IDENTITY_REMOTE_NODE, IDENTITY_WORLD, INGRESS_MARK, MARK_MASK,
    NodeConfig, RESERVED_IDENTITY_MAX, TrafficPath,
};

use crate::lookup::{endpoint, ipcache, is_node, is_underlay, mesh};
use crate::maps::INTERFACES;
use crate::packet::frame::Frame;
use crate::packet::own_device::{self, Inside};
use crate::packet::parse::Packet;
use crate::pipeline::chained::{is_native, is_of_link};
use crate::pipeline::{fast_path, inbound};
use crate::policy::{cleartext, dns, host};
use crate::scratch::Seen;
use crate::verdict::{Action, conclude_chained, config};

/// Entry point. Flow records name the hook that would have delivered the packet with direct routing.
#[classifier]
#[inline(always)]
pub fn to_chained(context: TcContext) -> i32 {
    let frame = Frame::of(&context);
    if fast_path::takes_received(frame) {
        return TC_ACT_UNSPEC;
    }
    let both = chained_arrive(frame.skb);
    let action = inbound::run(frame, Action::of_stage(both as u32), || Action::PASS);
    conclude_chained((both >> 32) as u8, action)
}

/// Returns that hook above the action.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn chained_arrive(skb: *mut __sk_buff) -> u64 {
    let mut hook = HOOK_FROM_HOST;
    let found = Action::of(identify(Frame { skb }, &mut hook));
    u64::from(hook) << 32 | u64::from(found.number())
}

#[inline(always)]
fn identify(frame: Frame, hook: &mut u8) -> Result<Action, DropReason> {
    let seen = Seen::begin()?;
    let config = config()?;
    if own_device::read(frame, &mut seen.packet)? == Inside::Arp
        || is_of_link(frame, config, &seen.packet, false)?
    {
        return Ok(Action::PASS);
    }
    seen.read_ports(config, frame);
    // By the interface, because a bridge also delivers broadcasts.
    let (own, flags) = INTERFACES
        .get_ptr(frame.ifindex())
        // SAFETY: two numbers, read at once.
        .map(|value| unsafe { ((*value).identity, (*value).flags) })
        .ok_or(DropReason::UnknownPod)?;
    let asker = dns::take_asker(frame, config)?;
    let is_local = asker == 0 && frame.came_in_on() == 0;
    // A gateway carries strangers' requests, so it must not pass as the kubelet does. It counts as it does from any other node.
    let is_gateways = is_local && frame.mark() & MARK_MASK == INGRESS_MARK;
    let is_hosts = is_local && !is_gateways;
    seen.identity = if asker != 0 {
        asker
    } else if is_gateways {
        IDENTITY_REMOTE_NODE
    } else if is_hosts {
        IDENTITY_HOST
    } else {
        sender(frame, config, &seen.packet, hook)?
    };
    let pod = EndpointValue {
        ifindex: 0,
        identity: own,
        pod_mac: [0; 6],
        host_mac: [0; 6],
        flags: if flags == 0 { 0 } else { ENDPOINT_BALANCED },
    };
    let mut arrival = inbound::AT_INTERFACE;
    if is_hosts && !host::is_ambient_probe(&seen.packet.source) {
        arrival |= inbound::FROM_OWN_HOST;
    } else if seen.identity == IDENTITY_WORLD {
        arrival |= inbound::EXTERNAL;
    }
    let path = if *hook == HOOK_FROM_NETWORK {
        TrafficPath::DirectIn
    } else {
        TrafficPath::Local
    };
    Ok(inbound::at_pod(seen, &pod, path, arrival))
}

/// Identity of the sender of a packet that the host hands on.
#[inline(always)]
fn sender(
    frame: Frame,
    config: &NodeConfig,
    packet: &Packet,
    hook: &mut u8,
) -> Result<u32, DropReason> {
    let source = &packet.source;
    let local = endpoint(source);
    // The host has masqueraded somebody else, as kube-proxy does.
    if is_underlay(config, source) || local.is_some_and(|of| of.flags & ENDPOINT_HOST != 0) {
        return Ok(IDENTITY_REMOTE_NODE);
    }
    if let Some(pod) = local {
        *hook = HOOK_FROM_POD;
        return Ok(pod.identity);
    }
    let Some(known) = ipcache(source) else {
        mesh::refuse_source(config, source)?;
        return Ok(IDENTITY_WORLD);
    };
    *hook = HOOK_FROM_NETWORK;
    if is_native(known.node_index) || !cleartext::is_external(frame, config) {
        return Ok(known.identity);
    }
    // Pods of all other nodes come through the tunnel. The nodes themselves also reach node ports.
    if known.identity > RESERVED_IDENTITY_MAX || !is_node(source) {
        return Err(DropReason::DirectForgedSource);
    }
    cleartext::routed_to_pod(config, packet)?;
    Ok(known.identity)
}

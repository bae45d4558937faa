//! Hook: ingress of the host end of a veth pair that another CNI plugin has made, that is, what its pod sends.
//!
//! The program redirects only packets for the tunnel. All others go on to the host's stack or the bridge, so the first
//! plugin's routes, rules, marks and conntrack entries apply to them as before.

use aya_ebpf::macros::classifier;
use aya_ebpf::programs::TcContext;
use clustermesh_ebpf_abi::{
    DropReason, ENDPOINT_HOST, HOOK_FROM_POD, NODE_INDEX_LOCAL, NodeConfig, TrafficPath,
};

use super::from_pod::may_send;
use crate::forward::chained::{is_native, is_of_link};
use crate::forward::deliver::{back_to_pod, to_host, to_node};
use crate::forward::route::{Next, Sender, endpoint, forward, in_pod_cidr, ipcache};
use crate::lb::{moved, sidecar};
use crate::maps::{INTERFACES, NODES};
use crate::packet::answer::{self, Why};
use crate::packet::frame::{ETHERNET_BYTES, Frame};
use crate::packet::own_device::{self, Inside};
use crate::packet::parse;
use crate::policy::cleartext::{is_node, must_encrypt};
use crate::policy::{dns, may_leave, mesh};
use crate::scratch::Seen;
use crate::verdict::{Action, conclude_chained, config};

/// Entry point.
#[classifier]
pub fn from_chained(context: TcContext) -> i32 {
    let outcome = handle(Frame::of(&context));
    conclude_chained(HOOK_FROM_POD, Action::of(outcome))
}

#[inline(always)]
fn handle(frame: Frame) -> Result<Action, DropReason> {
    let seen = Seen::begin()?;
    let config = config()?;
    if own_device::read(frame, &mut seen.packet)? == Inside::Arp
        || is_of_link(frame, config, &seen.packet, true)?
    {
        return Ok(Action::PASS);
    }
    seen.read_ports(config, frame);
    // SAFETY: the entry may be replaced while it is read, which no packet can provoke.
    let interface = INTERFACES
        .get_ptr(frame.ifindex())
        .map(|value| unsafe { &*value })
        .ok_or(DropReason::SourceNotOwn)?;
    seen.identity = interface.identity;
    if !may_send(interface, &seen.packet) {
        return Err(DropReason::SourceNotOwn);
    }
    let taken = sidecar::request(frame, interface.flags);
    if taken != Action::PASS {
        return Ok(taken);
    }
    moved::request(frame, seen);
    let action = sidecar::settle(frame, may_leave(frame, config, seen))?;
    if action != Action::PASS {
        return Ok(action);
    }
    if dns::is_redirected(frame) {
        return to_host(frame, config, seen.packet.family);
    }
    route(frame, config, seen)
}

#[inline(always)]
fn route(frame: Frame, config: &NodeConfig, seen: &mut Seen) -> Result<Action, DropReason> {
    let destination = &seen.packet.destination;
    if parse::is_link_scoped(&seen.packet) || in_pod_cidr(config, seen.packet.family, destination) {
        return Ok(match endpoint(destination) {
            // `to_chained` counts it.
            Some(pod) if pod.flags & ENDPOINT_HOST == 0 => Action::PASS,
            _ => Action::pass_on(TrafficPath::ToHost),
        });
    }
    let node_index = ipcache(destination).map_or(NODE_INDEX_LOCAL, |value| value.node_index);
    if node_index == NODE_INDEX_LOCAL {
        // Pods of a VPC are in no pod CIDR. A redirect would skip kube-proxy's reverse NAT.
        if endpoint(destination).is_some() {
            return Ok(Action::PASS);
        }
        return to_outside(frame, config, seen);
    }
    if is_native(node_index) {
        return Ok(Action::pass_on(TrafficPath::DirectOut));
    }
    let to_a_node = is_node(destination);
    // Pods reached the nodes of other clusters before the mesh was there. The host may do NAT for such connections.
    if to_a_node
        && NODES
            .get(node_index)
            .is_some_and(|node| !must_encrypt(node))
    {
        return Ok(Action::pass_on(TrafficPath::ToHost));
    }
    // The pod's MTU leaves no room for the tunnel, so SYNs get a lower segment size.
    let action = to_node(frame, node_index, true);
    if action != Action::refuse(DropReason::TooBig) {
        Ok(action)
    } else if to_a_node {
        too_big(frame, seen)
    } else {
        // The kernel fragments it or tells the sender: its route for these pods is as narrow as the path.
        to_host(frame, config, seen.packet.family)
    }
}

/// Handles a packet for an address outside the mesh, which may need an egress gateway.
#[inline(always)]
fn to_outside(frame: Frame, config: &NodeConfig, seen: &mut Seen) -> Result<Action, DropReason> {
    match forward(frame, config, seen, Sender::Pod) {
        Next::Done => Ok(seen.action),
        Next::TooBig | Next::TooBigForGateway => too_big(frame, seen),
        // The first plugin's masquerading would choose the address.
        Next::EgressSnat => Err(DropReason::NoEgressGateway),
        Next::Elsewhere | Next::Host | Next::UnknownPod => {
            mesh::refuse_destination(config, &seen.packet.destination)?;
            Ok(Action::pass_on(TrafficPath::ToHost))
        }
    }
}

#[inline(always)]
fn too_big(frame: Frame, seen: &Seen) -> Result<Action, DropReason> {
    if answer::make(frame, ETHERNET_BYTES, Why::too_big(seen.path_mtu_bytes)) != Action::PASS {
        return Err(DropReason::TooBig);
    }
    moved::reply(frame);
    sidecar::answer(frame);
    back_to_pod(frame, seen.packet.family)?;
    Ok(Action::answer(DropReason::TooBig))
}

//! Decides where a packet from a pod or from the host goes.

use clustermesh_ebpf_abi::{
    CONFIG_DIRECT, DropReason, EGRESS_FROM_OUTSIDE, ENDPOINT_HOST, IDENTITY_HOST,
    IDENTITY_REMOTE_NODE, IDENTITY_WORLD, NODE_INDEX_LOCAL, NodeConfig, RESERVED_IDENTITY_MAX,
    TrafficPath,
};

use super::inbound;
use crate::egress::{Entry, gateway};
use crate::forward::deliver::to_node;
use crate::lb;
use crate::lookup::{endpoint, in_pod_cidr, is_own_host, mesh};
use crate::packet::frame::Frame;
use crate::policy::host;
use crate::scratch::{Seen, Sender, receiver_entry};
use crate::verdict::Action;

/// The decision where a packet goes. Its details stand in [`Seen`], not here. The compiler would copy the contents of
/// an enum also where there are none, and the verifier refuses that.
pub enum Next {
    /// It has arrived, or was sent on or refused: [`Seen::action`].
    Done,
    /// An address of the host.
    Host,
    /// In this node's pod CIDR, but no pod has it.
    UnknownPod,
    /// Not an address that the mesh knows.
    Elsewhere,
    /// As [`Self::Elsewhere`], and this node is the pod's egress gateway: the packet has its mark.
    EgressSnat,
    /// For another node, but larger than the path takes: [`Seen::path_mtu_bytes`].
    TooBig,
    /// For an egress gateway, but larger than the path takes. No route of the host says so.
    TooBigForGateway,
}

/// Sends the packet to the pod or node that has its destination, or to the pod's egress gateway.
///
/// Addresses outside the own pod CIDR are looked up in the ipcache first: that is the
/// long path, and one lookup less counts there.
#[inline(always)]
pub fn forward(frame: Frame, config: &NodeConfig, seen: &mut Seen, sender: Sender) -> Next {
    let packet = &seen.packet;
    let own_cidr = in_pod_cidr(config, packet.family, &packet.destination);
    let (mut node_index, mut to_gateway, mut tunnelled) = (NODE_INDEX_LOCAL, false, false);
    if !own_cidr && let Some(value) = receiver_entry() {
        if sender == Sender::Pod
            && value.identity == IDENTITY_REMOTE_NODE
            && lb::is_reply_to_node(frame, config)
        {
            return Next::Host;
        }
        node_index = value.node_index;
        seen.receiver = value.identity;
        tunnelled = sender != Sender::Pod
            && config.flags & CONFIG_DIRECT != 0
            && (sender == Sender::OtherIdentity
                || (seen.identity == IDENTITY_WORLD
                    && Entry::find(config, value.identity, &packet.source).is_served()));
    }
    if node_index == NODE_INDEX_LOCAL {
        match endpoint(&packet.destination) {
            Some(endpoint) if endpoint.flags & ENDPOINT_HOST != 0 => return Next::Host,
            Some(endpoint) => {
                let is_external = sender != Sender::Pod && seen.identity == IDENTITY_WORLD;
                let is_hosts = sender == Sender::Host && is_own_host(config, &packet.source);
                if is_hosts || (sender == Sender::Host && host::is_ambient_probe(&packet.source)) {
                    // Policies and flow records tell it from other nodes.
                    seen.identity = IDENTITY_HOST;
                }
                let arrival = (u32::from(is_hosts) * inbound::FROM_OWN_HOST)
                    | (u32::from(is_external) * inbound::EXTERNAL);
                seen.action = inbound::at_pod(seen, endpoint, TrafficPath::Local, arrival);
                return Next::Done;
            }
            None if own_cidr => return Next::UnknownPod,
            // Of all hosts, only a machine that is a workload has an identity that policies can select.
            None if sender == Sender::HandedOn || seen.identity <= RESERVED_IDENTITY_MAX => {
                return Next::Elsewhere;
            }
            None => {}
        }
        let entry = Entry::find(config, seen.identity, &packet.destination);
        if !entry.is_there() {
            return Next::Elsewhere;
        }
        if let Err(reason) = mesh::refuse_destination(config, &packet.destination) {
            return done(seen, Err(reason));
        }
        let gateway_index = entry.gateway(frame);
        if gateway_index == EGRESS_FROM_OUTSIDE {
            return Next::Elsewhere;
        }
        // This node may have been the gateway of the connection, and not be one any more.
        if gateway_index == gateway::NO_GATEWAY
            || (gateway_index == NODE_INDEX_LOCAL && !entry.is_served())
        {
            return done(seen, Err(DropReason::NoEgressGateway));
        }
        if gateway_index == NODE_INDEX_LOCAL {
            entry.mark(frame);
            return Next::EgressSnat;
        }
        (node_index, to_gateway, tunnelled) = (gateway_index, true, true);
    }
    seen.action = to_node(frame, node_index, tunnelled);
    if seen.action != Action::refuse(DropReason::TooBig) {
        Next::Done
    } else if to_gateway {
        Next::TooBigForGateway
    } else {
        Next::TooBig
    }
}

#[inline(always)]
fn done(seen: &mut Seen, outcome: Result<Action, DropReason>) -> Next {
    seen.action = Action::of(outcome);
    Next::Done
}

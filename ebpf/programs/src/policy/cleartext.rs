//! Clear text between addresses of the mesh: which of it may pass, in and out.
//!
//! With [`CONFIG_ENCRYPT_NODES`] three kinds of traffic between nodes stay in clear:
//!
//! * **WireGuard's own datagrams.** On the way out their mark shows them, which only the host's root can set. On the way in it
//!   is the port, behind which only WireGuard listens.
//! * **Neighbour discovery**, without which no datagram leaves. Hop limit 255 shows that it comes from the link (RFC 4861, 11.2).
//! * **TCP to the configured ports of servers.** Nodes exchange their keys through such connections, and neither end can know
//!   what the other has learnt. If a connection moved into WireGuard once one end has the key, a node with a new key would be
//!   locked out for good. Servers accept only TLS 1.3 with certificates on both sides there, so an eavesdropper sees who talks
//!   to whom and how much.
//!
//! That last exception is kept small: TCP only, whole packets only, and only between nodes' addresses. A pod's connection to a
//! server is encrypted. The port counts on the server's side only, so a program that binds itself to it does not get out in
//! clear. A node whose key is not there yet is sent nothing else (`awaiting-key`).

use clustermesh_ebpf_abi::{
    CONFIG_ENCRYPT_NODES, CONFIG_STRICT, DropReason, ENDPOINT_HOST, MESH_LISTED,
    NODE_CLEAR_REFUSED, NODE_ENCRYPTED, NODE_HOST_CLEAR, NODE_INDEX_LOCAL, NODE_PRESENT,
    NODE_WITHHELD, NodeConfig, NodeValue, TrafficPath, WireTraffic,
};

use crate::forward::deliver::{check_key, into_wireguard};
use crate::lookup::{endpoint, in_pod_cidr, ipcache, is_node, mesh};
use crate::maps::NODES;
use crate::packet::encap::forget_segments;
use crate::packet::frame::{ETHERNET_BYTES, Frame, IPV6_BYTES};
use crate::packet::ip::{IP_OFFSET, V6_PROTOCOL};
use crate::packet::mss;
use crate::packet::parse::{Family, PROTOCOL_ICMPV6, PROTOCOL_TCP, PROTOCOL_UDP, Packet, Words};
use crate::packet::transport::{TCP_ACK, TCP_FLAGS_OFFSET, TCP_SYN};
use crate::scratch::Seen;
use crate::verdict::{Action, count_sent, count_wire};

const FRAGMENT: u8 = 44;
/// Router solicitation; the first message of neighbour discovery.
const NEIGHBOUR_DISCOVERY_FIRST: u8 = 133;
/// Redirect; the last one.
const NEIGHBOUR_DISCOVERY_LAST: u8 = 137;
const HOP_LIMIT_OF_LINK: u8 = 255;

/// Contents of a packet between nodes.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Carried {
    /// For a port of WireGuard here.
    ToWireguard,
    /// From a port of WireGuard here.
    FromWireguard,
    /// For the tunnel's port.
    Tunnel,
    /// Part of a connection to a server.
    Control,
    /// Neighbour discovery.
    Neighbours,
    /// A fragment of UDP that is not the first one: it may be of WireGuard and bears no ports to tell.
    LaterDatagram,
    /// Anything else.
    Other,
}

/// Protocol and offset of a packet's transport header.
struct Transport {
    protocol: u8,
    offset: u32,
    is_fragment: bool,
    hop_limit: u8,
}

/// Evaluates a packet from `seen.packet.source` to the host's own address that came in clear and in no tunnel.
///
/// # Errors
/// `ClearReceived`, `MeshUnknown`.
#[inline(always)]
pub fn received(
    frame: Frame,
    config: &NodeConfig,
    family: Family,
    seen: &Seen,
) -> Result<(), DropReason> {
    let carried = carried(frame, config, family);
    if matches!(carried, Carried::ToWireguard | Carried::Neighbours) {
        return Ok(());
    }
    let source = &seen.packet.source;
    let node = match place_of(source) {
        Place::Here => return Ok(()),
        Place::Node(node, _) => node,
        Place::Unknown => return received_from_unknown(config, source, carried),
    };
    if !is_node(source) {
        return if node.flags & NODE_CLEAR_REFUSED == 0 {
            Ok(())
        } else {
            Err(DropReason::ClearReceived)
        };
    }
    // The stack joins fragments whatever way they came, so a later one in clear could complete what was encrypted.
    // Those of UDP from a node are taken all the same, for the networks that cut WireGuard's datagrams.
    if config.flags & CONFIG_ENCRYPT_NODES == 0 || carried == Carried::LaterDatagram {
        return Ok(());
    }
    if node.flags & (NODE_CLEAR_REFUSED | NODE_HOST_CLEAR) == NODE_CLEAR_REFUSED
        && carried != Carried::Control
    {
        return Err(DropReason::ClearReceived);
    }
    count_wire(WireTraffic::ClearIn, payload_bytes(frame));
    Ok(())
}

/// True if a packet that the host hands on came from another machine, neither through the tunnel nor out of WireGuard.
#[inline(always)]
pub fn is_external(frame: Frame, config: &NodeConfig) -> bool {
    let device = frame.came_in_on();
    device != 0
        && device != config.host_ifindex
        && device != config.wireguard_ifindexes[0]
        && device != config.wireguard_ifindexes[1]
}

/// Evaluates such a packet, which the host routes to a pod.
///
/// # Errors
/// `ClearReceived`, `MeshUnknown`, `DirectForgedSource`.
#[inline(always)]
pub fn routed_to_pod(config: &NodeConfig, packet: &Packet) -> Result<(), DropReason> {
    let source = &packet.source;
    if let Some(endpoint) = endpoint(source) {
        // The host masquerades packets to its own address.
        return if endpoint.flags & ENDPOINT_HOST != 0 {
            Ok(())
        } else {
            Err(DropReason::DirectForgedSource)
        };
    }
    match place_of(source) {
        Place::Here => Ok(()),
        Place::Node(node, _) => {
            let covers_host =
                config.flags & CONFIG_ENCRYPT_NODES != 0 && node.flags & NODE_HOST_CLEAR == 0;
            let is_enforced = covers_host || !is_node(source);
            if is_enforced && node.flags & NODE_CLEAR_REFUSED != 0 {
                return Err(DropReason::ClearReceived);
            }
            Ok(())
        }
        Place::Unknown => received_from_unknown(config, source, Carried::Other),
    }
}

/// Evaluates a packet that leaves the machine and is none of WireGuard's. Its addresses are in `seen.packet`.
///
/// # Errors
/// `ClearWouldLeave`, `AwaitingKey`, `MeshUnknown`.
#[inline(always)]
pub fn leaving(frame: Frame, config: &NodeConfig, seen: &Seen) -> Result<Action, DropReason> {
    let packet = &seen.packet;
    let (node, index) = match place_of(&packet.destination) {
        Place::Here => return Ok(Action::PASS),
        Place::Node(node, index) => (node, index),
        Place::Unknown => return leaving_to_unknown(frame, config, packet),
    };
    let nodes_too = config.flags & CONFIG_ENCRYPT_NODES != 0;
    if !is_node(&packet.destination) {
        return if must_encrypt(node) && is_strict(config, frame, packet) {
            Err(DropReason::ClearWouldLeave)
        } else {
            Ok(Action::PASS)
        };
    }
    if !must_encrypt(node) {
        if nodes_too {
            count_host(frame, index, false);
        }
        return Ok(Action::PASS);
    }
    match carried(frame, config, packet.family) {
        // Our tunnel packets go out through WireGuard. This one is somebody else's, and nobody may see its contents.
        Carried::Tunnel if is_strict(config, frame, packet) => {
            return Err(DropReason::ClearWouldLeave);
        }
        Carried::Neighbours => return Ok(Action::PASS),
        Carried::FromWireguard if config.wireguard_mark == 0 => return Ok(Action::PASS),
        Carried::Control if nodes_too => {
            count_host(frame, index, false);
            return Ok(Action::PASS);
        }
        // Pods' packets to nodes take the tunnel: none is left to the host's routes.
        _ if !nodes_too && !in_pod_cidr(config, packet.family, &packet.source) => {
            return Ok(Action::PASS);
        }
        _ => {}
    }
    // The other end accepts packets from this address through our WireGuard device.
    if packet.source.equals(&underlay(config, packet.family)) {
        check_key(node)?;
        mss::clamp(frame, packet, node);
        forget_segments(frame);
        into_wireguard(node);
        count_host(frame, index, true);
        return Ok(Action::forward(TrafficPath::NodeOut));
    }
    if is_strict(config, frame, packet) {
        return Err(DropReason::ClearWouldLeave);
    }
    Ok(Action::PASS)
}

/// Counts a packet of the host's own to another node.
#[inline(always)]
fn count_host(frame: Frame, node_index: u32, is_encrypted: bool) {
    let kind = if is_encrypted {
        WireTraffic::EncryptedOut
    } else {
        WireTraffic::ClearOut
    };
    count_wire(kind, payload_bytes(frame));
    count_sent(node_index, is_encrypted, payload_bytes(frame));
}

/// Counts a packet that WireGuard opened for the host itself.
#[inline(always)]
pub fn count_opened(frame: Frame) {
    count_wire(WireTraffic::EncryptedIn, payload_bytes(frame));
}

/// The node that has an address.
enum Place {
    /// This node, or a pod of its.
    Here,
    /// Another node that has it, or on which it lives, and the node's index.
    Node(&'static NodeValue, u32),
    /// No record says it.
    Unknown,
}

#[inline(always)]
fn place_of(address: &Words) -> Place {
    let Some(value) = ipcache(address) else {
        return Place::Unknown;
    };
    if value.node_index == NODE_INDEX_LOCAL {
        return Place::Here;
    }
    match NODES.get(value.node_index) {
        Some(node) if node.flags & NODE_PRESENT != 0 => Place::Node(node, value.node_index),
        Some(_) | None => Place::Unknown,
    }
}

/// Evaluates a packet to the host in clear, from an address that no record explains.
#[inline(always)]
fn received_from_unknown(
    config: &NodeConfig,
    source: &Words,
    carried: Carried,
) -> Result<(), DropReason> {
    let mesh = mesh::unknown(config, source);
    if mesh == 0 || (!mesh::is_workloads(mesh) && !covers_nodes(config, mesh)) {
        return Ok(());
    }
    // A node that is not known yet, or a server. The beginning of this file lists which of their traffic stays in
    // clear.
    if !mesh::is_workloads(mesh) && matches!(carried, Carried::Control | Carried::LaterDatagram) {
        return Ok(());
    }
    Err(DropReason::MeshUnknown)
}

/// Evaluates a packet that would leave in clear to such an address.
#[inline(always)]
fn leaving_to_unknown(
    frame: Frame,
    config: &NodeConfig,
    packet: &Packet,
) -> Result<Action, DropReason> {
    let mesh = mesh::unknown(config, &packet.destination);
    if mesh == 0 || !is_strict(config, frame, packet) {
        return Ok(Action::PASS);
    }
    if mesh::is_workloads(mesh) {
        return Err(DropReason::MeshUnknown);
    }
    let from_pod = in_pod_cidr(config, packet.family, &packet.source);
    if !from_pod && !covers_nodes(config, mesh) {
        return Ok(Action::PASS);
    }
    match carried(frame, config, packet.family) {
        Carried::Neighbours => Ok(Action::PASS),
        Carried::FromWireguard if config.wireguard_mark == 0 => Ok(Action::PASS),
        Carried::Control if frame.came_in_on() == 0 && !from_pod => Ok(Action::PASS),
        _ => Err(DropReason::MeshUnknown),
    }
}

/// Whether traffic between hosts and an address that is no pod's is evaluated.
#[inline(always)]
const fn covers_nodes(config: &NodeConfig, mesh: u32) -> bool {
    mesh & MESH_LISTED != 0 || config.flags & CONFIG_ENCRYPT_NODES != 0
}

/// True if nothing may go to the node in clear.
#[inline(always)]
pub const fn must_encrypt(node: &NodeValue) -> bool {
    node.flags & (NODE_ENCRYPTED | NODE_WITHHELD) != 0
}

/// True in strict mode, if the packet is of the mesh: of the host, from a pod or from any other mesh address. Packets
/// from elsewhere that are only routed through this machine are not.
#[inline(always)]
fn is_strict(config: &NodeConfig, frame: Frame, packet: &Packet) -> bool {
    if config.flags & CONFIG_STRICT == 0 {
        return false;
    }
    // Under whatever address it leaves: the host's rules may have masqueraded it.
    let came_in_on = frame.came_in_on();
    came_in_on == 0
        || came_in_on == config.host_ifindex
        || packet.source.equals(&underlay(config, packet.family))
        || in_pod_cidr(config, packet.family, &packet.source)
        || ipcache(&packet.source).is_some()
}

#[inline(always)]
fn underlay(config: &NodeConfig, family: Family) -> Words {
    match family {
        Family::V4 => Words::from_value(&config.underlay_v4),
        Family::V6 => Words::from_value(&config.underlay_v6),
    }
}

#[inline(always)]
fn payload_bytes(frame: Frame) -> u32 {
    frame.len().wrapping_sub(ETHERNET_BYTES as u32)
}

#[inline(always)]
fn carried(frame: Frame, config: &NodeConfig, family: Family) -> Carried {
    let mut transport = Transport {
        protocol: 0,
        offset: 0,
        is_fragment: false,
        hop_limit: 0,
    };
    let found = match family {
        Family::V4 => transport_v4(frame, &mut transport),
        Family::V6 => transport_v6(frame, &mut transport),
    };
    match found {
        Found::Transport => {}
        Found::LaterFragment if transport.protocol == PROTOCOL_UDP => {
            return Carried::LaterDatagram;
        }
        Found::LaterFragment | Found::Nothing => return Carried::Other,
    }
    match transport.protocol {
        PROTOCOL_UDP => datagram(frame, config, &transport),
        PROTOCOL_TCP if !transport.is_fragment => segment(frame, config, &transport),
        PROTOCOL_ICMPV6 if family == Family::V6 && !transport.is_fragment => {
            neighbours(frame, &transport)
        }
        _ => Carried::Other,
    }
}

enum Found {
    Transport,
    /// Its protocol is known.
    LaterFragment,
    Nothing,
}

#[inline(always)]
fn transport_v4(frame: Frame, transport: &mut Transport) -> Found {
    let mut head = [0_u8; 10];
    if frame.load(ETHERNET_BYTES as u32, &mut head).is_err() {
        return Found::Nothing;
    }
    let parts = u16::from_be_bytes([head[6], head[7]]);
    *transport = Transport {
        protocol: head[9],
        offset: ETHERNET_BYTES as u32 + u32::from(head[0] & 0xf) * 4,
        is_fragment: parts & 0x2000 != 0,
        hop_limit: head[8],
    };
    if parts & 0x1fff != 0 {
        return Found::LaterFragment;
    }
    Found::Transport
}

/// Extension headers other than a fragment header are not walked: nothing that may stay in clear has them.
#[inline(always)]
fn transport_v6(frame: Frame, transport: &mut Transport) -> Found {
    const OFFSET: u32 = (ETHERNET_BYTES + IPV6_BYTES) as u32;
    let mut next_and_limit = [0_u8; 2];
    if frame
        .load(IP_OFFSET + V6_PROTOCOL, &mut next_and_limit)
        .is_err()
    {
        return Found::Nothing;
    }
    let [next, hop_limit] = next_and_limit;
    *transport = Transport {
        protocol: next,
        offset: OFFSET,
        is_fragment: false,
        hop_limit,
    };
    if next != FRAGMENT {
        return Found::Transport;
    }
    let mut head = [0_u8; 4];
    if frame.load(OFFSET, &mut head).is_err() {
        return Found::Nothing;
    }
    transport.protocol = head[0];
    transport.offset = OFFSET + 8;
    transport.is_fragment = true;
    if u16::from_be_bytes([head[2], head[3]]) & 0xfff8 != 0 {
        return Found::LaterFragment;
    }
    Found::Transport
}

/// Without a branch for each port: the verifier would walk what follows once for every way through them.
#[inline(always)]
fn is_one_of<const N: usize>(port: [u8; 2], ports: &[[u8; 2]; N]) -> bool {
    let port = u32::from(u16::from_ne_bytes(port));
    let mut found = 0;
    for one in ports {
        // Subtracting 1 sets the top bit of 0 only.
        found |= (port ^ u32::from(u16::from_ne_bytes(*one))).wrapping_sub(1);
    }
    // 0 stands for none.
    found >> 31 != 0 && port != 0
}

#[inline(always)]
fn datagram(frame: Frame, config: &NodeConfig, transport: &Transport) -> Carried {
    let mut ports = [0_u8; 4];
    if frame.load(transport.offset, &mut ports).is_err() {
        return Carried::Other;
    }
    let (source, destination) = ([ports[0], ports[1]], [ports[2], ports[3]]);
    if is_one_of(destination, &config.wireguard_ports_be) {
        Carried::ToWireguard
    } else if is_one_of(source, &config.wireguard_ports_be) {
        Carried::FromWireguard
    } else if destination == config.tunnel_port_be {
        Carried::Tunnel
    } else {
        Carried::Other
    }
}

#[inline(always)]
fn segment(frame: Frame, config: &NodeConfig, transport: &Transport) -> Carried {
    let mut ports = [0_u8; 4];
    let mut flags = 0_u8;
    if frame.load(transport.offset, &mut ports).is_err()
        || frame
            .load(transport.offset + TCP_FLAGS_OFFSET, &mut flags)
            .is_err()
    {
        return Carried::Other;
    }
    let opens = flags & (TCP_SYN | TCP_ACK) == TCP_SYN;
    let to_server = is_one_of([ports[2], ports[3]], &config.control_ports_be);
    let from_server = is_one_of([ports[0], ports[1]], &config.control_ports_be) && !opens;
    if to_server || from_server {
        Carried::Control
    } else {
        Carried::Other
    }
}

#[inline(always)]
fn neighbours(frame: Frame, transport: &Transport) -> Carried {
    let mut kind = 0_u8;
    if transport.hop_limit == HOP_LIMIT_OF_LINK
        && frame.load(transport.offset, &mut kind).is_ok()
        && (NEIGHBOUR_DISCOVERY_FIRST..=NEIGHBOUR_DISCOVERY_LAST).contains(&kind)
    {
        Carried::Neighbours
    } else {
        Carried::Other
    }
}

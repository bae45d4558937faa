//! Network policies: what may leave a pod, and what may enter one. A machine that is itself a workload counts as a pod.
//!
//! Every packet of the side that began a connection is judged, so that a changed policy counts for open connections,
//! too. Answers pass by the connection. The programs also note who began the TCP connections of pods without policies.
//! Otherwise a first policy would not know it.

use aya_ebpf::bindings::__sk_buff;
use aya_ebpf::maps::lpm_trie::Key;
use clustermesh_ebpf_abi::{
    BLOCK_BASE_BITS, CONFIG_POLICY, DIRECTION_DENIES, DIRECTION_EGRESS, DIRECTION_INGRESS,
    DIRECTION_OUTSIDE, DropReason, ENDPOINT_HOST, EndpointValue, IDENTITY_ANY, IDENTITY_HEALTH,
    IDENTITY_HOST, IDENTITY_WORLD, MARK_MASK, NodeConfig, POLICED_BLOCKS, POLICED_DENIES,
    POLICED_EGRESS, POLICED_HOST, POLICED_INGRESS, POLICY_ALLOW, POLICY_PORT_BITS, PROBE_MARK,
    RESERVED_IDENTITY_MAX, all_of_cluster,
};

use crate::connection::{self, Connection, Standing};
use crate::frame::Frame;
use crate::maps::{BLOCKS, CONFIG, INTERFACES, POLICED, POLICIES, ROOM};
use crate::parse::{Family, PROTOCOL_ICMP, PROTOCOL_ICMPV6, Packet, Words};
use crate::route::{AddressKey, endpoint, ipcache, ipcache_in};
use crate::verdict::Seen;

/// Beside `POLICED_*` bits: the pod is the sender.
const OUTWARDS: u32 = 1 << 31;

/// Results of [`judge`]: a function of the kernel returns a number.
const PASSES: u32 = 0;
const DENIED: u32 = 1;
const FRAGMENT: u32 = 2;
const MALFORMED: u32 = 3;
const FULL: u32 = 4;

/// Proof that somebody asked whether a packet may enter a pod.
pub struct Admitted(());

/// Data that is looked up for one packet. A program and the functions that it calls share 512 bytes of stack.
///
/// The packet is here for functions with symbols of their own: the verifier walks each of them once, and not once for
/// every state in which programs call it. Such a function takes numbers and the context.
#[repr(C)]
pub struct Room {
    /// The packet that is judged or recorded.
    pub packet: Packet,
    /// See [`Seen::identity`].
    pub identity: u32,
    /// See [`Seen::ports`].
    pub ports: u32,
    /// `DIRECTION_*` of the policies that dropped a packet last.
    pub policy_direction: u8,
    /// Not 0: there is something to record.
    pub is_held: u8,
    /// See [`clustermesh_ebpf_abi::FlowRecord::lost_before`].
    pub lost: u8,
    reserved: [u8; 5],
    connection: Connection,
    keys: Keys,
}

/// Keys of look-ups.
#[repr(C)]
struct Keys {
    address: AddressKey,
    policy: PolicyWords,
    block: BlockWords,
}

/// A `PolicyKey`, written by words.
#[repr(C)]
struct PolicyWords {
    prefix_len_bits: u32,
    own: u32,
    other: u32,
    direction_protocol_port: u32,
}

/// A `BlockKey`, written by words.
#[repr(C)]
struct BlockWords {
    prefix_len_bits: u32,
    own: u32,
    address: [u32; 4],
}

/// Judges what a pod sends.
///
/// # Errors
/// `PolicyDenied`, `PolicyFragment`, `ConnectionsFull`, `Malformed`.
#[inline(always)]
pub fn may_leave(frame: Frame, config: &NodeConfig, seen: &Seen) -> Result<(), DropReason> {
    sent_by(frame, config, seen, seen.identity)
}

/// Judges what a pod of identity `own` sends.
#[inline(always)]
fn sent_by(frame: Frame, config: &NodeConfig, seen: &Seen, own: u32) -> Result<(), DropReason> {
    let flags = policed(config, own);
    if flags == 0 && !connection::begins(frame, &seen.packet) {
        return Ok(());
    }
    let how = flags | OUTWARDS;
    conclude(judge(frame.skb, &seen.packet, own, IDENTITY_ANY, how))
}

/// Judges what comes to a pod. `is_hosts`: this node's own host sent it, see [`is_own_host`]. Such a packet always passes, unless
/// the pod's policies are for the node, too.
///
/// # Errors
/// `PolicyDenied`, `PolicyFragment`, `ConnectionsFull`, `Malformed`.
#[inline(always)]
pub fn may_enter(
    frame: Frame,
    config: &NodeConfig,
    endpoint: &EndpointValue,
    seen: &Seen,
    is_hosts: bool,
) -> Result<Admitted, DropReason> {
    if is_hosts && policed(config, endpoint.identity) & POLICED_HOST == 0 {
        return Ok(Admitted(()));
    }
    sent_to(frame, config, seen, endpoint.identity, seen.identity).map(Admitted)
}

/// Judges what comes to a pod of identity `own`.
#[inline(always)]
fn sent_to(
    frame: Frame,
    config: &NodeConfig,
    seen: &Seen,
    own: u32,
    other: u32,
) -> Result<(), DropReason> {
    let flags = policed(config, own);
    if flags == 0 && !connection::begins(frame, &seen.packet) {
        return Ok(());
    }
    conclude(judge(frame.skb, &seen.packet, own, other, flags))
}

/// Judges what the mesh sends to the host, where that is a workload itself.
///
/// # Errors
/// `PolicyDenied`, `PolicyFragment`, `Malformed`.
#[inline(always)]
pub fn may_enter_machine(frame: Frame, config: &NodeConfig, seen: &Seen) -> Result<(), DropReason> {
    match machine(
        frame,
        config,
        &seen.packet,
        &seen.packet.destination,
        || seen.identity,
    ) {
        0 => Ok(()),
        own => sent_to(frame, config, seen, own, seen.identity),
    }
}

/// Judges what the host itself sends into the mesh, where it is a workload.
///
/// # Errors
/// `PolicyDenied`, `PolicyFragment`, `Malformed`.
#[inline(always)]
pub fn machine_may_send(frame: Frame, config: &NodeConfig, seen: &Seen) -> Result<(), DropReason> {
    let receiver = || match frame.mark() & MARK_MASK {
        // The agent asks pods too, while its server is away.
        PROBE_MARK => IDENTITY_HEALTH,
        _ => ipcache(&seen.packet.destination).map_or(IDENTITY_WORLD, |found| found.identity),
    };
    match machine(frame, config, &seen.packet, &seen.packet.source, receiver) {
        0 => Ok(()),
        own => sent_by(frame, config, seen, own),
    }
}

/// Identity of the host, if it is a workload, the packet is one to be judged, and `address` is the host's; else 0. `other` gives
/// the identity of the packet's other end.
///
/// Of ICMP, only questions between workloads are judged. Nodes ask each other by it whether they live and what the path takes. Another
/// machine asks as a workload, but at the health address.
#[inline(always)]
fn machine(
    frame: Frame,
    config: &NodeConfig,
    packet: &Packet,
    address: &Words,
    other: impl FnOnce() -> u32,
) -> u32 {
    let own = INTERFACES
        .get_ptr(config.host_ifindex)
        .filter(|_| is_own_host(config, address))
        // SAFETY: one number, read at once.
        .map_or(0, |value| unsafe { (*value).identity });
    let is_exempt = own != 0
        && matches!(packet.protocol, PROTOCOL_ICMP | PROTOCOL_ICMPV6)
        && (!is_question(frame, packet)
            || other() <= RESERVED_IDENTITY_MAX
            || endpoint(address).is_some_and(|found| found.identity == IDENTITY_HEALTH));
    if is_exempt { 0 } else { own }
}

/// False for ICMP's echo replies and errors. The table lacks the agent's own probes, and the connections that a gateway hands on.
#[inline(always)]
fn is_question(frame: Frame, packet: &Packet) -> bool {
    let mut kind = 0_u8;
    // A later fragment is of no use without the first one.
    if packet.later_fragment || frame.load(packet.transport_offset, &mut kind).is_err() {
        return false;
    }
    match packet.protocol {
        PROTOCOL_ICMP => !matches!(kind, 0 | 3 | 11 | 12),
        _ => !matches!(kind, 1..=4 | 129),
    }
}

/// `POLICED_*` bits of an identity; one flag of the settings spares nodes without policies the question.
#[inline(always)]
fn policed(config: &NodeConfig, identity: u32) -> u32 {
    if config.flags & CONFIG_POLICY == 0 {
        return 0;
    }
    POLICED
        .get_ptr(identity)
        // SAFETY: one number, read at once.
        .map_or(0, |value| unsafe { (*value).flags })
}

#[inline(always)]
fn conclude(verdict: u32) -> Result<(), DropReason> {
    if verdict == PASSES {
        return Ok(());
    }
    Err(match verdict {
        FRAGMENT => DropReason::PolicyFragment,
        MALFORMED => DropReason::Malformed,
        FULL => DropReason::ConnectionsFull,
        _ => DropReason::PolicyDenied,
    })
}

/// Judges a packet for one pod, of identity `own`.
#[inline(never)]
fn judge(skb: *mut __sk_buff, packet: &Packet, own: u32, other: u32, how: u32) -> u32 {
    let Some(room) = Room::here() else {
        return MALFORMED;
    };
    room.packet = *packet;
    judge_held(skb, own, other, how)
}

/// As [`judge`], for the packet in [`Room`].
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn judge_held(skb: *mut __sk_buff, own: u32, other: u32, how: u32) -> u32 {
    let outwards = how & OUTWARDS != 0;
    let Some(Room {
        packet,
        policy_direction,
        connection,
        keys,
        ..
    }) = Room::here()
    else {
        return MALFORMED;
    };
    let packet = &*packet;
    *policy_direction = if outwards {
        DIRECTION_EGRESS
    } else {
        DIRECTION_INGRESS
    };
    let is_judged =
        how & (if outwards {
            POLICED_EGRESS
        } else {
            POLICED_INGRESS
        }) != 0;
    // A pod always reaches itself.
    if packet.source.equals(&packet.destination) {
        return PASSES;
    }
    if packet.later_fragment {
        // Without ports, the packet needs an entry for all ports, or a first fragment that has passed.
        return if !is_judged
            || connection.has_passed(packet, outwards)
            || keys.allow(packet, own, other, how, 0)
        {
            PASSES
        } else {
            FRAGMENT
        };
    }
    let Ok(place) = connection.find(Frame { skb }, packet, outwards) else {
        return MALFORMED;
    };
    if how & (POLICED_INGRESS | POLICED_EGRESS) == 0 {
        connection.note_begin(outwards);
        return PASSES;
    }
    let known = connection.known(place.is_first);
    let standing = connection::standing(known.flags, place, outwards);
    if is_judged
        && standing == Standing::Request
        && !keys.allow(packet, own, other, how, place.port)
    {
        return DENIED;
    }
    if connection.is_refused(place) {
        return FULL;
    }
    connection.note(place, outwards, standing, known);
    if packet.datagram != 0 {
        connection.note_datagram(packet);
    }
    PASSES
}

impl Room {
    /// This CPU's.
    #[inline(always)]
    pub fn here() -> Option<&'static mut Self> {
        // SAFETY: programs on one CPU do not interrupt each other here, and each function asks once.
        ROOM.get_ptr_mut(0).map(|room| unsafe { &mut *room })
    }

    /// The packet, and room to look its connection up.
    #[inline(always)]
    pub fn connection(&mut self) -> (&Packet, &mut Connection) {
        (&self.packet, &mut self.connection)
    }

    /// Identity of the packet's receiver.
    #[inline(always)]
    pub fn receiver(&mut self) -> u32 {
        identity_at(&mut self.keys.address, &self.packet.destination)
    }
}

impl Keys {
    #[inline(always)]
    fn allow(&mut self, packet: &Packet, own: u32, other: u32, how: u32, port: u16) -> bool {
        let outwards = how & OUTWARDS != 0;
        let (direction, other) = if outwards {
            let receiver = identity_at(&mut self.address, &packet.destination);
            (DIRECTION_EGRESS, receiver)
        } else {
            (DIRECTION_INGRESS, other)
        };
        if other == IDENTITY_HOST && (outwards || how & POLICED_HOST == 0) {
            return true;
        }
        self.policy.prefix_len_bits = POLICY_PORT_BITS;
        self.policy.own = own;
        let what =
            u32::from(direction) | (u32::from(packet.protocol) << 8) | (u32::from(port) << 16);
        if how & POLICED_DENIES != 0
            && self.name(packet, other, how, what | u32::from(DIRECTION_DENIES))
        {
            return false;
        }
        self.name(packet, other, how, what)
    }

    /// Whether an entry of one kind names the packet, by its other side, the cluster of that, or the range of the address there.
    /// `what`: see [`PolicyWords`].
    #[inline(always)]
    fn name(&mut self, packet: &Packet, other: u32, how: u32, what: u32) -> bool {
        let key = &mut self.policy;
        key.direction_protocol_port = what;
        key.other = other;
        if has_entry(key) {
            return true;
        }
        key.other = IDENTITY_ANY;
        if has_entry(key) {
            return true;
        }
        let cluster = all_of_cluster(other);
        if cluster != other {
            key.other = cluster;
            if has_entry(key) {
                return true;
            }
        }
        if how & POLICED_BLOCKS == 0 {
            return false;
        }
        let address = if how & OUTWARDS != 0 {
            &packet.destination
        } else {
            &packet.source
        };
        self.block.prefix_len_bits = BLOCK_BASE_BITS + 128;
        self.block.own = key.own;
        self.block.address = address.0;
        // SAFETY: same size and layout, weaker alignment.
        let block: &Key<[u32; 5]> = unsafe { &*core::ptr::from_ref(&self.block).cast() };
        let Some(range) = BLOCKS.get(block) else {
            return false;
        };
        key.other = range.other;
        if has_entry(key) {
            return true;
        }
        if other != IDENTITY_WORLD {
            return false;
        }
        key.direction_protocol_port = what | u32::from(DIRECTION_OUTSIDE);
        has_entry(key)
    }
}

#[inline(always)]
fn has_entry(key: &PolicyWords) -> bool {
    // SAFETY: same size and layout, weaker alignment.
    let key: &Key<[u32; 3]> = unsafe { &*core::ptr::from_ref(key).cast() };
    POLICIES
        .get(key)
        .is_some_and(|value| value.action == POLICY_ALLOW)
}

/// Identity of an address: of a pod, this node itself ([`IDENTITY_HOST`]), another node, or the world.
#[inline(always)]
fn identity_at(key: &mut AddressKey, address: &Words) -> u32 {
    if let Some(endpoint) = endpoint(address) {
        return if endpoint.flags & ENDPOINT_HOST == 0 {
            endpoint.identity
        } else {
            IDENTITY_HOST
        };
    }
    if let Some(value) = ipcache_in(key, address) {
        return value.identity;
    }
    match CONFIG.get(0) {
        Some(config) if is_underlay(config, address) => IDENTITY_HOST,
        _ => IDENTITY_WORLD,
    }
}

/// True for the node's own addresses: those on its side of the pair between host and pods, and of the underlay.
#[inline(always)]
pub fn is_own_host(config: &NodeConfig, address: &Words) -> bool {
    is_underlay(config, address)
        || endpoint(address).is_some_and(|endpoint| endpoint.flags & ENDPOINT_HOST != 0)
}

#[inline(always)]
fn is_underlay(config: &NodeConfig, address: &Words) -> bool {
    let family = if address.is_mapped() {
        Family::V4
    } else {
        Family::V6
    };
    let own = match family {
        Family::V4 => Words::from_value(&config.underlay_v4),
        Family::V6 => Words::from_value(&config.underlay_v6),
    };
    !own.is_zero() && own.equals(address)
}

//! Network policies: what may leave a pod, and what may enter one. A machine that is itself a workload counts as a pod.
//!
//! Every packet of the side that began a connection is evaluated, so that a changed policy counts for established connections,
//! too. Replies pass by the connection, which is [judged again](replies) after each change. The programs also note who began the
//! connections of pods without policies. Otherwise a first policy would not know it.

pub mod cleartext;
pub mod dns;
pub mod host;
pub mod identity;
pub mod proxy;
mod replies;

use aya_ebpf::bindings::__sk_buff;
use aya_ebpf::maps::lpm_trie::Key;
use clustermesh_ebpf_abi::{
    BLOCK_BASE_BITS, CONFIG_POLICY, DIRECTION_DENIES, DIRECTION_EGRESS, DIRECTION_INGRESS,
    DIRECTION_OUTSIDE, DropReason, EndpointValue, IDENTITY_ANY, IDENTITY_HEALTH, IDENTITY_HOST,
    IDENTITY_WORLD, MARK_MASK, NodeConfig, POLICED_BLOCKS, POLICED_DENIES, POLICED_EGRESS,
    POLICED_HOST, POLICED_INGRESS, POLICED_OBSERVED, POLICED_PEER_HOSTS, POLICED_PROXIED,
    POLICED_TO_HOST, POLICY_ALLOW, POLICY_PORT_BITS, PROBE_MARK, REFERRAL_PORT,
    RESERVED_IDENTITY_MAX, all_of_cluster,
};

use crate::conntrack::pod::{self, Standing};
use crate::egress::Entry;
use crate::lookup::{Keys, PolicyWords, endpoint, ipcache, is_own_host};
use crate::maps::{BLOCKS, CONFIG, INTERFACES, POLICED, POLICIES};
use crate::nat64;
use crate::packet::frame::Frame;
use crate::packet::parse::{PROTOCOL_ICMP, PROTOCOL_ICMPV6, PROTOCOL_TCP, Packet, Words};
use crate::scratch::{Scratch, Seen, receiver_identity};
use crate::verdict::Action;

/// Beside `POLICED_*` bits: the pod is the sender.
const IS_EGRESS: u32 = 1 << 31;

/// Results of [`enforce_policy`]: a function of the kernel returns a number.
const PASSES: u32 = 0;
const DENIED: u32 = 1;
const FRAGMENT: u32 = 2;
const MALFORMED: u32 = 3;
const FULL: u32 = 4;
const OVER_QUOTA: u32 = 5;
const FORGED: u32 = 6;
const REVOKED: u32 = 7;

/// Evaluates what a pod sends. Anything but [`Action::PASS`] has been the end of the packet's way.
///
/// # Errors
/// `PolicyDenied`, `PolicyFragment`, `ConnectionsFull`, `ConnectionQuota`, `Malformed`.
#[inline(always)]
pub fn may_leave(frame: Frame, config: &NodeConfig, seen: &Seen) -> Result<Action, DropReason> {
    sent_by(frame, seen, seen.identity, policed(config, seen.identity))
}

/// Evaluates what a pod of identity `own` sends. `flags` are its `POLICED_*` bits.
#[inline(always)]
fn sent_by(frame: Frame, seen: &Seen, own: u32, flags: u32) -> Result<Action, DropReason> {
    let action = match proxy::reply(frame, flags) {
        Action::PASS => proxy::leave(frame, flags, plain_egress(frame, seen, own, flags))?,
        redirected => redirected,
    };
    Ok(match action {
        Action::PASS => proxy::mtls::leave(frame, own, flags),
        other => other,
    })
}

/// The verdict of the entries that need no proxy.
#[inline(always)]
fn plain_egress(frame: Frame, seen: &Seen, own: u32, flags: u32) -> Result<(), DropReason> {
    if flags == 0 && !seen.packet.may_begin() {
        return Ok(());
    }
    let how = flags | IS_EGRESS;
    conclude(enforce_policy(frame.skb, own, IDENTITY_ANY, how))?;
    dns::redirect(frame, own, flags)
}

/// Evaluates what comes to a pod. `is_hosts`: this node's own host sent it, see [`is_own_host`]. Such a packet always passes, unless
/// the pod's policies are for the node, too.
///
/// # Errors
/// `PolicyDenied`, `PolicyFragment`, `ConnectionsFull`, `ConnectionQuota`, `Malformed`.
#[inline(always)]
pub fn may_enter(
    frame: Frame,
    config: &NodeConfig,
    endpoint: &EndpointValue,
    seen: &Seen,
    is_hosts: bool,
) -> Result<(), DropReason> {
    let flags = policed(config, endpoint.identity);
    // A pod that may not send to the node needs the conntrack entry for its replies.
    if is_hosts && flags & (POLICED_HOST | POLICED_TO_HOST) == 0 {
        return Ok(());
    }
    sent_to(frame, seen, endpoint.identity, flags)
}

/// Evaluates what comes to a pod of identity `own`. `flags` are its `POLICED_*` bits.
#[inline(always)]
fn sent_to(frame: Frame, seen: &Seen, own: u32, flags: u32) -> Result<(), DropReason> {
    if proxy::mtls::is_tunnel(frame, own, flags)? {
        return Ok(());
    }
    ingress(frame, seen, own, flags)
}

/// The verdict of the pod's ingress rules.
#[inline(always)]
pub fn ingress(frame: Frame, seen: &Seen, own: u32, flags: u32) -> Result<(), DropReason> {
    if flags & POLICED_PROXIED != 0 {
        return proxy::enter(frame, seen, own, flags);
    }
    if flags == 0 && !seen.packet.may_begin() {
        return Ok(());
    }
    conclude(enforce_policy(frame.skb, own, seen.identity, flags))
}

/// Evaluates what the mesh sends to the host, where that is a workload itself. It may set [`Seen::proxy_ifindex`].
///
/// ICMP with nodes is exempt, because they probe each other's health and path MTU with it. Other probes are allowed
/// but tracked, so that only their own replies and errors pass.
///
/// # Errors
/// `PolicyDenied`, `PolicyFragment`, `Malformed`.
#[inline(always)]
pub fn may_enter_machine(frame: Frame, config: &NodeConfig, seen: &Seen) -> Result<(), DropReason> {
    // A host that runs pods is spared the call.
    if INTERFACES.get_ptr(config.host_ifindex).is_none() {
        return Ok(());
    }
    let [a, b, c, d] = seen.packet.destination.0;
    let sender = seen.identity << 8 | u32::from(seen.packet.protocol);
    match machine_ingress(a, b, c, d, sender) {
        0 => Ok(()),
        found => sent_to(frame, seen, found as u32, (found >> 32) as u32),
    }
}

/// How a packet to that address of the host is evaluated: the host's identity in the lower half, its `POLICED_*` bits in
/// the upper one; 0 = not at all. `sender` is the protocol, and above it the sender's identity.
///
/// It is a global function, so that the verifier walks it once.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn machine_ingress(a: u32, b: u32, c: u32, d: u32, sender: u32) -> u64 {
    let Some(config) = CONFIG.get(0) else {
        return 0;
    };
    let address = Words([a, b, c, d]);
    let (own, is_icmp) = (machine(config, &address), is_icmp(sender as u8));
    if own == 0 || (is_icmp && is_node(sender >> 8)) {
        return 0;
    }
    let mut flags = policed(config, own);
    // Another machine probes as a workload, but at the health address.
    if is_icmp && endpoint(&address).is_some_and(|found| found.identity == IDENTITY_HEALTH) {
        flags &= POLICED_EGRESS;
    }
    u64::from(flags) << 32 | u64::from(own)
}

/// Evaluates what the host itself sends into the mesh, where it is a workload. For ICMP, see [`may_enter_machine`]. Anything
/// but [`Action::PASS`] has been the end of the packet's way.
///
/// # Errors
/// `PolicyDenied`, `PolicyFragment`, `Malformed`.
#[inline(always)]
pub fn machine_may_send(
    frame: Frame,
    config: &NodeConfig,
    seen: &Seen,
) -> Result<Action, DropReason> {
    let packet = &seen.packet;
    let own = machine(config, &packet.source);
    if own == 0 {
        return Ok(Action::PASS);
    }
    let mut flags = policed(config, own);
    if flags != 0 && is_icmp(packet.protocol) {
        let receiver = ipcache(&packet.destination).map_or(IDENTITY_WORLD, |found| found.identity);
        // A gateway reports errors about the connections that it forwards, which are not tracked as its own.
        if is_node(receiver) || Entry::of_quoted(frame, receiver).is_served() {
            return Ok(Action::PASS);
        }
        // The agent probes pods too, while its server is down.
        if frame.mark() & MARK_MASK == PROBE_MARK {
            flags &= POLICED_INGRESS;
        }
    } else if flags != 0 && asks_for_referral(frame, seen) {
        flags &= POLICED_INGRESS;
    }
    sent_by(frame, seen, own, flags)
}

/// Whether the agent asks a node for the servers. Without them, no policy could be taken back.
#[inline(always)]
fn asks_for_referral(frame: Frame, seen: &Seen) -> bool {
    seen.packet.protocol == PROTOCOL_TCP
        && u32::from_be(seen.ports) as u16 == REFERRAL_PORT
        && frame.mark() & MARK_MASK == PROBE_MARK
        && ipcache(&seen.packet.destination).is_some_and(|found| is_node(found.identity))
}

/// Identity of the host, if it is a workload and `address` is the host's; else 0.
#[inline(always)]
fn machine(config: &NodeConfig, address: &Words) -> u32 {
    INTERFACES
        .get_ptr(config.host_ifindex)
        .filter(|_| is_own_host(config, address))
        // SAFETY: one number, read at once.
        .map_or(0, |value| unsafe { (*value).identity })
}

#[inline(always)]
const fn is_icmp(protocol: u8) -> bool {
    matches!(protocol, PROTOCOL_ICMP | PROTOCOL_ICMPV6)
}

#[inline(always)]
const fn is_node(identity: u32) -> bool {
    identity <= RESERVED_IDENTITY_MAX && identity != IDENTITY_WORLD
}

/// `POLICED_*` bits of an identity; one flag of the settings spares nodes without policies the question.
#[inline(always)]
pub fn policed(config: &NodeConfig, identity: u32) -> u32 {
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
        OVER_QUOTA => DropReason::ConnectionQuota,
        FORGED => DropReason::TunnelForgedIdentity,
        REVOKED => DropReason::PolicyRevoked,
        _ => DropReason::PolicyDenied,
    })
}

/// Evaluates the packet in [`Scratch`] for one pod, of identity `own`.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn enforce_policy(skb: *mut __sk_buff, own: u32, other: u32, how: u32) -> u32 {
    let is_egress = how & IS_EGRESS != 0;
    let Some(Scratch {
        seen,
        policy_direction,
        denied_port,
        is_open,
        connection,
        ..
    }) = Scratch::here()
    else {
        return MALFORMED;
    };
    let packet = &seen.packet;
    *is_open = 0;
    *policy_direction = if is_egress {
        DIRECTION_EGRESS
    } else {
        DIRECTION_INGRESS
    };
    let is_enforced =
        how & (if is_egress {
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
        return if !is_enforced
            || connection.has_passed(packet, is_egress)
            || (policy_allows(own, other, how, 0) != 0 && identity::allows(seen, own, how, 0))
        {
            PASSES
        } else {
            FRAGMENT
        };
    }
    let Ok(place) = pod::find(Frame { skb }, is_egress) else {
        return MALFORMED;
    };
    if how & (POLICED_INGRESS | POLICED_EGRESS | POLICED_OBSERVED) == 0 {
        connection.note_begin(is_egress, other);
        return PASSES;
    }
    let known = connection.known(place.is_first);
    let standing = pod::standing(known.flags, place, is_egress);
    *is_open = connection.is_open(place, known).into();
    // Both ends must learn that a denied connection is over. After lost data, that takes an RST, a challenge ACK and another RST.
    // Under L7 rules the denial is what leads a packet to the proxy.
    let is_judged = if known.is_under_rules() {
        true
    } else if connection.has_ended(place, known) {
        replies::policy_has_data(skb) != 0
    } else {
        *is_open == 0 || !connection.is_reset()
    };
    let mut is_revoked = false;
    if standing == Standing::Reply {
        is_revoked = is_judged
            && connection.can_be_judged(place, known)
            && replies::policy_still_allows(own, how) == 0;
    } else {
        connection.set_client(other);
    }
    if is_enforced && is_judged && standing == Standing::Request {
        if policy_allows(own, other, how, place.port.into()) == 0 {
            *denied_port = place.port;
            return DENIED;
        }
        if !identity::allows(seen, own, how, place.port.into()) {
            return FORGED;
        }
    }
    match connection.admit(place) {
        Ok(()) => {}
        // A refused probe would make the kubelet restart the pod.
        Err(_) if other == IDENTITY_HOST => {}
        Err(DropReason::ConnectionsFull) => return FULL,
        Err(_) => return OVER_QUOTA,
    }
    // A denied reply renews the entry too. Otherwise the flow would go on after its expiry, as one of the other side.
    connection.note(place, is_egress, standing, known);
    if is_revoked {
        return REVOKED;
    }
    if packet.datagram != 0 {
        return policy_note_datagram(how);
    }
    PASSES
}

/// Lets the later fragments of the packet in [`Scratch`] pass. It is a stage, because all paths through conntrack lead here.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn policy_note_datagram(how: u32) -> u32 {
    let Some(Scratch {
        seen, connection, ..
    }) = Scratch::here()
    else {
        return MALFORMED;
    };
    connection.note_datagram(&seen.packet, how & IS_EGRESS != 0);
    PASSES
}

/// Not 0: the entries allow the packet in [`Scratch`]. It is a stage, because many paths through conntrack lead here.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn policy_allows(own: u32, other: u32, how: u32, port: u32) -> u32 {
    let other = if how & IS_EGRESS == 0 {
        other
    } else {
        receiver_identity()
    };
    let Some(Scratch { seen, keys, .. }) = Scratch::here() else {
        return 0;
    };
    let (protocol, port) = nat64::as_seen_by_pod(seen, how & IS_EGRESS != 0, port as u16);
    keys.allow(&seen.packet, own, other, how, (protocol, port))
        .into()
}

impl Keys {
    #[inline(always)]
    fn allow(
        &mut self,
        packet: &Packet,
        own: u32,
        other: u32,
        how: u32,
        (protocol, port): (u8, u16),
    ) -> bool {
        let direction = if how & IS_EGRESS == 0 {
            DIRECTION_INGRESS
        } else {
            DIRECTION_EGRESS
        };
        if other == IDENTITY_HOST && host::is_host_exempt(how, port.into()) != 0 {
            return true;
        }
        self.policy.prefix_len_bits = POLICY_PORT_BITS;
        self.policy.own = own;
        let what = u32::from(direction) | (u32::from(protocol) << 8) | (u32::from(port) << 16);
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
        let other = if how & POLICED_PEER_HOSTS == 0 {
            other
        } else {
            host::policy_host(other, how)
        };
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
        let address = if how & IS_EGRESS != 0 {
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

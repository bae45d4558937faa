//! From what a program decided to what the kernel does with the packet, and to the counters and flow records.

pub mod repeats;

use aya_ebpf::bindings::{__sk_buff, TC_ACT_REDIRECT, TC_ACT_SHOT, TC_ACT_UNSPEC};
use aya_ebpf::helpers::generated::bpf_ktime_get_ns;
use clustermesh_ebpf_abi::{
    CONFIG_ENCRYPT_NODES, CONFIG_FLOWS, CONFIG_FLOWS_BRIEF, CONFIG_STRICT, DropReason, FlowRecord,
    NodeConfig, SentValue, TrafficPath, VERDICT_DROPPED, VERDICT_FORWARDED, WireTraffic,
};

use crate::maps::{CONFIG, DROPS, FLOWS, NODE_SENT, TRAFFIC};
use crate::packet::frame::Frame;
use crate::packet::parse::{PROTOCOL_ICMP, PROTOCOL_ICMPV6, PROTOCOL_TCP, PROTOCOL_UDP, Packet};
use crate::policy::Room;
use crate::verdict::repeats::Fingerprint;

/// A program's decision, as a plain number. An enum with contents has undefined bytes where a variant has none, and the
/// verifier does not let them be moved.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Action(u32);

/// In [`Action`], above the number of a `TrafficPath`.
const FORWARDED: u32 = 1 << 8;
/// The same above the number of a `DropReason`.
const ANSWERED: u32 = 1 << 9;
/// The same above the number of a `DropReason`, if nothing is sent.
const REFUSED: u32 = 1 << 10;
const NUMBER_MASK: u32 = 0xff;

impl Action {
    /// Not ours: the kernel goes on as if no program were there. Not counted.
    pub const PASS: Self = Self(0);
    /// Link-scoped packets that lead nowhere here: dropped without being counted.
    pub const IGNORE: Self = Self(1);

    /// Redirected. The helpers fail for unknown flags only, so their result is not carried around.
    #[inline(always)]
    pub const fn forward(path: TrafficPath) -> Self {
        Self(FORWARDED | path as u32)
    }

    /// Refused, and the packet turned into the answer to its sender, which was redirected.
    #[inline(always)]
    pub const fn answer(reason: DropReason) -> Self {
        Self(ANSWERED | reason as u32)
    }

    #[inline(always)]
    const fn of(outcome: Result<Self, DropReason>) -> Self {
        match outcome {
            Ok(action) => action,
            Err(reason) => Self(REFUSED | reason as u32),
        }
    }
}

/// Facts about the packet that is being handled. Flow records are made of them.
pub struct Seen {
    /// Inner packet, as far as it was parsed.
    pub packet: Packet,
    /// Identity of its sender.
    pub identity: u32,
    /// Ports as they stand in the packet; 0 where there are none or nobody listens.
    pub ports: u32,
    /// How it was sent on.
    pub sent: Action,
    /// Why it is not sent on.
    pub refused: DropReason,
    /// Largest packet that the path to its receiver takes, if this one is longer.
    pub path_mtu_bytes: u32,
}

impl Seen {
    /// Nothing yet.
    pub const EMPTY: Self = Self {
        packet: Packet::EMPTY,
        identity: 0,
        ports: 0,
        sent: Action::PASS,
        refused: DropReason::Malformed,
        path_mtu_bytes: 0,
    };

    /// Copies these facts to [`Room`], where the flow record is made, if one is wanted.
    #[inline(always)]
    pub fn hold(&self, config: &NodeConfig) {
        if config.flags & CONFIG_FLOWS != 0
            && let Some(room) = Room::here()
        {
            room.packet = self.packet;
            room.identity = self.identity;
            room.ports = self.ports;
            room.is_held = 1;
        }
    }

    /// Reads the packet's ports, and its flags or type, if flow records are wanted.
    #[inline(always)]
    pub fn read_ports(&mut self, config: &NodeConfig, frame: Frame) {
        if config.flags & CONFIG_FLOWS != 0 && !self.packet.later_fragment {
            let protocol = self.packet.protocol.into();
            let found = transport(frame.skb, self.packet.transport_offset, protocol);
            self.ports = found as u32;
            self.packet.flags_or_type = (found >> 32) as u8;
        }
    }
}

/// Reads the parts of a transport header that flow records show. The lower 32 bits are the ports as they stand there,
/// above them is [`FlowRecord::flags_or_type`]. A packet that is cut off is forwarded like any other; its record shows
/// nothing of this.
///
/// It has a symbol of its own, so that the verifier walks it once, and not for every state in which programs call it.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn transport(skb: *mut __sk_buff, offset: u32, protocol: u32) -> u64 {
    let frame = Frame { skb };
    let mut words = [0_u32; 4];
    match protocol as u8 {
        PROTOCOL_TCP if frame.load(offset, &mut words).is_ok() => {
            u64::from(words[0]) | (u64::from((words[3] >> 8) as u8) << 32)
        }
        PROTOCOL_UDP if frame.load(offset, &mut words[0]).is_ok() => words[0].into(),
        PROTOCOL_ICMP | PROTOCOL_ICMPV6 if frame.load(offset, &mut words[0]).is_ok() => {
            u64::from(words[0] as u8) << 32
        }
        _ => 0,
    }
}

/// The node's settings.
///
/// # Errors
/// `NotConfigured` until user space has written them (cluster id 0 is none).
#[inline(always)]
pub fn config() -> Result<&'static NodeConfig, DropReason> {
    let config = CONFIG.get(0).ok_or(DropReason::NotConfigured)?;
    if config.cluster_id == 0 {
        return Err(DropReason::NotConfigured);
    }
    Ok(config)
}

/// True if anything depends on encryption.
#[inline(always)]
pub fn is_guarded(config: &NodeConfig) -> bool {
    config.flags & (CONFIG_STRICT | CONFIG_ENCRYPT_NODES) != 0
        || config.wireguard_ifindexes[0] != 0
        || config.wireguard_ifindexes[1] != 0
}

/// Counts, records and translates a program's outcome.
#[inline(always)]
pub fn conclude(hook: u8, seen: &Seen, outcome: Result<Action, DropReason>) -> i32 {
    let bytes = seen.packet.length_bytes;
    settle(Action::of(outcome), bytes, |verdict, number| {
        record(hook, seen, verdict, number);
    })
}

/// As [`conclude`], for a program that has called [`Seen::hold`] whenever it learnt something. The verifier walks the
/// code again for every difference in `seen`, up to the last read of it. Long programs take half as many steps this
/// way.
#[inline(always)]
pub fn conclude_held(hook: u8, seen: &Seen, outcome: Result<Action, DropReason>) -> i32 {
    settle_held(hook.into(), Action::of(outcome).0, seen.packet.length_bytes)
}

/// It has a symbol of its own, so that the verifier walks it once, and not for every outcome.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn settle_held(hook: u32, action: u32, bytes: u32) -> i32 {
    settle(Action(action), bytes, |verdict, number| {
        if CONFIG
            .get(0)
            .is_some_and(|config| config.flags & CONFIG_FLOWS != 0)
        {
            record_held(hook, verdict.into(), number);
        }
    })
}

#[inline(always)]
fn settle(Action(decided): Action, bytes: u32, record: impl FnOnce(u8, u32)) -> i32 {
    let number = decided & NUMBER_MASK;
    let (verdict, action) = if decided == Action::PASS.0 {
        // Any other verdict would end the chain: programs and filters of others behind this one would never run.
        return TC_ACT_UNSPEC;
    } else if decided & FORWARDED != 0 {
        count_traffic(number, bytes);
        (VERDICT_FORWARDED, TC_ACT_REDIRECT)
    } else if decided & ANSWERED != 0 {
        count_drop(number);
        (VERDICT_DROPPED, TC_ACT_REDIRECT)
    } else if decided & REFUSED != 0 {
        count_drop(number);
        (VERDICT_DROPPED, TC_ACT_SHOT)
    } else {
        return TC_ACT_SHOT;
    };
    record(verdict, number);
    action
}

/// Counts a packet between this node and another as it went over the wire.
#[inline(always)]
pub fn count_wire(kind: WireTraffic, bytes: u32) {
    count_traffic(kind as u32, bytes);
}

/// Counts bytes sent to a node for the share of them that went encrypted.
#[inline(always)]
pub fn count_sent(node_index: u32, is_encrypted: bool, bytes: u32) {
    let bytes = u64::from(bytes);
    let (encrypted_bytes, clear_bytes) = if is_encrypted { (bytes, 0) } else { (0, bytes) };
    if let Some(value) = NODE_SENT.get_ptr_mut(node_index) {
        // SAFETY: this CPU's share; programs on one CPU do not interrupt each other here.
        unsafe {
            (*value).encrypted_bytes += encrypted_bytes;
            (*value).clear_bytes += clear_bytes;
        }
        return;
    }
    let first = SentValue {
        encrypted_bytes,
        clear_bytes,
    };
    // If another CPU has just made the entry, this writes our share. Without memory the packet is not counted.
    let _ = NODE_SENT.insert(node_index, first, 0);
}

#[inline(always)]
fn count_traffic(slot: u32, bytes: u32) {
    if let Some(value) = TRAFFIC.get_ptr_mut(slot) {
        // SAFETY: this CPU's slot; programs on one CPU do not interrupt each other here.
        unsafe {
            (*value).packets += 1;
            (*value).bytes += u64::from(bytes);
        }
    }
}

/// Counts a packet that is dropped for a `DropReason`.
#[inline(always)]
pub fn count_drop(reason: u32) {
    if let Some(value) = DROPS.get_ptr_mut(reason) {
        // SAFETY: as above.
        unsafe { *value += 1 };
    }
}

/// A function of its own for the kernel, so that its stack is not the programs', too.
#[inline(never)]
fn record(hook: u8, seen: &Seen, verdict: u8, path_or_reason: u32) {
    let Some(config) = CONFIG.get(0) else { return };
    if config.flags & CONFIG_FLOWS != 0 {
        seen.hold(config);
        record_held(hook.into(), verdict.into(), path_or_reason);
    }
}

/// Makes a flow record of what is in [`Room`]. The verifier walks it once, as it does not depend on who calls it.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn record_held(hook: u32, verdict: u32, path_or_reason: u32) -> u32 {
    let Some(room) = Room::here() else { return 0 };
    // Flow records may have been switched on while the packet was on its way.
    if room.is_held == 0 {
        return 0;
    }
    room.is_held = 0;
    let is_forwarded = verdict == u32::from(VERDICT_FORWARDED);
    let fingerprint = Fingerprint::of(room, hook, path_or_reason);
    let is_brief = CONFIG
        .get(0)
        .is_some_and(|config| config.flags & CONFIG_FLOWS_BRIEF != 0);
    if is_forwarded && is_brief && fingerprint.is_recorded() {
        return 0;
    }
    let receiver = room.receiver();
    // A full ring loses records, never packets.
    let Some(mut entry) = FLOWS.reserve::<FlowRecord>(0) else {
        room.lost = room.lost.saturating_add(1);
        return 0;
    };
    let record = entry.as_mut_ptr();
    let is_policys = verdict == u32::from(VERDICT_DROPPED)
        && (path_or_reason == DropReason::PolicyDenied as u32
            || path_or_reason == DropReason::PolicyFragment as u32);
    let ports = room.ports.to_ne_bytes();
    // SAFETY: the entry has the record's size, and every field is written. Addresses start at a multiple of 4.
    unsafe {
        (*record).time_ns = bpf_ktime_get_ns();
        *(&raw mut (*record).source).cast::<[u32; 4]>() = room.packet.source.0;
        *(&raw mut (*record).destination).cast::<[u32; 4]>() = room.packet.destination.0;
        (*record).source_identity = room.identity;
        (*record).path_or_reason = path_or_reason as u16;
        (*record).flags_or_type = room.packet.flags_or_type;
        (*record).lost_before = room.lost;
        (*record).length_bytes = room.packet.length_bytes;
        (*record).source_port_be = [ports[0], ports[1]];
        (*record).destination_port_be = [ports[2], ports[3]];
        (*record).protocol = room.packet.protocol;
        (*record).hook = hook as u8;
        (*record).verdict = verdict as u8;
        (*record).policy_direction = if is_policys { room.policy_direction } else { 0 };
        (*record).destination_identity = receiver;
    }
    entry.submit(0);
    room.lost = 0;
    if is_forwarded {
        fingerprint.note();
    }
    1
}

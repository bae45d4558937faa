//! From what a program decided to what the kernel does with the packet, and to the counters and flow records.

pub mod failures;
pub mod repeats;

use aya_ebpf::bindings::{TC_ACT_OK, TC_ACT_REDIRECT, TC_ACT_SHOT, TC_ACT_UNSPEC};
use aya_ebpf::helpers::generated::bpf_ktime_get_ns;
use clustermesh_ebpf_abi::{
    Address, CONFIG_DESTINATIONS, CONFIG_ENCRYPT_NODES, CONFIG_FLOWS, CONFIG_FLOWS_BRIEF,
    CONFIG_STRICT, DropReason, FLOW_MOVED, FlowRecord, HOOK_FROM_PROBE, NodeConfig, SentValue,
    TRAFFIC_MOVED_SLOT, TrafficPath, VERDICT_DROPPED, VERDICT_FORWARDED, WireTraffic,
};

use crate::maps::{CONFIG, DESTINATIONS, DROPS, FLOWS, NODE_SENT, TRAFFIC};
use crate::packet::parse::{PROTOCOL_TCP, PROTOCOL_UDP};
use crate::scratch::{Scratch, Seen, receiver_identity};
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
/// Beside [`FORWARDED`]: the kernel does the forwarding.
const PASSED_ON: u32 = 1 << 11;
const NUMBER_MASK: u32 = 0xff;

impl Action {
    /// Not ours: the kernel goes on as if no program were there. Not counted.
    pub const PASS: Self = Self(0);
    /// Dropped without being counted, as link-scoped packets that lead nowhere here.
    pub const IGNORE: Self = Self(1);
    /// Redirected by a NAT stage. The program that forwards it next counts it.
    pub const REDIRECTED: Self = Self(2);
    /// Rewritten by a NAT stage for the host's stack, past the tc filters of others. Not counted.
    pub const TO_STACK: Self = Self(3);
    /// For a pod or the host of this node: [`crate::pipeline::inbound`] goes on.
    pub const ARRIVED: Self = Self(4);

    /// Runs the next stage, unless this one has ended the packet's way.
    #[inline(always)]
    pub fn then(self, next: impl FnOnce() -> Self) -> Self {
        if self == Self::PASS { next() } else { self }
    }

    /// Redirected. The helpers fail for unknown flags only, so their result is not carried around.
    #[inline(always)]
    pub const fn forward(path: TrafficPath) -> Self {
        Self(FORWARDED | path as u32)
    }

    /// Counted as forwarded, but left to the kernel. Only [`conclude_chained`] knows it.
    #[inline(always)]
    pub const fn pass_on(path: TrafficPath) -> Self {
        Self::forward(path).passed_on()
    }

    /// Turns [`Self::forward`] into [`Self::pass_on`].
    #[inline(always)]
    pub const fn passed_on(self) -> Self {
        Self(PASSED_ON | self.0)
    }

    /// Refused, and the packet turned into the answer to its sender, which was redirected.
    #[inline(always)]
    pub const fn answer(reason: DropReason) -> Self {
        Self(ANSWERED | reason as u32)
    }

    /// Dropped and counted.
    #[inline(always)]
    pub const fn refuse(reason: DropReason) -> Self {
        Self(REFUSED | reason as u32)
    }

    /// An error is a drop.
    #[inline(always)]
    pub const fn of(outcome: Result<Self, DropReason>) -> Self {
        match outcome {
            Ok(action) => action,
            Err(reason) => Self::refuse(reason),
        }
    }

    /// From the result of a [stage](crate::scratch::stage).
    #[inline(always)]
    pub const fn of_stage(number: u32) -> Self {
        Self(number)
    }

    /// As the result of a stage: the verifier lets global functions return only numbers.
    #[inline(always)]
    pub const fn number(self) -> u32 {
        self.0
    }

    /// True if the packet was turned into the answer to its sender.
    #[inline(always)]
    pub const fn is_answer(self) -> bool {
        self.0 & ANSWERED != 0
    }

    /// True if the packet was forwarded or answered.
    #[inline(always)]
    pub const fn is_sent(self) -> bool {
        self.0 & (FORWARDED | ANSWERED) != 0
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

/// Ends every tc program: counts and records its decision, and returns the `TC_ACT_*` value for it.
#[inline(always)]
pub fn conclude(hook: u8, action: Action) -> i32 {
    if action.0 & (FORWARDED | ANSWERED | REFUSED) == 0 {
        return uncounted(action);
    }
    account(hook.into(), action.0);
    if action.is_sent() {
        TC_ACT_REDIRECT
    } else {
        TC_ACT_SHOT
    }
}

/// As [`conclude`], for programs at the interfaces of another CNI plugin.
#[inline(always)]
pub fn conclude_chained(hook: u8, action: Action) -> i32 {
    let verdict = conclude(hook, action);
    if action.0 & PASSED_ON == 0 {
        verdict
    } else {
        TC_ACT_UNSPEC
    }
}

/// As [`conclude`], for programs that run NAT stages only.
#[inline(always)]
pub const fn uncounted(action: Action) -> i32 {
    match action {
        // Any other verdict would end the chain: programs and filters of others behind this one would never run.
        Action::PASS => TC_ACT_UNSPEC,
        Action::REDIRECTED => TC_ACT_REDIRECT,
        Action::TO_STACK => TC_ACT_OK,
        _ => TC_ACT_SHOT,
    }
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn account(hook: u32, action: u32) -> u32 {
    let (Some(scratch), Some(config)) = (Scratch::here(), CONFIG.get(0)) else {
        return 0;
    };
    let number = action & NUMBER_MASK;
    let is_forwarded = action & FORWARDED != 0;
    if is_forwarded {
        let packet = &scratch.seen.packet;
        count_traffic(number, packet.length_bytes);
        // If echoes or the agent's handshakes counted, probes would keep their own targets in use.
        if config.flags & CONFIG_DESTINATIONS != 0
            && hook != u32::from(HOOK_FROM_PROBE)
            && (number == TrafficPath::TunnelOut as u32 || number == TrafficPath::DirectOut as u32)
            && (packet.protocol == PROTOCOL_TCP || packet.protocol == PROTOCOL_UDP)
        {
            note_destination(config, packet.destination.as_key());
        }
    } else {
        count_drop(number);
        failures::note_denial(number);
        failures::note_denied_connection(number);
    }
    if config.flags & CONFIG_FLOWS == 0 {
        return 0;
    }
    record(&scratch.seen, config, hook, is_forwarded, number).into()
}

/// Tells the agent that an address is in use. If the map is full, a later packet does so.
#[inline(always)]
pub fn note_destination(config: &NodeConfig, address: &Address) {
    if config.flags & CONFIG_DESTINATIONS != 0 && DESTINATIONS.get_ptr(address).is_none() {
        let _full = DESTINATIONS.insert(address, &1_u32, 0);
    }
}

/// Counts a packet between this node and another as it went over the wire.
#[inline(always)]
pub fn count_wire(kind: WireTraffic, bytes: u32) {
    count_traffic(kind as u32, bytes);
}

/// Counts a SYN that goes to another backend, and marks its flow record. For an external client, the next program writes that.
#[inline(always)]
pub fn count_move(backend: &[u32; 4], ports: u32) {
    count_traffic(TRAFFIC_MOVED_SLOT, 0);
    if let Some(scratch) = Scratch::here() {
        scratch.moved = backend[3] ^ ports;
    }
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
pub fn count_traffic(slot: u32, bytes: u32) {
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

/// Writes a flow record; false if it would repeat one, or the ring is full.
#[inline(always)]
fn record(
    seen: &Seen,
    config: &NodeConfig,
    hook: u32,
    is_forwarded: bool,
    path_or_reason: u32,
) -> bool {
    let fingerprint = Fingerprint::of(seen, hook, path_or_reason);
    let is_brief = config.flags & CONFIG_FLOWS_BRIEF != 0;
    if is_forwarded && is_brief && fingerprint.is_recorded() {
        return false;
    }
    let is_written = flow_write(
        hook,
        is_forwarded.into(),
        path_or_reason,
        receiver_identity(),
    ) != 0;
    if is_written && is_forwarded {
        fingerprint.note();
    }
    is_written
}

/// A stage, or the verifier would walk the whole record once for each way to it.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn flow_write(hook: u32, is_forwarded: u32, path_or_reason: u32, receiver: u32) -> u32 {
    Scratch::here().map_or(0, |scratch| {
        write(scratch, hook, is_forwarded != 0, path_or_reason, receiver).into()
    })
}

#[inline(always)]
fn write(
    scratch: &mut Scratch,
    hook: u32,
    is_forwarded: bool,
    path_or_reason: u32,
    receiver: u32,
) -> bool {
    let seen = &scratch.seen;
    // A full ring loses records, never packets.
    let Some(mut entry) = FLOWS.reserve::<FlowRecord>(0) else {
        scratch.lost = scratch.lost.saturating_add(1);
        return false;
    };
    let record = entry.as_mut_ptr();
    let is_policys = !is_forwarded
        && (path_or_reason == DropReason::PolicyDenied as u32
            || path_or_reason == DropReason::PolicyFragment as u32);
    let ports = seen.ports.to_ne_bytes();
    let mut remark = 0;
    if scratch.moved != 0 && scratch.moved == seen.packet.destination.0[3] ^ seen.ports {
        (scratch.moved, remark) = (0, FLOW_MOVED);
    }
    // SAFETY: the entry has the record's size, and every field is written. Addresses start at a multiple of 4.
    unsafe {
        (*record).time_ns = bpf_ktime_get_ns();
        *(&raw mut (*record).source).cast::<[u32; 4]>() = seen.packet.source.0;
        *(&raw mut (*record).destination).cast::<[u32; 4]>() = seen.packet.destination.0;
        (*record).source_identity = seen.identity;
        (*record).path_or_reason = path_or_reason as u16;
        (*record).flags_or_type = seen.packet.flags_or_type;
        (*record).lost_before = scratch.lost;
        (*record).length_bytes = seen.packet.length_bytes;
        (*record).source_port_be = [ports[0], ports[1]];
        (*record).destination_port_be = [ports[2], ports[3]];
        (*record).protocol = seen.packet.protocol;
        (*record).hook = hook as u8;
        (*record).verdict = if is_forwarded {
            // Arithmetic spares the verifier a branch.
            VERDICT_FORWARDED + clustermesh_ebpf_abi::VERDICT_AUDITED * (seen.is_audited as u8 & 1)
        } else {
            VERDICT_DROPPED
        };
        (*record).policy_direction = if is_policys {
            scratch.policy_direction
        } else {
            remark
        };
        (*record).destination_identity = receiver;
    }
    entry.submit(0);
    scratch.lost = 0;
    true
}

//! Finds packets whose flow record would repeat one that this CPU has just written.
//!
//! The agent joins such records to one flow anyway. Writing and reading them would cost a sixth of the packet rate.

use aya_ebpf::helpers::generated::bpf_jiffies64;
use aya_ebpf::macros::map;
use aya_ebpf::maps::PerCpuArray;

use crate::packet::parse::PROTOCOL_TCP;
use crate::packet::transport::{TCP_FIN, TCP_RST, TCP_SYN};
use crate::scratch::Seen;

/// Fingerprints of the latest flow records; as in [`crate::scratch`].
#[map]
static RECORDED: PerCpuArray<u64> = PerCpuArray::with_max_entries(RECORDED_MAX, 0);

/// Bits of a fingerprint that choose its place.
const PLACE_BITS: u32 = 12;
/// Fingerprints that a CPU remembers. If two want one place, both packets are recorded.
const RECORDED_MAX: u32 = 1 << PLACE_BITS;
/// A fingerprint counts for 32 ticks of the kernel at most: 32 to 320 ms, by how the kernel was built.
const TICKS_BITS: u32 = 5;
/// 2^64 divided by the golden ratio. Multiplying by it carries every bit into the highest ones.
const SPREAD: u64 = 0x9e37_79b9_7f4a_7c15;

/// A hash of a forwarded packet at one time: its ends, its path, and whether it begins or ends something.
#[derive(Clone, Copy)]
pub struct Fingerprint(u64);

impl Fingerprint {
    #[inline(always)]
    pub fn of(seen: &Seen, hook: u32, path: u32) -> Self {
        let packet = &seen.packet;
        let kind = if packet.protocol == PROTOCOL_TCP {
            packet.flags_or_type & (TCP_SYN | TCP_FIN | TCP_RST)
        } else {
            packet.flags_or_type
        };
        let what = u32::from(packet.protocol) | u32::from(kind) << 8 | hook << 16 | path << 24;
        let ([a, b, c, d], [e, f, g, h]) = (packet.source.0, packet.destination.0);
        // SAFETY: takes nothing.
        let time = Self(unsafe { bpf_jiffies64() } >> TICKS_BITS).with(0, 0);
        let ends = time.with(a, b).with(c, d).with(e, f).with(g, h);
        ends.with(seen.ports, what)
    }

    #[inline(always)]
    const fn with(self, low: u32, high: u32) -> Self {
        let word = (high as u64) << 32 | low as u64;
        Self((self.0.rotate_left(29) ^ word).wrapping_mul(SPREAD))
    }

    #[inline(always)]
    const fn place(self) -> u32 {
        (self.0 >> (u64::BITS - PLACE_BITS)) as u32
    }

    /// True if a record was written for it.
    #[inline(always)]
    pub fn is_recorded(self) -> bool {
        RECORDED
            .get(self.place())
            .is_some_and(|held| *held == self.0)
    }

    /// Notes that a record was written for it.
    #[inline(always)]
    pub fn note(self) {
        if let Some(held) = RECORDED.get_ptr_mut(self.place()) {
            // SAFETY: this CPU's slot; programs on one CPU do not interrupt each other here.
            unsafe { *held = self.0 };
        }
    }
}

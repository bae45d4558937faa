//! Quotas in the conntrack table, so that one namespace cannot lock out or evict the connections of others.
//!
//! Each namespace with pods on the node has a *slot*. The programs count in it whenever they make or delete an entry. Packets
//! that find their entry cost nothing.
//!
//! * **Established TCP connections** are counted. At the slot's ceiling, new ones are refused. The entry's
//!   [`tag`](crate::ConnectionValue::tag) names its slot.
//! * **Entries of the LRU map** vanish unnoticed, so the quota is a rate. Entries beyond it go to an overflow map, where they can
//!   evict only others that were beyond a quota.
//!
//! The counts are not atomic, and the agent deletes entries too. It therefore counts the entries regularly, and moves each ceiling
//! by the error. No word has two writers: the programs own [`QuotaUsage`], and the agent owns slots and ceilings.

use crate::{CONNECTION_IDLE_SECONDS, CONNECTIONS_MAX, LOCAL_ENDPOINTS_MAX};

/// The slot of entries that no quota covers.
pub const QUOTA_SLOT_NONE: u32 = 0;
/// The slot of all established NAT entries. Beyond its ceiling they stay in the LRU map.
pub const QUOTA_SLOT_NAT: u32 = 1;
/// The first slot of a namespace.
pub const QUOTA_SLOT_FIRST: u32 = 2;
/// Number of slots: enough if every pod has a namespace of its own.
pub const QUOTA_SLOTS: u32 = QUOTA_SLOT_FIRST + LOCAL_ENDPOINTS_MAX;

/// Entries that a namespace may add to the LRU map at once.
pub const QUOTA_BURST_ENTRIES: u32 = 1 << 15;
/// Entries that it may add in each further second.
pub const QUOTA_ENTRIES_PER_SECOND: u32 = 1 << 9;
/// Entries of the overflow map.
pub const OVERFLOW_MAX: u32 = 1 << 16;

/// The programs' counts for one slot (array map).
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct QuotaUsage {
    /// Established entries that were made, less those that were deleted. It wraps around.
    pub established: u32,
    /// LRU entries that the rate has not paid for yet: the level of a leaky bucket.
    pub recent_entries: u32,
    /// When the bucket leaked last, seconds since the machine started.
    pub leaked_seconds: u32,
    /// Entries that went to the overflow map. It wraps around.
    pub overflowed: u32,
}

impl QuotaUsage {
    /// Whether another established entry fits. A `ceiling` of 0 is none.
    #[must_use]
    #[inline(always)]
    pub const fn is_below(&self, ceiling: u32) -> bool {
        ceiling == 0 || self.established.wrapping_sub(ceiling).cast_signed() < 0
    }
}

const _: () = assert!(size_of::<QuotaUsage>() == 16);
// The kernel evicts from the inactive half of an LRU map. One namespace must not turn that over before an idle entry expires.
const _: () = assert!(
    QUOTA_BURST_ENTRIES + QUOTA_ENTRIES_PER_SECOND * CONNECTION_IDLE_SECONDS < CONNECTIONS_MAX / 2
);

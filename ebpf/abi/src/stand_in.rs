//! Stand-in addresses of pods, for clusters with the same pod range.

/// First half of a cluster's fixed range, as a number: that of cluster N is 100.(64 + N).0.0/16. Clusters with an id
/// above 63 have none.
#[must_use]
pub const fn stand_in_half(cluster_id: u16) -> u32 {
    ((100 << 8) | 64) + (cluster_id & 63) as u32
}

const _: () = assert!(stand_in_half(1) == 0x6441 && stand_in_half(63) == 0x647f);

//! Tasks of the leader: own records, the join of services, compaction of what is stale.

pub mod active_clusters;
pub mod allocations;
pub mod drills;
pub mod egress;
pub mod machines;
pub mod own_records;
pub mod services;
pub mod sessions;

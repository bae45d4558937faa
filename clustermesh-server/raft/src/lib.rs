//! openraft connected to core and store: batches of proposals, reads, leases, watches, membership.
//!
//! [`Replica`] is the handle that a process uses. Nothing here names an async runtime: tasks, clocks and randomness
//! come from openraft's `AsyncRuntime`, the type parameter `R`.
//!
//! * **Any replica serves any call.** It forwards a proposal to the leader and sends it again only if that replica
//!   answered that it does not lead. The client gets its answer once the replica that it asked has applied the entry.
//! * **Linearizable reads** use ReadIndex; all reads that wait share one round.
//! * **Some work belongs to the leader**: leases, compaction, allocation, controllers, copies of other clusters. It
//!   ends with the leader's term.
//! * **Replica ids are random and never used again.** A replica with an empty folder cannot return under its old id. It
//!   joins as a learner and votes once it has caught up. `--force-new-cluster` starts a new group from one replica's
//!   data.

mod answer;
mod backup;
mod backup_file;
mod batcher;
mod check_data;
mod compaction;
mod config;
mod contact;
mod disk_room;
mod divergence;
mod entries;
mod error;
mod expiry;
mod forward;
mod group;
#[cfg(test)]
mod group_tests;
mod handler;
mod hash_kv;
mod hashes;
mod identity;
mod lease;
mod maintenance;
mod membership;
mod metrics;
#[cfg(feature = "mutants")]
pub mod mutants;
mod network;
mod pending;
mod proposal;
mod reads;
mod replica;
mod shared;
mod state_machine;
mod task;
#[cfg(test)]
mod test_support;
mod transport;
mod watch;
pub mod wire;

pub use answer::{Answer, Committed};
pub use backup_file::{BackupError, BackupFile, BackupSummary, Restore, Restored};
pub use check_data::{CheckReport, Finding, Severity, SnapshotFound, check_data};
pub use clustermesh_durable::{DiskFault, DiskFaults, DurableError, Node, ReplicaId, SnapshotFile};
pub use config::{
    AutoCompaction, DEFAULT_QUOTA_BYTES, DEFAULT_SNAPSHOT_LOG_BYTES, Data, InitialMember,
    MemoryData, OnApply, ReplicaConfig, Start, YieldNow, wall_clock,
};
pub use disk_room::DiskRoom;
pub use error::{ProposeError, ReadError, StartError, WatchEnd};
pub use group::AuthChanges;
pub use handler::ReplicaHandler;
pub use membership::MemberError;
pub use metrics::Metrics;
pub use replica::{LeaseTime, Member, REVISION_BUMP, Replica, Status};
pub use shared::AppliedEntries;
pub use transport::{AsideError, NoTransport, Target, Transport, TransportError};
pub use watch::{EventFilter, WatchEvents, WatchItem, WatchSpec, Watcher};

/// openraft's types as this crate uses them.
pub type Types<R> = clustermesh_durable::TypeConfig<R, Answer>;

//! Pure mesh decisions: allocation, claims, service join.
//!
//! Everything here reads a [`Reader`] of the store and returns a [`Txn`] (or a list of changes) to be proposed. Guards in
//! the transaction say what must still be true when it is applied; if one fails, the leader plans again. Time is a
//! parameter.
//!
//! Look-ups that are not by key (addresses of a node, nodes at an address) use an index in memory. Before each plan it
//! catches up from the store's history. Large plans are carried out in steps of bounded size.

pub mod active_cluster;
pub mod agent_versions;
pub mod allocate;
pub mod claims;
pub mod cloud;
pub mod conflicts;
pub mod contradictions;
pub mod downtime;
pub mod drill;
pub mod egress;
pub mod enrolment;
pub mod evacuation;
pub mod exported_hosts;
pub mod kubernetes_faults;
pub mod load_balancer;
pub mod manifests;
pub mod removals;
pub mod rollout;
pub mod roster;
pub mod services;
pub mod spiffe;
pub mod store_copy;
pub mod trust;
pub mod unsupported_rules;
pub mod user_grants;

mod agent_programs;
mod holders;
mod index;
mod members;
mod receipt;
mod sessions;
#[cfg(test)]
mod test_support;

pub use clustermesh_keyspace::address;
use clustermesh_keyspace::{block_index, draft, identity_usage, keys, reader, step, txn};
pub use clustermesh_peering::{self as peering, settings};

pub use block_index::BlockIndex;
pub use draft::Draft;
pub use identity_usage::IdentityUsage;
pub use index::ClusterIndex;
pub use reader::{Kv, MapReader, Reader};
pub use settings::{AgreedRanges, ClusterSettings, SettingsError, Tie};
pub use step::{MAX_STEP_WRITES, Step};
pub use txn::{Guard, Txn, prefix_end};

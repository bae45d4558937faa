//! Copies of other clusters' records: what we accept, under which key, and what an absence means.
//!
//! The cursor {store id, revision} of a copy is committed in the same Raft entry as the changes that it covers. It lies
//! outside the keyspace and never moves the revision. Agents get it as a watermark at its place in their stream. The
//! entries of a copy are numbered, and an entry that does not follow the last one is refused. So nothing that timed
//! out, or that a deposed leader still had, can be applied late.

pub mod access;
pub mod addresses;
pub mod aliases;
pub mod bundle;
mod config;
mod copy;
mod delegate;
pub mod imports;
mod loops;
pub mod members;
mod owners;
pub mod pins;
pub mod pools;
mod refusal;
pub mod relay;
mod rules;
pub mod settings;
mod stand_in;
mod switchback;
mod usage;
mod visibility;

pub use config::{ConfigRefused, Overlap, Peer, accept_config, copied_config};
pub use copy::{
    Ingested, MAX_REFUSED_BYTES, MAX_REFUSED_RECORDS, PeerChange, PeerCopyState, forget,
};
pub use delegate::{DelegateCopies, Export, ExportRefused};
pub use loops::enters_wireguard;
pub use owners::{CidrOwners, Conflict};
pub use refusal::Refusal;
pub use switchback::{Handover, Position};
pub use usage::{CopyQuota, StoreShare};
pub use visibility::{Visibility, anonymous, visibility};

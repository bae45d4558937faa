//! The change history of a replica.
//!
//! ```text
//! apply ─▶ Feed (bounded queue) ─▶ describe, diff ─▶ Journal ─▶ segments (a sled database each)
//! ```
//!
//! Entries are a function of the Raft log, so all replicas derive the same ones and can fill each other's gaps. The leader
//! puts the mesh's own events into that log as [`conditions`]. Apply never waits for the history. A restart derives unwritten
//! entries again from the log, and whatever is lost becomes a gap.
//!
//! Only `journal`, `segment` and `backup` do I/O. Time is always an argument.

pub mod backup;
mod commands;
pub mod conditions;
mod describe;
mod diff;
mod feed;
mod gaps;
mod journal;
mod segment;

pub use describe::{GATEWAY_KINDS, SERVER, as_written, is_recorded, of_key};
pub use diff::hide_credentials;
pub use feed::{Feed, Position, Taken};
pub use gaps::common;
pub use journal::{Journal, Limits};
pub use segment::{Fault, Summary, Survey, survey};

/// Among the errors in a replica's status while [`Journal::is_failing`]. The CLI recognises this text.
pub const FAILING: &str =
    "the change history cannot be written: free space in data_dir, or see the server's log";

//! Hubble's API: the latest flows of this node with their names, and new ones as they come. Local clients use a Unix
//! socket. `hubble-relay` and other clients with a certificate use a TCP port.
//!
//! While it is enabled, the eBPF programs write records all the time, so that clients can also read past flows.

mod disk;
mod export;
mod inspection;
mod metrics;
mod observer;
mod otlp;
mod outside;
mod port;
mod process_events;
mod recorder;
mod remote_pods;
mod server;
mod service;
mod spans;
mod summary;

use std::time::SystemTime;

use clustermesh_process::clock::since_epoch;

pub(crate) use export::{Export, Lines};
pub(super) use metrics::{ExportMetrics, HubbleMetrics};
pub(crate) use outside::Outside;
pub(super) use process_events::export_process_events;
pub(super) use server::{start, start_without_flows};
pub(super) use spans::Spans;
pub(super) use summary::Summary;

/// Directory of the history, in the state directory.
pub(super) const HISTORY_DIR: &str = "flows";

pub(super) fn now_unix_ns() -> u64 {
    u64::try_from(since_epoch(SystemTime::now()).as_nanos()).unwrap_or(u64::MAX)
}

//! Connections to the server and from the CNI plugin, and the commands that act on a node. They name no feature.

pub(crate) mod chaining;
pub(crate) mod cni;
pub mod command;
mod ledger;
mod record_cache;
pub(crate) mod relabel;
pub mod servers;
pub(crate) mod session;
pub(crate) mod stale_addresses;
pub(crate) mod stream;
pub mod uninstall;
pub(crate) mod workloads;

use std::time::Duration;

use clustermesh_process::Backoff;

/// Pauses before a new connection to the server.
const RECONNECT: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(1));

//! Connections to the server and from the CNI plugin, and the commands that act on a node. They name no feature.

pub(crate) mod chaining;
pub(crate) mod cni;
pub mod command;
pub(crate) mod conditions;
mod delegate;
mod ledger;
mod record_cache;
pub(crate) mod relabel;
pub(crate) mod reload;
mod retained;
pub(crate) mod selection;
pub mod servers;
pub(crate) mod session;
pub(crate) mod stale_addresses;
pub(crate) mod stream;
pub mod uninstall;
pub(crate) mod workloads;

use std::time::Duration;

use clustermesh_process::Backoff;

use crate::contract::node::Node;

/// Pauses before a new connection to the server.
const RECONNECT: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(1));
/// The pauses grow with each thousand nodes, which all return to a restarted server, up to this factor. The longest one must
/// leave a session several attempts within its time to live.
const RECONNECT_FACTOR_MAX: u32 = 4;

/// It is 0 before the first listing.
fn cluster_nodes(node: &Node) -> usize {
    node.reconciler.read(|now| now.cluster_nodes()).unwrap_or(0)
}

fn reconnect_pause(node: &Node, backoff: &mut Backoff) -> Duration {
    let thousands = u32::try_from(cluster_nodes(node) / 1_000).unwrap_or(u32::MAX);
    backoff.jittered_pause() * thousands.clamp(1, RECONNECT_FACTOR_MAX)
}

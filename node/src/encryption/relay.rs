//! This node as a relay for others that have no direct path, for example because both are behind NATs that change ports.
//!
//! With `relay.listen`, the forwarders of other nodes keep one TLS connection each to this one. It passes on WireGuard's
//! datagrams unchanged and cannot read them.

mod metrics;
mod server;

use anyhow::Context as _;
use clustermesh_process::{Drain, ServerTls};

use crate::contract::node::Node;

pub use metrics::RelayMetrics;

/// Starts to relay for others, if the configuration says so.
pub fn start(node: &Node, metrics: &RelayMetrics, drain: &Drain) -> anyhow::Result<()> {
    if let (Some(address), Some(certificates)) =
        (node.config.relay.listen(), node.config.tls_files())
    {
        let tls = ServerTls::load(certificates).context("relay.listen")?;
        let served = server::serve(address, tls, node.clone(), metrics.clone(), drain.clone());
        drain.spawn("relay-server", served);
    }
    Ok(())
}

//! `clustermesh-proxy`: the node's HTTP proxy.
//!
//! The agent configures it through a [feed](clustermesh_process::feed), and it keeps its configuration while the agent is down.
//! The main thread applies changes and accepts connections. [`workers`] serve them.

pub mod http;
mod link;
pub mod namespace;
mod policy;
pub mod program;
pub mod telemetry;
pub mod workers;

use clustermesh_process::Drain;

/// What every user of the proxy's machinery gets. Clones share it.
#[derive(Clone)]
pub struct Context {
    /// The threads.
    pub workers: workers::Workers,
    /// The queue to the agent.
    pub events: telemetry::Events,
    /// The process waits at its end until all clones are dropped. Close listeners when it is draining.
    pub drain: Drain,
}

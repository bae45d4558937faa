//! `clustermesh-proxy`: the node's HTTP proxy.
//!
//! The agent configures it through a [feed](clustermesh_process::feed), and it keeps its configuration while the agent is down.
//! The main thread applies changes and accepts connections. [`workers`] serve them.

mod gateway;
pub mod http;
mod link;
pub mod namespace;
mod policy;
pub mod program;
pub mod telemetry;
pub mod workers;

use clustermesh_process::Drain;

/// The shared parts that policies and gateways get. Clones share it.
#[derive(Clone)]
pub struct Context {
    /// The threads.
    pub workers: workers::Workers,
    /// The queue to the agent.
    pub events: telemetry::Events,
    /// The process waits at its end until all clones are dropped. Close listeners when it is draining.
    pub drain: Drain,
}

//! `clustermesh-proxy`: the node's HTTP proxy.
//!
//! The agent configures it through a [feed](clustermesh_process::feed), and it keeps its configuration while the agent is down.
//! The main thread applies changes and accepts connections. [`workers`] serve them.

mod gateway;
pub mod handover;
mod handshake;
mod health;
mod hello;
pub mod http;
pub mod limits;
mod link;
mod liveness;
mod mtls;
pub mod namespace;
mod policy;
pub mod program;
mod service;
pub mod telemetry;
pub mod workers;

pub use clustermesh_netlink::Headers as QueuedHeaders;
pub use mtls::read_svid;
pub use policy::server_name::read_name as read_server_name;

/// The shared parts that policies and gateways get. Clones share it.
#[derive(Clone)]
pub struct Context {
    /// The threads.
    pub workers: workers::Workers,
    /// The queue to the agent.
    pub events: telemetry::Events,
    /// The shares of clients and workloads.
    pub limits: limits::Limits,
    /// The listeners, which all proxies of the node share.
    pub sockets: handover::Sockets,
    /// The end of the process.
    pub ending: http::Ending,
}

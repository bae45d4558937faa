//! Flow records of the eBPF programs, for `clustermesh-node flows` and for Hubble's API.

pub mod config;
mod epoll;
mod feature;
mod host;
mod http;
pub(crate) mod hubble;
mod ring;
mod sockets;
mod stream;

use std::sync::Arc;

use clustermesh_client::Client;

use crate::contract::node::Node;
use crate::runtime::RuntimeFeature;

pub(crate) use http::Answered;

/// Flow records, and Hubble's API on them.
pub(crate) struct FlowsFeature {
    node: Node,
    /// The server knows the pods that the records leave out.
    client: Client,
    /// Its process events are served on the same port.
    runtime: Arc<RuntimeFeature>,
    flows: ring::Flows,
    requests: Arc<http::Requests>,
    spans: hubble::Spans,
    /// Takes DNS answers, which name addresses outside the mesh; `None` while Hubble is off.
    pub outside: Option<hubble::Outside>,
    summary: hubble::Summary,
    metrics: hubble::ExportMetrics,
}

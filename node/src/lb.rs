//! Load balancing beyond the backend lists: external traffic, outlier detection, and connections whose backend is gone.

mod config;
mod connections;
mod departures;
pub(crate) mod dsr;
mod ejection;
mod external;
mod feature;
mod outliers;
mod remapped;
mod resets;
mod service_health;
mod survey;
mod udp_sockets;
mod unanswered;

use std::net::SocketAddr;

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use tokio::sync::{broadcast, watch};

use crate::base::config::Config;
use crate::base::metrics::{Counters, metrics};
use crate::contract::findings::{Findings, ServiceFindings};
use crate::contract::node::Node;
use crate::health::Liveness;

metrics! {
    /// Metrics of load balancing.
    pub struct LbMetrics in "clustermesh_node" {
        /// Backends that refuse connections although they are reported as ready; they get no new ones from this node
        refusing_backends: Gauge,
        /// Backends that outlier detection has ejected on this node
        ejected_backends: Gauge,
        /// Ejections by outlier detection, by `cause`: `failures` or `latency`
        ejections: Counters,
        /// Backends of services with outlier detection whose handshakes are not counted, because there are more than 16,384
        unwatched_backends: Gauge,
        /// UDP backends of global Services whose answers are not followed, because there are more than 4,096
        unwatched_udp_backends: Gauge,
        /// Connections, and pairs of client and backend, that have lately got no answer; at most 4,096 are tracked
        unanswered_calls: Gauge,
        /// Connected UDP sockets that the agent has moved to another backend
        moved_sockets: Counter,
        /// Connected UDP sockets that the agent has ended because their backend was gone and it could not move them
        ended_sockets: Counter,
        /// TCP connections that the agent has reset because their backend was on a dead node, or in a passive or drained cluster
        reset_connections: Counter,
        /// Deleted nodes of peers that were forgotten beyond 16,384. If one returns with other mapped addresses, its connections get no reset
        forgotten_peer_nodes: Counter,
    }
}

/// The kube-proxy replacement, outlier detection, and the end of connections whose backend is gone.
pub struct LbFeature {
    node: Node,
    liveness: Liveness,
    /// True while the maps of external frontends are those of trusted records.
    is_filled: watch::Sender<bool>,
    /// Why underlay devices have not taken the XDP program.
    without_xdp: watch::Sender<Vec<String>>,
    findings: Findings,
    ignored_settings: ServiceFindings,
    /// Reports of the proxy. Each repeats with the next refusal, so some may be lost.
    refusals: broadcast::Sender<(SocketAddr, bool)>,
    metrics: LbMetrics,
}

/// Whether the agent answers at kube-proxy's health port. A VM never had one.
pub(crate) const fn has_health_port(config: &Config) -> bool {
    config.kube_proxy_replacement && config.machine.is_none()
}

impl LbFeature {
    /// A backend has refused a connection of the proxy. Unless that `is_verified`, a probe decides.
    pub fn note_refusal(&self, backend: SocketAddr, is_verified: bool) {
        // The task has ended during the drain.
        let _ = self.refusals.send((backend, is_verified));
    }

    /// Returns a channel that changes whenever the external frontends have been written.
    #[must_use]
    pub fn written(&self) -> watch::Receiver<bool> {
        self.is_filled.subscribe()
    }
}

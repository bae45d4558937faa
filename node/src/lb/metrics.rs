//! Metrics of load balancing.

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;

use crate::base::metrics::metrics;

metrics! {
    /// Metrics of load balancing.
    pub struct LbMetrics in "clustermesh_node" {
        /// Backends that refuse connections though they are said to be ready; they get no new ones from this node
        refusing_backends: Gauge,
        /// Connected UDP sockets that the agent has ended because their backend was gone
        ended_sockets: Counter,
    }
}

//! Metrics of the Workload API.

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;

use crate::base::metrics::{Counters, metrics};

metrics! {
    /// Metrics of the Workload API.
    pub struct SpiffeMetrics in "clustermesh_node_spiffe" {
        /// Workloads of this node with a valid SVID
        svids: Gauge,
        /// Workloads of this node without a valid SVID
        svids_missing: Gauge,
        /// Requests to the server that brought no SVID
        request_failures: Counter,
        /// Connections and calls to the Workload API that were refused, by reason
        refused: Counters,
    }
}

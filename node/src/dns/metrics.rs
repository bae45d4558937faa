//! Metrics of the DNS resolver.

use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};

use crate::base::metrics::{Counters, metrics};

metrics! {
    /// Metrics of the DNS resolver.
    pub struct DnsMetrics in "clustermesh_node_dns" {
        /// DNS queries, by outcome
        queries: Counters,
        /// Time until an upstream resolver has answered
        forward_seconds: Histogram = Histogram::new(exponential_buckets(0.000_5, 2.0, 14)),
        /// 1 while this node answers no names, because it cannot listen; see the log
        fault: Gauge,
    }
}

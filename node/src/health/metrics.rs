//! Metrics of the probes of other nodes.

use std::sync::atomic::AtomicU64;

use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;

use crate::base::metrics::{Gauges, Labels, metrics};

metrics! {
    /// Metrics of the probes of other nodes.
    pub struct HealthMetrics in "clustermesh_node" {
        /// Path MTU to each node, for packets of pods; with more than 256 other nodes, only for paths with a black hole
        path_mtu_bytes: Gauges,
        /// 1 for each node whose path has an MTU black hole, until full-size packets pass again; see the log
        path_black_hole: Gauges,
        /// 1 for each node that does not answer this one any more; its backends get no new connections
        dead_nodes: Gauges,
        /// 1 while a failover drill makes services on this node treat the `cluster` as dead
        drill_active: Gauges,
        /// Median round trip from this node to the nodes of each `cluster`
        cluster_round_trip_seconds: Family<Labels, Gauge<f64, AtomicU64>>,
    }
}

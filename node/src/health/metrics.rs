//! Metrics of the probes of other nodes.

use crate::base::metrics::{Gauges, metrics};

metrics! {
    /// Metrics of the probes of other nodes.
    pub struct HealthMetrics in "clustermesh_node" {
        /// Largest packet of pods that the path to each node takes
        path_mtu_bytes: Gauges,
        /// 1 for each node on the path to which packets vanish that the devices take; see the log
        path_black_hole: Gauges,
        /// 1 for each node that does not answer this one any more; its backends get no new connections
        dead_nodes: Gauges,
    }
}

//! Types and labels of metrics, and the metrics that belong to no feature.

pub(crate) use clustermesh_process::metrics;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};

/// Labels of one value.
pub type Labels = Vec<(String, String)>;
/// Counters by labels.
pub type Counters = Family<Labels, Counter>;
/// Gauges by labels.
pub type Gauges = Family<Labels, Gauge>;

metrics! {
    /// Metrics of the agent itself.
    pub struct Metrics in "clustermesh_node" {
        /// Records that the agent refused, by `reason`; `duplicate-key` means a WireGuard key that two nodes claim
        refused_records: Counters,
        /// Used part of an eBPF map's capacity, by `map`
        map_usage_percent: Gauges,
        /// Map calls that failed, by map
        map_failures: Counters,
        /// Revision that the eBPF maps hold, by source cluster
        applied_revision: Gauges,
        /// eBPF map entries that are kept although the new store of the server does not list them
        kept_entries: Gauge,
        /// Changes of the underlay's devices, addresses or MTU that were followed
        underlay_changes: Counter,
        /// Repairs of devices, nftables tables and eBPF attachments that other programs had changed
        host_repairs: Counter,
        /// Addresses of deleted pods that no other Workload gets, because the server's records may still name them
        stale_addresses: Gauge,
        /// 1 while programs and maps of an earlier layout are in use
        takeover_pending: Gauge,
        /// Time of one round of map calls
        apply_seconds: Histogram = Histogram::new(exponential_buckets(0.000_05, 2.0, 16)),
        /// Time for which one round occupies the owner of the model, also without map calls; a failover waits at most for one
        round_seconds: Histogram = Histogram::new(exponential_buckets(0.000_05, 4.0, 10)),
        /// Times that a task had to wait because the queue of observations was full
        observations_delayed: Counter,
        /// Reconnects to the server, by stream
        reconnects: Counters,
        /// Searches for a server while the agent has no session, by `result`: `found` or `none`
        server_searches: Counters,
        /// CNI calls, by command and error code (0 = success)
        cni_calls: Counters,
    }
}

impl Metrics {
    /// Takes the name, the used entries and the capacity of some maps.
    pub fn set_map_usage(&self, maps: &[(&str, usize, usize)]) {
        for &(map, used, capacity) in maps {
            let percent = i64::try_from(used * 100 / capacity.max(1)).unwrap_or(i64::MAX);
            self.map_usage_percent
                .get_or_create(&label("map", map))
                .set(percent);
        }
    }
}

/// Builds labels from names and values.
pub fn labels(pairs: &[(&str, &str)]) -> Labels {
    let owned = |&(name, value): &(&str, &str)| (name.to_owned(), value.to_owned());
    pairs.iter().map(owned).collect()
}

/// Returns a single label.
pub fn label(name: &str, value: &str) -> Labels {
    labels(&[(name, value)])
}

/// Returns the labels of a node.
pub fn node_labels(cluster: &str, node: &str) -> Labels {
    labels(&[("cluster", cluster), ("node", node)])
}

//! Metrics of the gateway.

use clustermesh_process::metrics;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;

pub type Labels = [(&'static str, String); 2];

metrics! {
    /// Metrics of the gateway.
    pub struct Metrics in "egress" {
        /// Pairs of a device and an address for which the eBPF programs of this egress gateway do SNAT; 0 = netfilter does all
        fast_sources: Gauge,
        /// Connections of other egress gateways that this node would continue if it got their addresses
        copies: Gauge,
        /// Connections under shared addresses of this egress gateway that would break with it, because there are too many
        uncopied: Gauge,
        /// Destinations towards which an egress IP of this gateway has four fifths of its SNAT ports in use
        ports_scarce: Gauge,
        /// Pods that get no new connections to a destination whose SNAT ports are scarce, because they have more than their share
        pods_limited: Gauge,
        /// Open connections that this node SNATs as an egress gateway, by policy and address
        connections: Family<Labels, Gauge>,
        /// Connections that this node has SNATed as an egress gateway, by policy and address
        translated: Family<Labels, Counter>,
        /// Bytes of SNATed connections that have ended, by policy and address; 0 unless `net.netfilter.nf_conntrack_acct` is 1
        bytes: Family<Labels, Counter>,
        /// Connections of other egress gateways that this node cannot continue, because it copies so many already
        copies_left_out: Counter,
        /// Connections that this node has continued for another egress gateway whose address it has taken
        continued: Counter,
        /// Times when the log of egress connections lacks some, because there were too many at once
        log_gaps: Counter,
    }
}

/// Converts a count to the value of a gauge.
pub fn count(count: usize) -> i64 {
    i64::try_from(count).unwrap_or(i64::MAX)
}

//! Metrics of the gateway.

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::{Metric, Registry};

pub type Labels = [(&'static str, String); 2];

/// Metrics of the gateway. Clones share them.
#[derive(Clone, Debug)]
pub struct Metrics {
    pub(crate) gateway_fault: Gauge,
    pub(crate) fast_sources: Gauge,
    pub(crate) copies: Gauge,
    pub(crate) uncopied: Gauge,
    pub(crate) ports_scarce: Gauge,
    pub(crate) pods_limited: Gauge,
    pub(crate) connections: Family<Labels, Gauge>,
    pub(crate) translated: Family<Labels, Counter>,
    pub(crate) bytes: Family<Labels, Counter>,
    pub(crate) copies_left_out: Counter,
    pub(crate) continued: Counter,
    pub(crate) log_gaps: Counter,
}

impl Metrics {
    /// Creates the metrics in `registry`.
    pub fn register(registry: &mut Registry) -> Self {
        let registry = registry.sub_registry_with_prefix("egress");
        Self {
            gateway_fault: add(
                registry,
                "gateway_fault",
                "1 while this node fails to do the work of an egress gateway that policies give it; see the log",
            ),
            fast_sources: add(
                registry,
                "fast_sources",
                "Pairs of a device and an address for which the eBPF programs of this egress gateway do SNAT; 0 = netfilter does all",
            ),
            copies: add(
                registry,
                "copies",
                "Connections of other egress gateways that this node would continue if it got their addresses",
            ),
            uncopied: add(
                registry,
                "uncopied",
                "Connections under shared addresses of this egress gateway that would break with it, because there are too many",
            ),
            ports_scarce: add(
                registry,
                "ports_scarce",
                "Receivers towards which an address of this egress gateway has four fifths of its ports in use",
            ),
            pods_limited: add(
                registry,
                "pods_limited",
                "Pods that get no new connections to such a receiver, because they have more than their share of its ports",
            ),
            connections: add(
                registry,
                "connections",
                "Open connections that this node SNATs as an egress gateway, by policy and address",
            ),
            translated: add(
                registry,
                "translated",
                "Connections that this node has SNATed as an egress gateway, by policy and address",
            ),
            bytes: add(
                registry,
                "bytes",
                "Bytes of such connections that have ended; 0 unless net.netfilter.nf_conntrack_acct is 1",
            ),
            copies_left_out: add(
                registry,
                "copies_left_out",
                "Connections of other egress gateways that this node cannot continue, because it copies so many already",
            ),
            continued: add(
                registry,
                "continued",
                "Connections that this node has continued for another egress gateway whose address it has taken",
            ),
            log_gaps: add(
                registry,
                "log_gaps",
                "Times when the log of egress connections lacks some, because there were too many at once",
            ),
        }
    }
}

fn add<M: Metric + Clone + Default>(registry: &mut Registry, name: &str, help: &str) -> M {
    let metric = M::default();
    registry.register(name, help, metric.clone());
    metric
}

/// Converts a count to the value of a gauge.
pub fn count(count: usize) -> i64 {
    i64::try_from(count).unwrap_or(i64::MAX)
}

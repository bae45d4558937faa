//! Metrics of egress policies.

use prometheus_client::metrics::gauge::Gauge;

use crate::base::metrics::metrics;

metrics! {
    /// Metrics of egress policies.
    pub struct EgressMetrics in "egress" {
        /// 1 while this node, cut off from servers and most other nodes, may not have addresses that egress gateways share
        fenced: Gauge,
        /// Egress policies of which no gateway answers this node: their pods do not reach the destinations
        policies_without_gateway: Gauge,
        /// Identities whose egress policies do not fit into the eBPF map: their pods reach no outside network
        too_large: Gauge,
    }
}

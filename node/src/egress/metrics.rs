//! Metrics of egress policies.

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;

use crate::base::metrics::{Counters, Gauges, metrics};

metrics! {
    /// Metrics of egress policies.
    pub struct EgressMetrics in "egress" {
        /// 1 while this node fails to do the work of an egress gateway that policies give it; see the log
        gateway_fault: Gauge,
        /// 1 while this node, cut off from servers and most other nodes, may not have addresses that egress gateways share
        fenced: Gauge,
        /// 1 while this machine cannot send the connections of its own programs to their egress gateways
        own_fault: Gauge,
        /// Pairs of a device and an address for which the kernel programs of this egress gateway translate; 0 = netfilter does
        /// all
        fast_sources: Gauge,
        /// Connections of other egress gateways that this node would continue if it got their addresses
        copies: Gauge,
        /// Connections under shared addresses of this egress gateway that would break with it, because there are too many
        uncopied: Gauge,
        /// Egress policies of which no gateway answers this node: their pods do not reach the destinations
        policies_without_gateway: Gauge,
        /// Identities whose egress policies do not fit into the kernel map: their pods reach no outside network
        too_large: Gauge,
        /// Receivers towards which an address of this egress gateway has four fifths of its ports in use
        ports_scarce: Gauge,
        /// Pods that get no new connections to such a receiver, because they have more than their share of its ports
        pods_limited: Gauge,
        /// Open connections that this node translates as an egress gateway, by policy and address
        connections: Gauges,
        /// Connections that this node has translated as an egress gateway, by policy and address
        translated: Counters,
        /// Bytes of such connections that have ended; 0 unless net.netfilter.nf_conntrack_acct is 1
        bytes: Counters,
        /// Connections of other egress gateways that this node cannot continue, because it copies so many already
        copies_left_out: Counter,
        /// Connections that this node has continued for another egress gateway whose address it has taken
        continued: Counter,
        /// Times when the log of egress connections lacks some, because there were too many at once
        log_gaps: Counter,
    }
}

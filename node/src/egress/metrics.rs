//! Metrics of egress policies.

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

use crate::base::metrics::Labels;

/// Metrics of egress policies. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct EgressMetrics {
    /// 1 while this node cannot serve as the gateway that policies want.
    pub fault: Gauge,
    /// 1 while this node may not have addresses that gateways share.
    pub fenced: Gauge,
    /// 1 while this machine cannot send its own connections to their gateways.
    pub own_fault: Gauge,
    /// Connections that this node has copied from other gateways.
    pub copies: Gauge,
    /// Connections for which the next gateways find no room.
    pub uncopied: Gauge,
    /// Connections of other gateways for which this node had no room.
    pub left_out: Counter,
    /// Connections that this node has continued for another gateway.
    pub continued: Counter,
    /// Policies without a gateway that answers this node.
    pub closed: Gauge,
    /// Identities whose entries do not fit into the kernel's map.
    pub too_large: Gauge,
    /// Ways from an address of this gateway to a receiver that have few ports left.
    pub scarce: Gauge,
    /// Pods that get no new connections to a receiver, because they have more than their share of its ports.
    pub greedy: Gauge,
    /// Entries of the map of sources.
    pub sources: Gauge,
    /// Open connections that this node translates, by policy and address.
    pub connections: Family<Labels, Gauge>,
    /// All connections that this node has translated, by policy and address.
    pub translated: Family<Labels, Counter>,
    /// Bytes of ended connections, by policy and address.
    pub bytes: Family<Labels, Counter>,
    /// Times that the kernel sent more messages than the log could take.
    pub log_gaps: Counter,
}

impl EgressMetrics {
    /// Registers them.
    #[must_use]
    pub fn register(registry: &mut Registry) -> Self {
        let metrics = Self::default();
        let registry = registry.sub_registry_with_prefix("egress");
        for (name, help, gauge) in [
            (
                "gateway_fault",
                "1 while this node fails to do the work of an egress gateway that policies give it; see the log",
                &metrics.fault,
            ),
            (
                "fenced",
                "1 while this node, cut off from servers and most other nodes, may not have addresses that egress gateways share",
                &metrics.fenced,
            ),
            (
                "own_fault",
                "1 while this machine cannot send the connections of its own programs to their egress gateways",
                &metrics.own_fault,
            ),
            (
                "fast_sources",
                "Pairs of a device and an address for which the kernel programs of this egress gateway translate; 0 = netfilter does all",
                &metrics.sources,
            ),
            (
                "copies",
                "Connections of other egress gateways that this node would continue if it got their addresses",
                &metrics.copies,
            ),
            (
                "uncopied",
                "Connections under shared addresses of this egress gateway that would break with it, because there are too many",
                &metrics.uncopied,
            ),
            (
                "policies_without_gateway",
                "Egress policies of which no gateway answers this node: their pods do not reach the destinations",
                &metrics.closed,
            ),
            (
                "too_large",
                "Identities whose egress policies do not fit into the kernel map: their pods reach no outside \
                 network",
                &metrics.too_large,
            ),
            (
                "ports_scarce",
                "Receivers towards which an address of this egress gateway has four fifths of its ports in use",
                &metrics.scarce,
            ),
            (
                "pods_limited",
                "Pods that get no new connections to such a receiver, because they have more than their share of its ports",
                &metrics.greedy,
            ),
        ] {
            registry.register(name, help, gauge.clone());
        }
        registry.register(
            "connections",
            "Open connections that this node translates as an egress gateway, by policy and address",
            metrics.connections.clone(),
        );
        registry.register(
            "translated",
            "Connections that this node has translated as an egress gateway, by policy and address",
            metrics.translated.clone(),
        );
        registry.register(
            "bytes",
            "Bytes of such connections that have ended; 0 unless net.netfilter.nf_conntrack_acct is 1",
            metrics.bytes.clone(),
        );
        registry.register(
            "copies_left_out",
            "Connections of other egress gateways that this node cannot continue, because it copies so many already",
            metrics.left_out.clone(),
        );
        registry.register(
            "continued",
            "Connections that this node has continued for another egress gateway whose address it has taken",
            metrics.continued.clone(),
        );
        registry.register(
            "log_gaps",
            "Times when the log of egress connections lacks some, because there were too many at once",
            metrics.log_gaps.clone(),
        );
        metrics
    }
}

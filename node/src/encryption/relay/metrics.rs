//! Metrics of relays.

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

use crate::base::metrics::{Labels, label};

/// Metrics of relays and of the nodes that use them. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct RelayMetrics {
    /// Other nodes that this one reaches through a relay.
    pub peers: Gauge,
    /// Nodes that are connected to this one as their relay.
    pub clients: Gauge,
    /// Datagrams, by what became of them.
    datagrams: Family<Labels, Counter>,
}

/// The result for one datagram.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// This node has given it to a relay.
    Sent,
    /// This node has got it from a relay.
    Received,
    /// This relay has passed it on.
    Forwarded,
    /// The receiver is not connected to this relay, or a sender is unknown.
    Unknown,
    /// A queue was full.
    Full,
    /// It is malformed or too long.
    Malformed,
    /// It came late, after the direct way had begun to work.
    Late,
}

impl Outcome {
    const fn name(self) -> &'static str {
        match self {
            Self::Sent => "sent",
            Self::Received => "received",
            Self::Forwarded => "forwarded",
            Self::Unknown => "unknown",
            Self::Full => "full",
            Self::Malformed => "malformed",
            Self::Late => "late",
        }
    }
}

impl RelayMetrics {
    /// Counts a datagram.
    pub fn count(&self, outcome: Outcome) {
        let labels = label("outcome", outcome.name());
        self.datagrams.get_or_create(&labels).inc();
    }

    /// Registers them below the agent's metrics.
    pub fn register(&self, registry: &mut Registry) {
        let registry = registry.sub_registry_with_prefix("relay");
        registry.register(
            "peers",
            "Other nodes that this one reaches through a relay, because it has no direct way to them",
            self.peers.clone(),
        );
        registry.register(
            "clients",
            "Nodes that are connected to this one as their relay",
            self.clients.clone(),
        );
        registry.register(
            "datagrams",
            "Datagrams to and from relays, by what became of them",
            self.datagrams.clone(),
        );
    }
}

//! Metrics of relays.

use clustermesh_relay::forwarder::feed::Counts;
use prometheus_client::metrics::gauge::Gauge;

use crate::base::metrics::{Counters, label, metrics};

metrics! {
    /// Metrics of relays and of the nodes that use them.
    pub struct RelayMetrics in "clustermesh_node_relay" {
        /// Other nodes that this one reaches through a relay, because it has no direct path to them
        peers: Gauge,
        /// Nodes that are connected to this one as their relay
        clients: Gauge,
        /// Datagrams to and from relays, by what became of them
        datagrams: Counters,
    }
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
        }
    }
}

impl RelayMetrics {
    /// Adds the forwarder's datagrams.
    pub fn add(&self, counts: Counts) {
        for (outcome, count) in [
            (Outcome::Sent, counts.sent),
            (Outcome::Received, counts.received),
            (Outcome::Unknown, counts.unknown),
            (Outcome::Full, counts.full),
            (Outcome::Malformed, counts.malformed),
        ] {
            let labels = label("outcome", outcome.name());
            self.datagrams.get_or_create(&labels).inc_by(count);
        }
    }

    /// Counts a datagram.
    pub fn count(&self, outcome: Outcome) {
        let labels = label("outcome", outcome.name());
        self.datagrams.get_or_create(&labels).inc();
    }
}

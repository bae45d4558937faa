//! Metrics of encryption.

use prometheus_client::metrics::gauge::Gauge;

use crate::base::metrics::{Gauges, metrics};

metrics! {
    /// Metrics of the WireGuard devices.
    pub struct DeviceMetrics in "clustermesh_node_wireguard" {
        /// Age of the key in use; it exceeds `rotate_hours` while a rotation waits
        key_age_seconds: Gauge,
        /// Bytes from a peer, since its device knows it
        peer_received_bytes: Gauges,
        /// Bytes to a peer, since its device knows it
        peer_sent_bytes: Gauges,
        /// Time since the last handshake with a peer; -1 if there was none
        peer_last_handshake_seconds: Gauges,
        /// Finished handshakes with a peer, since its device knows it
        peer_handshakes: Gauges,
        /// Packets to and datagrams from a peer that did not pass, since its device knows it
        peer_errors: Gauges,
        /// Bytes sent to a node, encrypted and in clear, since it is known
        node_sent_bytes: Gauges,
        /// Other nodes, by how their `traffic` travels: encrypted, clear or withheld
        nodes: Gauges,
        /// Dropped packets and handshakes, by device and `event`: replays, wrong keys, forbidden sources
        device_events: Gauges,
    }
}

impl DeviceMetrics {
    /// Forgets all peers, so that those that are gone are no longer shown.
    pub fn clear_peers(&self) {
        self.peer_received_bytes.clear();
        self.peer_sent_bytes.clear();
        self.peer_last_handshake_seconds.clear();
        self.peer_handshakes.clear();
        self.peer_errors.clear();
        self.node_sent_bytes.clear();
    }
}

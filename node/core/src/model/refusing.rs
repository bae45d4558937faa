//! Backends that refuse this node's connections: they get no new ones as long as others are there.

use std::collections::{BTreeSet, HashSet};
use std::net::{IpAddr, SocketAddr};

use super::Model;
use crate::records::PROTOCOL_TCP;
use crate::shared::Shared;

impl Model {
    /// Sets the TCP backends that refuse connections. True if services may change.
    pub fn set_refusing(&mut self, refusing: &BTreeSet<SocketAddr>) -> bool {
        let changed = self.refusing.symmetric_difference(refusing);
        let changed: HashSet<IpAddr> = changed.map(SocketAddr::ip).collect();
        self.refusing = Shared::new(refusing.clone());
        self.services.mark_changed_backends(&changed)
    }

    /// TCP backends that refuse connections.
    #[must_use]
    pub fn refusing(&self) -> &BTreeSet<SocketAddr> {
        &self.refusing
    }

    /// True if a backend gets no new connections because its node is dead, or because it refuses them.
    pub(super) fn is_given_up(&self, address: IpAddr, port: u16, protocol: u8) -> bool {
        self.is_on_dead_node(address)
            || (protocol == PROTOCOL_TCP
                && !self.refusing.is_empty()
                && self.refusing.contains(&SocketAddr::new(address, port)))
    }
}

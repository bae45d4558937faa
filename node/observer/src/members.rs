//! The nodes of a cluster, as they are reported to `hubble-relay`.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use clustermesh_api::hubble::peer::{ChangeNotification, ChangeNotificationType, Tls};
use clustermesh_api::names::hubble_server_name;

/// The nodes that were reported to one client.
#[derive(Debug)]
pub struct Members {
    cluster: Box<str>,
    port: u16,
    reported: BTreeMap<Box<str>, IpAddr>,
}

impl Members {
    /// The client knows nobody yet. All nodes of `cluster` listen on `port`.
    #[must_use]
    pub fn new(cluster: &str, port: u16) -> Self {
        Self {
            cluster: cluster.into(),
            port,
            reported: BTreeMap::new(),
        }
    }

    /// Returns the changes since the last call, for the client: nodes that are gone come first.
    pub fn changes(&mut self, now: BTreeMap<Box<str>, IpAddr>) -> Vec<ChangeNotification> {
        let before = std::mem::replace(&mut self.reported, now);
        let gone = before
            .iter()
            .filter(|(name, _)| !self.reported.contains_key(*name))
            .map(|(name, address)| {
                self.change(name, *address, ChangeNotificationType::PeerDeleted)
            });
        let others = self.reported.iter().filter_map(|(name, address)| {
            let change = match before.get(name) {
                Some(held) if held == address => return None,
                Some(_) => ChangeNotificationType::PeerUpdated,
                None => ChangeNotificationType::PeerAdded,
            };
            Some(self.change(name, *address, change))
        });
        gone.chain(others).collect()
    }

    fn change(
        &self,
        node: &str,
        address: IpAddr,
        change: ChangeNotificationType,
    ) -> ChangeNotification {
        ChangeNotification {
            name: format!("{}/{node}", self.cluster),
            address: SocketAddr::new(address, self.port).to_string(),
            r#type: change.into(),
            tls: Some(Tls {
                server_name: hubble_server_name(&self.cluster, node),
            }),
        }
    }
}

//! Settings of relays, which carry encrypted datagrams between nodes that have no direct path to each other.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use anyhow::{Context as _, ensure};
use clustermesh_api::Endpoint;
use clustermesh_api::names::check_dns_subdomain;
use serde::{Deserialize, Serialize};

/// Largest number of relays in `servers`.
const SERVERS_MAX: usize = 8;

/// All settings.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(deny_unknown_fields, default)]
pub struct Relay {
    /// Address and TCP port on which this node relays for others; empty = it does not.
    pub listen: String,
    /// Relays that this node uses: `host:port` by the name of the node that relays.
    pub servers: BTreeMap<String, String>,
}

impl Relay {
    /// Refuses values that cannot work.
    pub(super) fn check(&self, has_tls: bool, is_encrypting: bool) -> anyhow::Result<()> {
        ensure!(
            self.listen.is_empty() || self.listen().is_some(),
            "relay.listen is {:?}, which is no address with a port, such as \"0.0.0.0:443\"",
            self.listen
        );
        ensure!(
            self.servers.len() <= SERVERS_MAX,
            "relay.servers has more than {SERVERS_MAX} relays"
        );
        for (node, address) in &self.servers {
            check_dns_subdomain(node).context("relay.servers")?;
            ensure!(
                port_of(address).is_some(),
                "relay.servers has {address:?} for {node}, which is not host:port"
            );
        }
        ensure!(
            has_tls || (self.listen.is_empty() && self.servers.is_empty()),
            "relay needs the certificates of [server.tls]"
        );
        ensure!(
            is_encrypting || self.servers.is_empty(),
            "relay.servers needs encryption.mode \"all\" or \"inter-cluster\": relays carry encrypted datagrams only"
        );
        Ok(())
    }

    /// Returns the address on which this node relays for others.
    #[must_use]
    pub fn listen(&self) -> Option<SocketAddr> {
        self.listen.parse().ok()
    }

    /// Returns the TCP ports of all relays that this node knows.
    pub(super) fn ports(&self) -> Vec<u16> {
        let own = self.listen().map(|address| address.port());
        let others = self.servers.values().filter_map(|address| port_of(address));
        own.into_iter().chain(others).collect()
    }
}

fn port_of(address: &str) -> Option<u16> {
    Some(Endpoint::of_authority(address)?.port).filter(|port| *port != 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mistakes_are_named() {
        let relay = |listen: &str, node: &str, address: &str| Relay {
            listen: listen.to_owned(),
            servers: BTreeMap::from([(node.to_owned(), address.to_owned())]),
        };
        let good = relay("0.0.0.0:443", "n1", "relay.example.net:8443");
        good.check(true, true).unwrap();
        assert_eq!(good.ports(), [443, 8443]);
        for (wrong, has_tls, is_encrypting, word) in [
            (
                relay("443", "n1", "192.0.2.1:443"),
                true,
                true,
                "relay.listen",
            ),
            (
                relay("", "N 1", "192.0.2.1:443"),
                true,
                true,
                "relay.servers",
            ),
            (relay("", "n1", "192.0.2.1"), true, true, "host:port"),
            (relay("", "n1", "192.0.2.1:443"), false, true, "server.tls"),
            (
                relay("", "n1", "192.0.2.1:443"),
                true,
                false,
                "encryption.mode",
            ),
        ] {
            let error = format!("{:#}", wrong.check(has_tls, is_encrypting).unwrap_err());
            assert!(error.contains(word), "{error}");
        }
    }
}

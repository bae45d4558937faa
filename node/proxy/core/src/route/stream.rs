//! Listeners for TLS, TCP and UDP: from a port and a server name to a Service.

use std::sync::Arc;

use clustermesh_api::manifest::{ClientValidation, ListenerProtocol, Protocol, TlsVersion};

use super::hosts::HostTls;
use super::{Destination, Port, Router};

/// The key of the backends of the UDP port that has the same number as a [`backends_key`](super::backends_key)'s.
#[must_use]
pub fn udp_key(backends_key: &str) -> String {
    format!("{backends_key}/udp")
}

/// How the proxy ends the TLS of a listener.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Termination {
    /// HTTP follows. Otherwise the bytes go to a backend as they are.
    pub is_http: bool,
    /// `None` asks for no certificate.
    pub client_validation: Option<Arc<ClientValidation>>,
    /// `None` accepts all.
    pub version: Option<TlsVersion>,
}

impl Router {
    /// A route cannot replace the validation of its listener.
    fn host_tls(&self, port: &Port, server_name: &str) -> Option<&HostTls> {
        let listener = port.listener(server_name).filter(|of| {
            of.protocol == ListenerProtocol::Https && of.client_validation.is_none()
        })?;
        self.index
            .handshake(&port.gateway, &listener.name, server_name)
    }

    /// The UDP ports to listen on.
    pub fn udp_ports(&self) -> impl Iterator<Item = u16> {
        self.udp_ports.keys().copied()
    }

    /// `None` if the proxy does not end a handshake with this name. Only [`Self::stream`] can then have a place for it.
    #[must_use]
    pub fn termination(&self, port: u16, server_name: &str) -> Option<Termination> {
        let port = self.ports.get(&port)?;
        let listener = port.listener(server_name);
        let host = self.host_tls(port, server_name);
        if host.is_some_and(|of| of.passthrough.is_some()) {
            return None;
        }
        // Without a listener the handshake finds no certificate, and browsers can show its alert.
        let is_http = listener.map_or(port.protocol, |of| of.protocol) == ListenerProtocol::Https;
        let has_certificates = listener.is_some_and(|of| !of.certificates.is_empty());
        (is_http || has_certificates).then(|| Termination {
            is_http,
            client_validation: listener
                .and_then(|of| of.client_validation.clone())
                .or_else(|| host?.validation.clone()),
            version: port.settings.as_ref().and_then(|of| of.tls_version),
        })
    }

    /// The Service for a connection or a UDP flow. `random` chooses among those of its rule.
    #[must_use]
    pub fn stream(
        &self,
        (port, transport): (u16, Protocol),
        server_name: &str,
        random: u64,
    ) -> Option<Arc<Destination>> {
        let port = match transport {
            Protocol::Tcp => self.ports.get(&port)?,
            Protocol::Udp => self.udp_ports.get(&port)?,
        };
        if let Some(host) = self.host_tls(port, server_name) {
            return host.passthrough.clone();
        }
        let listener = port
            .listener(server_name)
            .filter(|of| !of.protocol.is_http())?;
        self.index
            .find_stream(&port.gateway, &listener.name, server_name)?
            .destination(random)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;
    use crate::route::Item;

    #[test]
    fn a_stream_gets_the_oldest_route_that_names_its_listener_and_has_the_most_specific_hostname() {
        let mut router = Router::default();
        let listeners = json!([{"name": "web", "protocol": "HTTPS", "port": 443, "hostname": "web.example"},
            {"name": "tls", "protocol": "TLS", "port": 443, "hostname": "*.example"},
            {"name": "tcp", "protocol": "TCP", "port": 53}, {"name": "udp", "protocol": "UDP", "port": 53}]);
        let gateway =
            json!({"Gateway": {"namespace": "n", "name": "edge", "listeners": listeners}});
        router.set("edge", Some(&from_value(gateway).unwrap()));
        let mut add = |name: &str, order: i64, listeners: Value, mut rule: Value| {
            rule["backends"] =
                json!([{"service": {"name": name}, "port": 1, "weight": 3}, {"port": 1}]);
            let spec = json!({"parents": [{"gateway": {"name": "edge"}, "listeners": listeners}], "order": order, "rules": [rule]});
            let route = json!({"apiVersion": "", "kind": "", "metadata": {"namespace": "n", "name": name}, "spec": spec});
            router.set(name, Some(&Item::Route(from_value(route).unwrap())));
        };
        add("unnamed", 0, json!([]), json!({}));
        add("http", 0, json!(["tcp"]), json!({"matches": [{}]}));
        add("young", 2, json!(["tcp", "udp", "tls", "web"]), json!({}));
        add("old", 1, json!(["tcp"]), json!({}));
        add(
            "exact",
            3,
            json!(["tls"]),
            json!({"hostnames": ["a.example"]}),
        );
        for (port, name, random, expected) in [
            ((53, Protocol::Tcp), "", 2, Some("old")),
            ((53, Protocol::Tcp), "", 3, None),
            ((53, Protocol::Udp), "", 0, Some("young")),
            ((443, Protocol::Udp), "", 0, None),
            ((443, Protocol::Tcp), "a.example", 0, Some("exact")),
            ((443, Protocol::Tcp), "b.example", 0, Some("young")),
            ((443, Protocol::Tcp), "web.example", 0, None),
            ((443, Protocol::Tcp), "other", 0, None),
        ] {
            let found = router
                .stream(port, name, random)
                .map(|of| of.backends.clone());
            assert_eq!(
                found,
                expected.map(|name| format!("backends/n/{name}:1")),
                "{port:?} {name}"
            );
        }
        assert!(router.termination(443, "web.example").unwrap().is_http);
        assert_eq!(router.termination(443, "a.example"), None);
    }
}

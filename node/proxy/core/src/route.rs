//! Gateways and their routes: from a request to an answer or a list of backends.
//!
//! A request selects a listener by its port and host, and then a rule by its host and path. Each step is a hash lookup, so the
//! number of routes does not matter. Only rules with the same host and path are tried one after the other. Regular
//! expressions are indexed by the literal text with which they begin.

mod chosen;
mod conditions;
mod cors;
mod filters;
mod forwarded;
mod hosts;
mod index;
mod policy;
mod retry;
mod rule;
mod services;
mod session;
mod spelling;
mod stream;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, HashMap};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use clustermesh_api::manifest::{
    ClientValidation, GatewayListener, GatewaySettings, ListenerProtocol, ProxyCertificateSpec,
    ProxyPasswordFileSpec, ProxyRouteManifest, Reference,
};
use http::{Method, Request, Response, StatusCode};
use serde::{Deserialize, Serialize};

use crate::balance::SharedBalancer;
use crate::head;
use crate::service_routes::Frontend;
pub use chosen::Chosen;
pub use forwarded::Source;
pub use hosts::{Handshake, VerifiedClient};
use index::{Index, host_key, host_keys};
pub use policy::{DeniedBackend, GatewayPolicy, POLICY_PREFIX, Sender};
pub use retry::{Ended, Retries};
pub use rule::{Destination, Plan, Rule};
pub use services::ServiceCall;
pub use stream::{Termination, udp_key};

/// RFC 1035, 2.3.4. It bounds the lookups for one request.
const HOST_BYTES_MAX: usize = 253;

/// One entry of the gateways' configuration.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Item {
    /// A gateway that this node serves.
    Gateway {
        /// Its namespace.
        namespace: String,
        /// Its name.
        name: String,
        /// Its listeners.
        listeners: Vec<GatewayListener>,
        /// Its settings.
        #[serde(default)]
        settings: Box<GatewaySettings>,
        /// A proxy of 0.3.0 needs it to keep paths as they were sent.
        #[serde(default)]
        has_nginx_routing: bool,
    },
    /// A VIP with routes, under its [key](crate::service_routes::frontend_key).
    Frontend(Frontend),
    /// A route of such a gateway or VIP.
    Route(Box<ProxyRouteManifest>),
    /// The load balancer's list, under a [`backends_key`]. A backend with more weight occurs several times.
    /// Each group keeps its share of the list, whatever its latency.
    Backends(Vec<Vec<SocketAddr>>),
    /// A certificate, under a [`certificate_key`].
    Certificate(ProxyCertificateSpec),
    /// A password file, under a [`passwords_key`](crate::access::passwords_key).
    Passwords(ProxyPasswordFileSpec),
    /// The network policies of a gateway, under [`POLICY_PREFIX`].
    Policy(GatewayPolicy),
}

/// Before a [`backends_key`], it names the list of that port's spares.
pub const SPARES_PREFIX: &str = "spares/";

const SPILL_OVER_PREFIX: &str = "spill-over/";

/// The key of the backends that are in a port's list only by spill-over. It carries `health`.
///
/// `health` is the number of ready preferred backends, in thousandths of those that the Service demands.
#[must_use]
pub fn spill_over_key(backends_key: &str, health: u32) -> String {
    format!("{SPILL_OVER_PREFIX}{health}/{backends_key}")
}

/// The key of the backends of a Service's port. `own` is the namespace of the route.
#[must_use]
pub fn backends_key(service: &Reference, own: &str, port: u16) -> String {
    format!("backends/{}:{port}", service.resolve(own))
}

/// The key of a certificate. `own` is the namespace of the object that refers to it.
#[must_use]
pub fn certificate_key(certificate: &Reference, own: &str) -> String {
    format!("certificate/{}", certificate.resolve(own))
}

/// The connection on which a request has arrived.
#[derive(Clone, Debug)]
pub struct Arrival {
    /// The node's port.
    pub port: u16,
    /// The client's address.
    pub client: IpAddr,
    /// The server name of the TLS handshake, in lower case and perhaps empty. `None` in clear text.
    pub server_name: Option<String>,
}

/// The outcome for a request.
#[derive(Debug)]
pub enum Decision {
    /// The proxy answers.
    Answer(Response<&'static str>),
    /// The request has been changed as the rule says, and goes to a backend.
    Forward {
        /// The rule.
        rule: Arc<Rule>,
        /// Its choices for this request.
        plan: Plan,
    },
}

impl Decision {
    fn ambiguous() -> Self {
        Self::error(
            StatusCode::BAD_REQUEST,
            "the host or the path is invalid or ambiguous\n",
        )
    }

    fn misdirected() -> Self {
        Self::error(
            StatusCode::MISDIRECTED_REQUEST,
            "this connection is for another listener or host\n",
        )
    }

    fn error(status: StatusCode, text: &'static str) -> Self {
        let mut response = Response::new(text);
        *response.status_mut() = status;
        Self::Answer(response)
    }
}

#[derive(Debug)]
struct Listener {
    name: String,
    /// As clients know it.
    port: u16,
    protocol: ListenerProtocol,
    certificates: Vec<String>,
    client_validation: Option<Arc<ClientValidation>>,
}

#[derive(Debug)]
struct Port {
    gateway: String,
    /// `None` while they are the defaults.
    settings: Option<Arc<GatewaySettings>>,
    default_certificate: Option<String>,
    protocol: ListenerProtocol,
    /// By [`host_key`].
    listeners: HashMap<String, Listener>,
}

impl Port {
    fn listener(&self, host: &str) -> Option<&Listener> {
        host_keys(host).find_map(|(key, _)| self.listeners.get(key))
    }
}

/// All gateways of this node.
#[derive(Debug, Default)]
pub struct Router {
    gateways: BTreeMap<String, Item>,
    ports: BTreeMap<u16, Port>,
    udp_ports: BTreeMap<u16, Port>,
    conflicts: Vec<String>,
    frontends: HashMap<String, Frontend>,
    index: Index,
    balancers: HashMap<String, SharedBalancer>,
    policies: HashMap<String, Arc<GatewayPolicy>>,
}

impl Router {
    /// Replaces or removes one entry. The work is proportional to that entry, or to all listeners if it is a gateway.
    pub fn set(&mut self, key: &str, item: Option<&Item>) {
        if let Some(key) = key.strip_prefix(SPARES_PREFIX) {
            if let Some(Item::Backends(groups)) = item {
                let balancer = self.balancers.entry(key.to_owned()).or_default();
                balancer.with(|all| all.set_spares(key, groups));
            } else if let Some(balancer) = self.balancers.get(key) {
                balancer.with(|all| all.set_spares(key, &[]));
            }
            return;
        }
        if let Some(rest) = key.strip_prefix(SPILL_OVER_PREFIX)
            && let Some((health, key)) = rest.split_once('/')
            && let Ok(health) = health.parse()
        {
            if let Some(Item::Backends(groups)) = item {
                let balancer = self.balancers.entry(key.to_owned()).or_default();
                balancer.with(|all| all.set_spill_over(health, groups));
            } else if let Some(balancer) = self.balancers.get(key) {
                balancer.with(|all| all.end_spill_over(health));
            }
            return;
        }
        self.index.remove(key);
        self.frontends.remove(key);
        let balancer = self.balancers.remove(key);
        let mut are_ports_new = self.gateways.remove(key).is_some();
        match item {
            Some(gateway @ Item::Gateway { .. }) => {
                self.gateways.insert(key.to_owned(), gateway.clone());
                are_ports_new = true;
            }
            Some(Item::Frontend(of)) => drop(self.frontends.insert(key.to_owned(), of.clone())),
            Some(Item::Route(route)) => self.index.insert(key, route),
            Some(Item::Backends(groups)) => {
                let balancer = balancer.unwrap_or_default();
                balancer.with(|all| all.set(key, groups));
                self.balancers.insert(key.to_owned(), balancer);
            }
            Some(Item::Policy(policy)) => self.set_policy(key, Some(policy)),
            Some(Item::Certificate(_) | Item::Passwords(_)) => {}
            None => self.set_policy(key, None),
        }
        if are_ports_new {
            self.assign_ports();
        }
    }

    fn assign_ports(&mut self) {
        self.ports.clear();
        self.udp_ports.clear();
        self.conflicts.clear();
        for item in self.gateways.values() {
            let Item::Gateway {
                namespace,
                name,
                listeners,
                settings,
                ..
            } = item
            else {
                continue;
            };
            let shared = (**settings != GatewaySettings::default())
                .then(|| Arc::new(GatewaySettings::clone(settings)));
            let gateway = format!("{namespace}/{name}");
            for listener in listeners {
                let number = listener.bound_port();
                let ports = match listener.protocol {
                    ListenerProtocol::Udp => &mut self.udp_ports,
                    _ => &mut self.ports,
                };
                let port = ports.entry(number).or_insert_with(|| Port {
                    gateway: gateway.clone(),
                    settings: shared.clone(),
                    default_certificate: settings
                        .default_certificate
                        .as_ref()
                        .map(|of| certificate_key(of, namespace)),
                    protocol: listener.protocol,
                    listeners: HashMap::new(),
                });
                if port.gateway != gateway {
                    self.conflicts.push(format!(
                        "gateway {gateway} is not served on port {number}, which {} has; give one of them another hostPort",
                        port.gateway
                    ));
                    continue;
                }
                let certificates = listener.certificates.iter();
                let value = Listener {
                    name: listener.name.clone(),
                    port: listener.port,
                    protocol: listener.protocol,
                    client_validation: listener.client_validation.clone().map(Arc::new),
                    certificates: Vec::from_iter(
                        certificates.map(|of| certificate_key(of, namespace)),
                    ),
                };
                let key = host_key(listener.hostname.as_deref().unwrap_or_default());
                port.listeners.insert(key.to_owned(), value);
            }
        }
    }

    /// The TCP ports to listen on.
    pub fn ports(&self) -> impl Iterator<Item = u16> {
        self.ports.keys().copied()
    }

    /// The protocol of a TCP port. `Https` and `Tls` each stand for both.
    #[must_use]
    pub fn protocol(&self, port: u16) -> Option<ListenerProtocol> {
        self.ports.get(&port).map(|port| port.protocol)
    }

    /// The settings of the gateway that has a TCP port. `None` while they are the defaults.
    #[must_use]
    pub fn settings(&self, port: u16) -> Option<&Arc<GatewaySettings>> {
        self.ports.get(&port)?.settings.as_ref()
    }

    /// Warnings about listeners whose port another gateway has.
    #[must_use]
    pub fn conflicts(&self) -> &[String] {
        &self.conflicts
    }

    /// The keys of the certificates for a TLS handshake, the best first. `server_name` is in lower case.
    #[must_use]
    pub fn certificates(&self, port: u16, server_name: &str) -> Vec<&str> {
        let Some(port) = self.ports.get(&port) else {
            return Vec::new();
        };
        match port.listener(server_name) {
            None => Vec::new(),
            Some(listener) if listener.certificates.is_empty() => {
                let mut keys = self
                    .index
                    .certificates(&port.gateway, &listener.name, server_name);
                keys.extend(port.default_certificate.as_deref());
                keys
            }
            Some(listener) => listener.certificates.iter().map(String::as_str).collect(),
        }
    }

    /// Decides about a [canonical](head::canonicalise) request. `random` chooses among the Services of a rule.
    /// Sessions begin and end by `unix_seconds`.
    pub fn decide<B>(
        &self,
        arrival: &Arrival,
        request: &mut Request<B>,
        random: u64,
        unix_seconds: u64,
    ) -> Decision {
        if request.method() == Method::CONNECT {
            return Decision::error(
                StatusCode::METHOD_NOT_ALLOWED,
                "a gateway opens no tunnels\n",
            );
        }
        let host = without_port(head::host(request)).to_ascii_lowercase();
        if host.len() > HOST_BYTES_MAX {
            return Decision::ambiguous();
        }
        let not_found =
            || Decision::error(StatusCode::NOT_FOUND, "no route matches this request\n");
        if let Some(call) = request.extensions_mut().remove::<Arc<ServiceCall>>() {
            let asked = (arrival.client, host.as_str());
            let decision = self.decide_for_service(&call, asked, request, random, unix_seconds);
            return decision.unwrap_or_else(not_found);
        }
        let Some(port) = self.ports.get(&arrival.port) else {
            return not_found();
        };
        let Some(listener) = port.listener(&host) else {
            return not_found();
        };
        // Browsers reuse a connection for all names of its certificate. Status 421 makes them open another one.
        let fits = match (&arrival.server_name, listener.protocol) {
            (Some(name), ListenerProtocol::Https) => port
                .listener(name)
                .is_some_and(|of| of.name == listener.name),
            (None, ListenerProtocol::Http) => true,
            _ => false,
        };
        let note = |request: &mut Request<B>, chosen: Chosen| {
            let chosen = chosen.at(&port.gateway, &listener.name);
            request.extensions_mut().insert(chosen);
        };
        if !fits {
            note(request, Chosen::default());
            return Decision::misdirected();
        }
        let (mut source, mut is_strict) = (
            Source::direct(arrival.client, listener.protocol, listener.port),
            false,
        );
        if let Some(settings) = &port.settings {
            (source, is_strict) = (
                source.forwarded(settings, request.headers()),
                settings.normalize_paths == Some(true),
            );
        }
        // Any namespace can choose the authorities of a single host, so only those of a listener stand behind this header.
        if arrival.server_name.is_some() && listener.client_validation.is_none() {
            request.headers_mut().remove("client-cert");
        }
        let Ok(selected) = spelling::select(request, is_strict, |of, path| {
            self.index
                .find(&port.gateway, &listener.name, (&host, true), of, path)
        }) else {
            note(request, Chosen::default());
            return Decision::ambiguous();
        };
        match selected {
            Some((rule, matched)) => {
                note(request, rule.chosen.clone());
                let found = rule::Found {
                    source,
                    has_tls: arrival.server_name.is_some(),
                    is_edge: true,
                    host: &host,
                    matched,
                    balancers: &self.balancers,
                    unix_seconds,
                };
                rule.apply(&found, request, random)
            }
            None => {
                note(request, Chosen::default());
                not_found()
            }
        }
    }

    /// The backends under a [`backends_key`].
    #[must_use]
    pub fn balancer(&self, key: &str) -> Option<&SharedBalancer> {
        self.balancers.get(key)
    }
}

/// Also removes the dot of an absolute DNS name, which must not lead to another route.
fn without_port(host: &str) -> &str {
    let name = match host.rsplit_once(':') {
        Some((name, port)) if !port.contains(']') => name,
        _ => host,
    };
    name.trim_suffix('.')
}

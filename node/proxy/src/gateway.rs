//! Serves gateways: listeners on the node's own addresses, TLS, and traffic to the backends of Services.
//!
//! Upstream sockets are the host's. Their source is the node's router address, which every cluster of the mesh can route.

mod access;
mod access_log;
mod buffer;
mod compress;
mod forward;
mod policy;
mod proxied;
mod service_routes;
#[cfg(test)]
mod tests;
mod tls;
mod udp;
mod verifier;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::OwnedFd;
use std::sync::{Arc, Mutex, PoisonError, RwLock, RwLockReadGuard};
use std::time::Duration;

use clustermesh_api::manifest::{GatewaySettings, ListenerProtocol, Protocol};
use clustermesh_ebpf_abi::INGRESS_MARK;
use clustermesh_process::feed::Change;
use clustermesh_process::permits::Permits;
use clustermesh_proxy_core::feed::{Event, Item};
use clustermesh_proxy_core::route::{
    self, Arrival, DeniedBackend, GatewayPolicy, Handshake, Router,
};
use rustls::sign::CertifiedKey;
use socket2::{Domain, Socket, Type};
use tokio::net::TcpListener;
use tracing::{debug, warn};

use crate::Context;
use crate::handover::{Ports, Sockets};
use crate::http::{self, Watched};
use crate::telemetry::{Events, Fault};
pub use service_routes::ServiceRoutes;

/// The agent puts this in front of the keys of its feature `gateway`.
const KEY_PREFIX: &str = "gateway/";
/// Begins the names of shared UDP sockets. It must not begin like those of TCP.
const UDP_PREFIX: &str = "gateway-udp/";
const BACKLOG: i32 = 4096;
const HANDSHAKE_WITHIN: Duration = Duration::from_secs(10);
/// Limit of the warnings in the agent's status.
const WARNINGS_MAX: usize = 16;

/// The configuration. One lock covers all of it, so a route and its backends switch together.
#[derive(Debug, Default)]
struct State {
    router: Router,
    certificates: HashMap<String, Arc<CertifiedKey>>,
    guards: access::Guards,
}

/// The configuration and, for a client's connection, the TCP port on which it has arrived.
#[derive(Clone, Debug, Default)]
struct Shared(Arc<RwLock<State>>, Option<u16>);

impl Shared {
    /// The network policies of the gateway that has the port.
    fn policy(&self) -> Option<Arc<GatewayPolicy>> {
        let port = (self.1?, Protocol::Tcp);
        self.read().router.policy(port).cloned()
    }

    fn keeps_case(&self) -> bool {
        let settings = self.1.and_then(|port| self.settings(port));
        settings.is_some_and(|of| of.preserve_header_case)
    }

    fn settings(&self, port: u16) -> Option<Arc<GatewaySettings>> {
        self.read().router.settings(port).cloned()
    }

    fn read(&self) -> RwLockReadGuard<'_, State> {
        self.0.read().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Problems that the operator must fix, by their objects. The agent's status shows them.
#[derive(Clone)]
struct Warnings {
    all: Arc<Mutex<BTreeMap<String, String>>>,
    events: Events,
    sockets: Sockets,
}

impl Warnings {
    fn set(&self, object: &str, warning: Option<String>) {
        let mut all = self.all.lock().unwrap_or_else(PoisonError::into_inner);
        if all.get(object) == warning.as_ref() {
            return;
        }
        all.remove(object);
        if let Some(warning) = warning {
            warn!("{warning}");
            all.insert(object.to_owned(), warning);
        }
        drop(all);
        self.report();
    }

    fn report(&self) {
        // The agent keeps the last report, and only the owner of the listeners knows their faults.
        if !self.sockets.is_owner() {
            return;
        }
        let all = self.all.lock().unwrap_or_else(PoisonError::into_inner);
        let first = all.values().take(WARNINGS_MAX).cloned().collect();
        self.events.send(Event::GatewayWarnings(first));
    }
}

/// All gateways of this node.
pub struct Gateways {
    context: Context,
    state: Shared,
    ports: BTreeSet<(u16, Protocol)>,
    listeners: Ports,
    udp_listeners: Ports,
    udp_flows: Permits,
    was_owner: bool,
    warnings: Warnings,
}

impl Gateways {
    /// Serves none yet.
    pub fn new(context: Context) -> Self {
        Self {
            warnings: Warnings {
                all: Arc::default(),
                events: context.events.clone(),
                sockets: context.sockets.clone(),
            },
            listeners: Ports::new(KEY_PREFIX, context.sockets.clone()),
            udp_listeners: Ports::new(UDP_PREFIX, context.sockets.clone()),
            udp_flows: Permits::new(udp::FLOWS_MAX, udp::FLOWS_MAX),
            was_owner: false,
            context,
            state: Shared::default(),
            ports: BTreeSet::new(),
        }
    }

    /// Applies a change of the feed.
    pub fn apply(&mut self, change: &Change<Item>) {
        let changed = change.changed.iter().filter_map(|key| {
            let item = match change.entries.get(key).map(|entry| &entry.value) {
                Some(Item::Gateway(item)) => Some(item),
                _ => None,
            };
            let key = key.strip_prefix(KEY_PREFIX)?;
            Some((key, item, self.certificate(key, item)))
        });
        // Requests do not wait while keys are parsed.
        let changed: Vec<_> = changed.collect();
        let mut state = self.state.0.write().unwrap_or_else(PoisonError::into_inner);
        for (key, item, certificate) in changed {
            state.router.set(key, item);
            state.guards.set(key, item);
            match (item, certificate) {
                (None, _) => drop(state.certificates.remove(key)),
                (_, Some(certificate)) => {
                    drop(state.certificates.insert(key.to_owned(), certificate))
                }
                _ => {}
            }
        }
        let tcp = state.router.ports().map(|port| (port, Protocol::Tcp));
        let udp = state.router.udp_ports().map(|port| (port, Protocol::Udp));
        let wanted: BTreeSet<_> = tcp.chain(udp).collect();
        let conflict = state.router.conflicts().first().cloned();
        drop(state);
        self.warnings.set("conflict", conflict);
        for port in self.ports.difference(&wanted) {
            self.warnings.set(&port_name(*port), None);
        }
        self.ports = wanted;
        if change.first {
            self.warnings.report();
        }
    }

    /// Afterwards each port listens, or has a warning. Returns false if one has a warning.
    pub fn repair(&mut self) -> bool {
        for (listeners, protocol) in [
            (&mut self.listeners, Protocol::Tcp),
            (&mut self.udp_listeners, Protocol::Udp),
        ] {
            let wanted = self.ports.iter().filter(|(_, of)| *of == protocol);
            listeners.keep_only(&wanted.map(|(port, _)| *port).collect());
        }
        let mut is_complete = true;
        for port in self.ports.clone() {
            let name = port_name(port);
            let text =
                |error| format!("cannot listen on port {name} for a gateway: {error}; retrying");
            let warning = self.open(port).err().map(text);
            is_complete &= warning.is_none();
            self.warnings.set(&name, warning);
        }
        if !std::mem::replace(&mut self.was_owner, self.context.sockets.is_owner()) {
            self.warnings.report();
        }
        is_complete
    }

    fn certificate(&self, key: &str, item: Option<&route::Item>) -> Option<Arc<CertifiedKey>> {
        let loaded = match item {
            Some(route::Item::Certificate(pem)) => Some(clustermesh_process::tls::certified_key(
                &pem.chain,
                &pem.private_key,
            )),
            _ => None,
        };
        let error = loaded.as_ref().and_then(|loaded| loaded.as_ref().err());
        let text = |error| {
            format!(
                "cannot load {key}: {error}; an earlier version stays in use until you replace it"
            )
        };
        self.warnings.set(key, error.map(text));
        loaded?.ok().map(Arc::new)
    }

    fn open(&mut self, (port, protocol): (u16, Protocol)) -> io::Result<()> {
        let (context, state) = (self.context.clone(), self.state.clone());
        if protocol == Protocol::Tcp {
            return self.listeners.serve(
                port,
                || listen(port),
                |listener| Ok(accept(listener, port, state, context)),
            );
        }
        let (flows, events) = (self.udp_flows.clone(), context.events.clone());
        let relay = move |socket| {
            Ok(context.workers.run(async move {
                if let Err(error) = udp::serve(socket, INGRESS_MARK, state, flows, events).await {
                    warn!(%error, port, "cannot serve a UDP port; restart the proxy");
                }
            }))
        };
        self.udp_listeners
            .serve_socket(port, || udp::listen(port), relay)
    }
}

fn port_name((port, protocol): (u16, Protocol)) -> String {
    format!("{port}/{}", protocol.name())
}

/// A socket for both address families, and the address to bind it to.
fn wildcard(kind: Type, port: u16) -> io::Result<(Socket, SocketAddr)> {
    let Ok(socket) = Socket::new(Domain::IPV6, kind.nonblocking(), None) else {
        // The kernel has no IPv6.
        let socket = Socket::new(Domain::IPV4, kind.nonblocking(), None)?;
        return Ok((socket, (Ipv4Addr::UNSPECIFIED, port).into()));
    };
    socket.set_only_v6(false)?;
    Ok((socket, (Ipv6Addr::UNSPECIFIED, port).into()))
}

fn listen(port: u16) -> io::Result<OwnedFd> {
    let (socket, address) = wildcard(Type::STREAM, port)?;
    socket.set_reuse_address(true)?;
    socket.bind(&address.into())?;
    socket.listen(BACKLOG)?;
    Ok(socket.into())
}

async fn accept(listener: TcpListener, port: u16, state: Shared, context: Context) {
    let acceptor = Arc::new(tls::Acceptor::new(port, state.clone()));
    let workers = context.workers.clone();
    let shared = state.clone();
    let is_proxy = move |address| shared.settings(port).is_some_and(|of| of.trusts(address));
    let serve =
        move |io, client| serve(io, client, acceptor.clone(), state.clone(), context.clone());
    workers.accept_behind(listener, is_proxy, serve).await;
}

async fn serve(
    mut io: Watched,
    client: SocketAddr,
    acceptor: Arc<tls::Acceptor>,
    state: Shared,
    context: Context,
) {
    let Ok(local) = io.socket().local_addr() else {
        return;
    };
    let (port, workload) = (local.port(), local.port().to_string());
    let deny = |to| policy::report(&context.events, [client, to], Protocol::Tcp);
    if !state
        .read()
        .router
        .admits((port, Protocol::Tcp), client.ip())
    {
        return deny(local);
    }
    let mut source = client.ip();
    if state
        .settings(port)
        .is_some_and(|of| of.proxy_protocol && of.trusts(source))
    {
        let Some(named) = Box::pin(proxied::client(&mut io, source, &context.limits)).await else {
            return;
        };
        source = named;
    }
    let admitted = context.limits.connection(io, &workload, &context.ending);
    let Some(io) = admitted.await else { return };
    let protocol = state.read().router.protocol(port);
    let forwarder = forward::Forwarder {
        state: Shared(state.0, Some(port)),
        limits: context.limits.clone(),
        source: None,
        mark: INGRESS_MARK,
        namespace: None,
    };
    let keeps_case = forwarder.state.keeps_case();
    let handler = |forwarder, server_name, certificate: Option<Arc<Handshake>>| {
        let connection = Arc::new(forward::Connection {
            arrival: Arrival {
                port,
                client: source,
                server_name,
            },
            client,
            local: SocketAddr::new(local.ip().to_canonical(), port),
            events: context.events.clone(),
            forwarder,
        });
        move |mut request: ::http::Request<http::Body>| {
            tls::set_client_certificate(&mut request, certificate.as_ref());
            connection.clone().handle(request)
        }
    };
    // The steps that plain HTTP does not take are boxed, so that its connections stay small.
    let relayed = match protocol {
        None | Some(ListenerProtocol::Udp) => return,
        Some(ListenerProtocol::Http) => {
            return http::serve_cased(
                io,
                &context.ending,
                keeps_case,
                handler(forwarder, None, None),
            )
            .await;
        }
        Some(ListenerProtocol::Tcp) => Box::pin(forwarder.relay(io, (port, ""), None)).await,
        Some(ListenerProtocol::Https | ListenerProtocol::Tls) => {
            let handshake =
                Box::pin(tokio::time::timeout(HANDSHAKE_WITHIN, acceptor.accept(io))).await;
            match handshake.map_err(io::Error::from).flatten() {
                Ok((name, tls::Client::Https(io, certificate))) => {
                    return http::serve_cased(
                        io,
                        &context.ending,
                        keeps_case,
                        handler(forwarder, Some(name), certificate),
                    )
                    .await;
                }
                Ok((name, tls::Client::Terminated(io))) => {
                    Box::pin(forwarder.relay(io, (port, &name), None)).await
                }
                Ok((name, tls::Client::Passthrough(io, hello))) => {
                    Box::pin(forwarder.relay(io, (port, &name), Some(hello))).await
                }
                // Load balancers check a port by connecting and closing.
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return,
                Err(error) => {
                    Fault::Handshake.count();
                    debug!(%error, %client, "a TLS handshake has failed");
                    return;
                }
            }
        }
    };
    if let Err(error) = relayed {
        if let Some(DeniedBackend(backend)) = error.get_ref().and_then(|of| of.downcast_ref()) {
            return deny(*backend);
        }
        debug!(%error, %client, port, "a relayed connection has ended");
    }
}

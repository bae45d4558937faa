//! The client port: accept loop, mutual TLS (in clear where asked for), HTTP/1.1 and HTTP/2, gRPC services beside plain
//! HTTP pages.

mod call_metrics;
mod delegates;
mod entry;
mod progress;
mod request_timeout;
mod tunnels;
mod write_timeout;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use clustermesh_ca::Certificate;
use clustermesh_process::identity::{is_machine, is_responder, user_id};
use clustermesh_process::permits::Permits;
use clustermesh_process::tls::{DelegateTls, members_named};
use clustermesh_process::{CertificateSubject, Drain, Listener, ServerTls, TlsConnection};
use clustermesh_relay::stream::{Gate, Gated, OnTcp, prefer_bbr};
use http::{HeaderMap, HeaderValue, Request, Response, StatusCode, header};
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tonic::body::Body;
use tracing::{debug, warn};

pub use self::entry::Strangers;

use self::call_metrics::{Call, CallMetrics};
use self::progress::Stuck;
use self::request_timeout::RequestTimeout;
use self::write_timeout::WriteTimeout;
use crate::auth::{Caller, Role, SharedCa};
use crate::client_port::gateway::{self, Gateway};
use crate::client_port::grpc::Services;
use crate::client_port::pages::Pages;
use crate::config::LimitsConfig;
use crate::connections::coalesce::Coalesced;
use crate::connections::hello::Hello;
use crate::connections::pending::{Evicted, PendingConnection, PendingConnections};
use crate::connections::ports::not_bound;
use crate::connections::tcp;
use crate::connections::wakes::on_own_wakes;
use crate::mesh::reader::LiveReader;
use crate::metrics::ServeMetrics;
use crate::response_budget::hold_until_sent;
use crate::store::Store;
use crate::trust::now_seconds;
use crate::trust::{REFRESH, Trust};

/// Receive window of one stream.
const HTTP2_STREAM_WINDOW_BYTES: u32 = 1 << 20;
/// Receive window of one connection.
const HTTP2_CONNECTION_WINDOW_BYTES: u32 = 4 << 20;
/// A lapsed certificate needs its connection for one call.
const LAPSED_CONNECTION_LIFE: Duration = Duration::from_secs(15);

/// The port and what it serves.
#[derive(Debug)]
pub struct ClientPort {
    listener: TcpListener,
    /// On loopback, without certificates.
    clear: Option<TcpListener>,
    entry: Option<TcpListener>,
    strangers: Strangers,
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    tls: ServerTls,
    delegate_tls: DelegateTls,
    delegates: Permits,
    store: Store,
    trust: Arc<Trust>,
    services: Services,
    gateway: Gateway,
    pages: Pages,
    cluster: Option<String>,
    limits: LimitsConfig,
    metrics: ServeMetrics,
    call_metrics: CallMetrics,
    pending: PendingConnections,
    request_timeout: RequestTimeout,
}

/// Parts of a [`ClientPort`].
#[derive(Debug)]
pub struct ClientPortParts {
    /// Certificate and client CA.
    pub tls: ServerTls,
    /// Records certificates, and readmits lapsed ones.
    pub trust: Arc<Trust>,
    /// Has the copies that list the peers' VMs.
    pub store: Store,
    /// The gRPC services.
    pub services: Services,
    /// etcd's JSON gateway to them.
    pub gateway: Gateway,
    /// Plain HTTP pages.
    pub pages: Pages,
    /// Name of the own cluster: decides the callers' roles.
    pub cluster: Option<String>,
    /// Bounds of connections.
    pub limits: LimitsConfig,
    /// The entry port's services for clients without a certificate.
    pub strangers: Strangers,
    /// Counters of connections.
    pub metrics: ServeMetrics,
}

impl ClientPort {
    /// Binds `address`, `clear` for calls without TLS, and `entry` for peers and machines.
    ///
    /// # Errors
    /// When an address is taken or not of this machine.
    pub async fn bind(
        address: SocketAddr,
        clear: Option<SocketAddr>,
        entry: Option<SocketAddr>,
        parts: ClientPortParts,
    ) -> anyhow::Result<Self> {
        let bind = async |key: &str, address: SocketAddr| {
            TcpListener::bind(address)
                .await
                .map_err(|error| not_bound(key, address, &error))
        };
        Ok(Self {
            listener: bind("listen_client", address).await?,
            clear: match clear {
                Some(address) => Some(bind("listen_client_clear", address).await?),
                None => None,
            },
            entry: match entry {
                Some(address) => Some(bind("listen_entry", address).await?),
                None => None,
            },
            strangers: parts.strangers,
            shared: Arc::new(Shared {
                call_metrics: CallMetrics::new(&parts.metrics.handled)?,
                pending: PendingConnections::new(
                    "client port",
                    parts.limits.max_unfinished_connections,
                    parts.metrics.unfinished_evicted.clone(),
                ),
                request_timeout: RequestTimeout {
                    within: parts.limits.request_timeout(),
                    late: parts.metrics.requests_late.clone(),
                },
                delegate_tls: parts.tls.for_delegates()?,
                delegates: delegates::permits(&parts.limits),
                store: parts.store,
                tls: parts.tls,
                trust: parts.trust,
                services: parts.services,
                gateway: parts.gateway,
                pages: parts.pages,
                cluster: parts.cluster,
                limits: parts.limits,
                metrics: parts.metrics,
            }),
        })
    }

    /// The bound address.
    ///
    /// # Errors
    /// When the socket cannot say.
    pub fn local_addr(&self) -> std::io::Result<SocketAddr> {
        self.listener.local_addr()
    }

    /// The bound address for calls in clear.
    ///
    /// # Errors
    /// When the socket cannot say.
    pub fn clear_addr(&self) -> std::io::Result<Option<SocketAddr>> {
        self.clear.as_ref().map(TcpListener::local_addr).transpose()
    }

    /// Accepts until the drain begins; connections then finish their calls.
    pub async fn serve(self, drain: Drain) {
        let slots = Arc::new(Semaphore::new(self.shared.limits.max_connections));
        let serve = |socket, security| accept(socket, security, &self.shared, &slots, &drain);
        let clear = async {
            if let Some(socket) = self.clear {
                serve(socket, Security::Clear).await;
            }
        };
        let entry = async {
            if let Some(socket) = self.entry {
                entry::accept(socket, self.strangers, &self.shared, &drain).await;
            }
        };
        tokio::join!(serve(self.listener, Security::Tls), clear, entry);
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Security {
    Tls,
    Clear,
    Entry,
}

/// Counts a connection until it ends, also by a panic.
struct Open {
    shared: Arc<Shared>,
    _slot: OwnedSemaphorePermit,
}

impl Drop for Open {
    fn drop(&mut self) {
        self.shared.metrics.connections.dec();
    }
}

async fn accept(
    socket: TcpListener,
    security: Security,
    shared: &Arc<Shared>,
    slots: &Arc<Semaphore>,
    drain: &Drain,
) {
    let (counted, slots) = (Arc::clone(shared), Arc::clone(slots));
    let listener = Listener::refusing("the client port", socket, move |_| {
        let Ok(_slot) = Arc::clone(&slots).try_acquire_owned() else {
            counted.metrics.connections_refused.inc();
            return None;
        };
        counted.metrics.connections.inc();
        let shared = Arc::clone(&counted);
        Some(Open { shared, _slot })
    });
    let connection = |stream: TcpStream, remote: SocketAddr| {
        let (shared, drain) = (Arc::clone(shared), drain.clone());
        async move {
            if let Err(error) = tcp::prepare(&stream) {
                debug!(%remote, %error, "TCP options");
            }
            let mut begun = shared.pending.begin(remote.ip());
            if security == Security::Clear {
                let caller = Arc::new(Caller::local());
                serve_http(&shared, stream, remote, caller, security, begun, &drain).await;
            } else if let Some((tls, caller)) =
                shake_hands(&shared, stream, remote, &mut begun.1).await
            {
                serve_http(&shared, tls, remote, caller, security, begun, &drain).await;
            }
        }
    };
    listener.serve(drain, connection).await;
}

async fn shake_hands(
    shared: &Shared,
    stream: TcpStream,
    remote: SocketAddr,
    evicted: &mut Evicted,
) -> Option<(TlsConnection, Arc<Caller>)> {
    let handshake = async {
        let peers = shared.services.peers();
        let (shared_ca, lapsed) = (peers.shared_ca(), shared.trust.lapsed_tls());
        let hello = Hello::peek(&stream).await;
        let shared_ca = shared_ca.filter(|ca| ca.is_asked_for(hello.server_name.as_deref()));
        let member = hello.server_name.as_deref().and_then(members_named);
        let (caller, tls) = if let Some((name, _)) = member {
            Box::pin(accept_member(
                shared,
                name,
                hello.is_delegate,
                stream,
                remote,
            ))
            .await?
        } else if hello.is_delegate {
            Box::pin(accept_delegate(shared, shared_ca, stream, remote)).await?
        } else if let Some(ca) = shared_ca {
            let tls = ca.tls().accept(stream).await?.ending_with_client_ca();
            (
                ca.caller(tls.peer_certificate()).with_address(remote.ip()),
                tls,
            )
        } else if let Some(server) = lapsed.filter(|_| hello.is_lapsed) {
            let tls = server.accept(stream).await?;
            let known = leaf(&tls)
                .ok()
                .and_then(|shown| shared.trust.readmit(&shown));
            let known = known.ok_or_else(|| {
                std::io::Error::other("the key of a lapsed certificate may not return")
            })?;
            (caller(shared, known, Proof::Lapsed, remote), tls)
        } else {
            let tls = shared.tls.accept(stream).await?;
            let removals = shared.trust.removals();
            // The handshake has used an earlier reading of the CA file, and a client can draw it out.
            if removals > 0 && tls.has_lost_client_ca() {
                return Err(std::io::Error::other("the client's CA was removed"));
            }
            let mut caller = caller(shared, leaf(&tls)?, Proof::Valid, remote);
            caller.ca_removals = removals;
            (caller, tls)
        };
        Ok::<_, std::io::Error>((tls, Arc::new(caller)))
    };
    let handshake = tokio::time::timeout(shared.limits.tls_handshake_timeout(), handshake);
    let shaken = tokio::select! {
        shaken = handshake => shaken,
        () = evicted.told() => return None,
    };
    match shaken {
        Ok(Ok(shaken)) => return Some(shaken),
        Ok(Err(error)) => {
            shared.tls.refused("client port", &remote, &error);
            shared.trust.failed_handshakes.note(remote.ip(), &error);
        }
        Err(_) => debug!(%remote, "TLS handshake timed out"),
    }
    shared.metrics.handshakes_failed.inc();
    None
}

async fn accept_member(
    shared: &Shared,
    name: &str,
    is_delegate: bool,
    stream: TcpStream,
    remote: SocketAddr,
) -> std::io::Result<(Caller, TlsConnection)> {
    let Some(member) = shared.services.peers().member(name) else {
        // This tells the client that its certificate is refused, which a closed connection would not.
        shared.tls.accept(stream).await?;
        return Err(std::io::Error::other("the client is no known member"));
    };
    let (peer, tls) = member.accept(stream, is_delegate).await?;
    if is_delegate {
        return delegate_of(shared, peer, tls);
    }
    Ok((peer.with_address(remote.ip()), tls))
}

/// The certificate of the peer's servers decides the role, as if they had come themselves.
async fn accept_delegate(
    shared: &Shared,
    shared_ca: Option<Arc<SharedCa>>,
    stream: TcpStream,
    remote: SocketAddr,
) -> std::io::Result<(Caller, TlsConnection)> {
    let (peer, tls) = if let Some(ca) = shared_ca {
        let tls = ca.delegate_tls().accept(stream).await?;
        (ca.caller(tls.peer_certificate()), tls)
    } else {
        let tls = shared.delegate_tls.accept(stream).await?;
        let mut peer = caller(shared, leaf(&tls)?, Proof::Delegated, remote);
        peer.ca_removals = shared.trust.removals();
        (peer, tls)
    };
    delegate_of(shared, peer, tls)
}

fn delegate_of(
    shared: &Shared,
    peer: Caller,
    tls: TlsConnection,
) -> std::io::Result<(Caller, TlsConnection)> {
    let (shown, store) = (tls.delegate_certificate(), LiveReader(&shared.store));
    let Some(delegate) = shown.and_then(|shown| peer.delegated_to(shown, &store)) else {
        shared.metrics.peer_vms_refused.inc();
        return Err(std::io::Error::other("the client is no VM of a peer"));
    };
    Ok((delegate, tls))
}

async fn serve_http<S>(
    shared: &Arc<Shared>,
    stream: S,
    remote: SocketAddr,
    caller: Arc<Caller>,
    security: Security,
    (pending, mut evicted): (PendingConnection, Evicted),
    drain: &Drain,
) where
    S: AsyncRead + AsyncWrite + OnTcp + Unpin + Send + 'static,
{
    let gate = Gate::default();
    let service = service_fn(|mut request: Request<Incoming>| {
        if request.uri().path() == crate::mesh::relay::OPEN_PATH {
            request.extensions_mut().insert(gate.clone());
        }
        let shared = Arc::clone(shared);
        let caller = Arc::clone(&caller);
        async move {
            if security == Security::Clear && request.headers().contains_key(header::ORIGIN) {
                return Ok(from_a_page());
            }
            if security == Security::Entry && !entry::serves(&caller, request.uri().path()) {
                return Ok(no_such_page());
            }
            if caller.exceeds_delegation(request.uri().path()) {
                return Ok(no_such_page());
            }
            if caller.is_lapsed() && request.uri().path() != REFRESH {
                return Ok(no_such_page());
            }
            // Boxed, because a stream would keep this future's kilobytes until its end.
            Ok::<_, !>(Box::pin(answer(&shared, caller, request)).await)
        }
    });
    let limits = &shared.limits;
    let mut builder = builder(limits);
    if caller.peer().is_some() {
        builder
            .http2()
            .max_frame_size(clustermesh_client::relay::FRAME_BYTES_MAX);
    }
    if caller.peer().is_some() && !caller.is_delegate() {
        // Records and tunnels cross the same WAN as the relay, and must not lose their share of it.
        prefer_bbr(stream.tcp());
        tunnels::admit_of_peer(&mut builder, limits);
    } else if caller.is_replica() {
        tunnels::admit_of_replica(&mut builder);
    }
    let stream = Coalesced::new(WriteTimeout::new(
        Gated::new(stream, gate.clone()),
        limits.keepalive(),
        shared.metrics.stuck_closed.clone(),
    ));
    let (stream, progress) = progress::followed(stream, pending);
    let connection = builder.serve_connection(TokioIo::new(stream), service);
    let mut connection = std::pin::pin!(connection);
    let outcome = tokio::select! {
        outcome = connection.as_mut() => outcome,
        stuck = on_own_wakes(progress.stuck(limits.http_start_timeout(), limits.keepalive())) => {
            match stuck {
                Stuck::NoHttp => shared.metrics.handshakes_failed.inc(),
                Stuck::InFrame => shared.metrics.stuck_closed.inc(),
            };
            debug!(%remote, ?stuck, "connection given up");
            return;
        }
        () = evicted.told() => return,
        () = on_own_wakes(distrusted(shared, &caller)) => return,
        () = on_own_wakes(shared.services.peers().dropped(&caller)) => return,
        () = on_own_wakes(delegates::unwanted(shared, &caller)) => return,
        () = on_own_wakes(drain.draining()) => {
            connection.as_mut().graceful_shutdown();
            tokio::select! {
                outcome = connection.as_mut() => outcome,
                () = drain.forced() => return,
            }
        }
    };
    if let Err(error) = outcome {
        // hyper treats every connection as HTTP/1 at first, so its timeout for a request's head can precede ours.
        if !progress.has_begun() && error.downcast_ref().is_some_and(hyper::Error::is_timeout) {
            shared.metrics.handshakes_failed.inc();
        }
        debug!(%remote, %error, "connection ended");
    }
}

/// The answer to calls from web pages. Any page that a browser of this machine shows could otherwise use the port in
/// clear. Browsers mark such calls.
fn from_a_page() -> Response<Body> {
    let mut response = Response::new(Body::new(Full::new(Bytes::from_static(
        b"this unencrypted port refuses calls from web pages; use listen_client\n",
    ))));
    *response.status_mut() = StatusCode::FORBIDDEN;
    response
}

fn is_grpc(headers: &HeaderMap) -> bool {
    headers
        .get(header::CONTENT_TYPE)
        .is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"))
}

/// gRPC would answer any path with HTTP's 200: a health check of a path that is not there would never fail.
fn no_such_page() -> Response<Body> {
    let text = Bytes::from_static(b"404 page not found\n");
    let mut response = Response::new(Body::new(Full::new(text)));
    *response.status_mut() = StatusCode::NOT_FOUND;
    let kind = HeaderValue::from_static("text/plain; charset=utf-8");
    response.headers_mut().insert(header::CONTENT_TYPE, kind);
    response
}

fn builder(limits: &LimitsConfig) -> auto::Builder<TokioExecutor> {
    let mut builder = auto::Builder::new(TokioExecutor::new());
    builder
        .http1()
        .timer(TokioTimer::new())
        .header_read_timeout(limits.http1_head_timeout());
    builder
        .http2()
        .timer(TokioTimer::new())
        .max_concurrent_streams(limits.max_streams_per_connection)
        .initial_stream_window_size(HTTP2_STREAM_WINDOW_BYTES)
        .initial_connection_window_size(HTTP2_CONNECTION_WINDOW_BYTES)
        .keep_alive_interval(limits.keepalive())
        .keep_alive_timeout(limits.keepalive());
    builder
}

fn leaf(tls: &TlsConnection) -> std::io::Result<Certificate> {
    let der = tls.peer_certificate().map_or(&[][..], AsRef::as_ref);
    Certificate::from_der(der).map_err(std::io::Error::other)
}

/// The way in which a client has come by a certificate.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Proof {
    Valid,
    Lapsed,
    /// It lacks the key, so the certificate does not count as in use.
    Delegated,
}

/// Once per connection: the certificate cannot change within it.
fn caller(shared: &Shared, certificate: Certificate, proof: Proof, remote: SocketAddr) -> Caller {
    let der = certificate.der.as_slice().into();
    let identity = CertificateSubject::from_certificate(&der).map_err(|error| {
        warn!(%remote, %error, "cannot derive a role from a client's certificate; refusing its calls");
        error.to_string()
    });
    let caller = match shared.trust.check_not_revoked(&certificate).and(identity) {
        Ok(identity) => {
            if proof == Proof::Valid {
                shared.trust.observe(&certificate, false);
            }
            Caller::new(&identity, shared.cluster.as_deref())
                .with_key(certificate.key_id.clone())
                .with_user_id(user_id(&der), !shared.trust.is_on_kubernetes())
                .with_responder_mark(is_responder(&der))
                .with_machine_mark(is_machine(&der))
                .with_address(remote.ip())
        }
        Err(reason) => Caller::nobody(reason),
    };
    caller.with_certificate(certificate, proof == Proof::Lapsed)
}

/// Returns when the caller's certificate no longer justifies its connection.
async fn distrusted(shared: &Shared, caller: &Caller) {
    match caller.certificate() {
        _ if caller.is_lapsed() => tokio::time::sleep(LAPSED_CONNECTION_LIFE).await,
        Some(certificate) => {
            // Members renew their certificates over the connections that they have, and relayed traffic depends on those.
            let is_user = matches!(caller.role(), Role::Operator { .. } | Role::Reader);
            tokio::select! {
                () = shared.trust.distrusted(certificate, caller.ca_removals) => {}
                () = expired(certificate), if is_user => {}
            }
        }
        None => std::future::pending().await,
    }
}

async fn expired(certificate: &Certificate) {
    /// A timer misses a step of the clock, and the time for which the machine is suspended.
    const CLOCK_POLL: Duration = Duration::from_secs(60);
    while let Ok(seconds) = u64::try_from(certificate.not_after - now_seconds()) {
        tokio::time::sleep(Duration::from_secs(seconds + 1).min(CLOCK_POLL)).await;
    }
}

async fn answer(
    shared: &Shared,
    caller: Arc<Caller>,
    mut request: Request<Incoming>,
) -> Response<Body> {
    let caller = shared.services.admitted(caller);
    let is_grpc = is_grpc(request.headers());
    let path = request.uri().path();
    let call = is_grpc.then(|| shared.call_metrics.counted(path)).flatten();
    if call.is_none() {
        // Boxed, because each gRPC call would allocate and copy these futures, too.
        if let Some(response) = Box::pin(shared.pages.respond(&caller, &request)).await {
            return response.map(Body::new);
        }
        if gateway::takes(path) {
            let response = shared.gateway.answer(&shared.services, caller, request);
            return hold_until_sent(Box::pin(response).await);
        }
        if !is_grpc {
            return no_such_page();
        }
        if let Some(unknown) = shared.call_metrics.unknown(path) {
            return unknown.into_http();
        }
    }
    request.extensions_mut().insert(caller);
    let one_message = call.as_ref().is_some_and(Call::takes_one_message);
    let request = request.map(|body| shared.request_timeout.body(body, one_message));
    let response = hold_until_sent(shared.services.call(request).await);
    match call {
        Some(call) => call.follow(response),
        None => response,
    }
}

//! Forwards one request to a backend.

use std::io;
use std::net::{IpAddr, SocketAddr};

use clustermesh_ebpf_abi::PROXY_EGRESS_MARK_BIT;
use clustermesh_proxy_core::head;
use clustermesh_proxy_core::policy::Connection;
use http::header::{HOST, TRANSFER_ENCODING, UPGRADE};
use http::uri::{Authority, Scheme};
use http::{HeaderValue, Method, Request, Response, StatusCode, Uri, Version};
use hyper::body::Body as _;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use tracing::debug;

use super::server::close_after;
use super::silence::Awaited;
use super::{Body, Dedicated, HalfOpen, Replay, Tls, answer, lease, pool};
use crate::health;
use crate::namespace::Namespace;
use crate::telemetry::Fault;

/// Marks the answer on a redirected connection that has outlived its server (RFC 9209).
const SERVER_GONE: (&str, &str) = ("proxy-status", "clustermesh; error=destination_unavailable");
/// The same if the server may have got the request.
const SERVER_LOST: (&str, &str) = ("proxy-status", "clustermesh; error=connection_terminated");

/// The protocol towards a backend.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Protocol {
    /// HTTP/1.1.
    Http1,
    /// The same, and names of headers keep their case. That costs a second map for each message.
    Http1Cased,
    /// HTTP/2 by prior knowledge, or by ALPN with TLS.
    H2c,
}

impl Protocol {
    /// How much of a request's body [`forward_kept`] needs again.
    pub(crate) const fn kept_bytes_max(self) -> usize {
        match self {
            Self::Http1 | Self::Http1Cased => 0,
            Self::H2c => lease::KEPT_BYTES_MAX,
        }
    }
}

/// A backend, and how to reach it. Requests with equal values share a pool of connections.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Upstream {
    /// The backend.
    pub address: SocketAddr,
    /// The source address, which need not be local. Without one the kernel chooses.
    pub source: Option<IpAddr>,
    /// The socket's mark; 0 = none.
    pub mark: u32,
    /// The namespace of the socket; `None` is that of the process.
    pub namespace: Option<Namespace>,
    /// The protocol.
    pub protocol: Protocol,
    /// `None` is clear text.
    pub tls: Option<Tls>,
    /// `None` shares the thread's pool.
    pub dedicated: Option<Dedicated>,
    /// Replaces the default limit of the wait for a connection.
    pub connect_within: Option<std::time::Duration>,
}

impl Upstream {
    /// The server of a redirected connection, from its client's address.
    pub(crate) fn transparent(connection: &Connection, namespace: &Namespace) -> Self {
        Self {
            address: connection.destination,
            source: Some(connection.source.ip()),
            mark: if connection.is_egress {
                PROXY_EGRESS_MARK_BIT
            } else {
                0
            },
            namespace: Some(namespace.clone()),
            protocol: Protocol::Http1,
            tls: None,
            dedicated: None,
            connect_within: None,
        }
    }

    pub(super) fn take_prepared(&self) -> Option<HalfOpen> {
        self.dedicated.as_ref()?.take_prepared()
    }

    /// Whether a connection of that epoch has lost its backend's node, or may have a former egress gateway.
    pub(super) fn is_outdated(&self, epoch: u64) -> bool {
        // A client's own connection keeps its gateway and outlasts a pause, as it does without the proxy.
        self.dedicated.is_none()
            && health::read(|losses| {
                losses.is_lost(self.address.ip(), epoch) || losses.is_rerouted(epoch)
            })
    }
}

/// Why a backend has not answered.
#[derive(Debug, thiserror::Error)]
pub enum ForwardError {
    /// The backend has not got the request.
    #[error("cannot connect to the backend: {0}")]
    Connect(#[from] io::Error),
    /// Nor has it now. The text leaves out the reason, which has names of the backend's certificate.
    #[error("TLS with the backend has failed; the proxy's log has the reason")]
    Tls(rustls::Error),
    /// An HTTP/2 backend has left it unprocessed on several connections.
    #[error("the backend refuses new requests")]
    Refused,
    /// The backend may have got it.
    #[error("the backend has not answered: {0}")]
    Exchange(#[from] hyper::Error),
    /// It may have got it before its node died.
    #[error("the node of the backend is dead")]
    NodeLost,
    /// The request cannot be expressed in the backend's protocol, or the backend has switched protocols unasked.
    #[error("client and backend do not agree on a protocol")]
    Protocol,
}

impl ForwardError {
    /// Whether another backend can take the request, whatever its method.
    #[must_use]
    pub fn is_unsent(&self) -> bool {
        matches!(self, Self::Connect(_) | Self::Tls(_) | Self::Refused)
    }

    /// Counts the failure, and returns the response for the client.
    #[must_use]
    pub fn into_response(self) -> Response<Body> {
        let (fault, status) = match self {
            Self::Connect(_) | Self::Refused => {
                (Fault::BackendUnreachable, StatusCode::SERVICE_UNAVAILABLE)
            }
            Self::NodeLost => (Fault::NodeLost, StatusCode::BAD_GATEWAY),
            Self::Tls(_) => (Fault::BackendTls, StatusCode::BAD_GATEWAY),
            Self::Exchange(_) | Self::Protocol => (Fault::BackendFailed, StatusCode::BAD_GATEWAY),
        };
        fault.count();
        answer(status, format!("{self}\n"))
    }
}

/// Sends a [canonical](head::canonicalise) request on a pooled connection, and returns when the response's head is there.
/// Bodies and trailers stream. After an accepted upgrade or `CONNECT`, a task relays the bytes.
///
/// It uses the request up. The caller only lends it, because each `async fn` on the way would otherwise keep room for two copies.
///
/// # Errors
/// There is no response.
pub async fn forward(
    request: &mut Request<Body>,
    upstream: &Upstream,
) -> Result<Response<Body>, ForwardError> {
    let replay = Replay::new(
        std::mem::take(request.body_mut()),
        upstream.protocol.kept_bytes_max(),
    );
    *request.body_mut() = replay.body();
    let awaited = Awaited::default();
    tokio::select! {
        biased;
        response = forward_kept(request, &replay, upstream, &awaited) => response,
        _ = awaited.until_lost(upstream.address.ip(), || false) => Err(ForwardError::NodeLost),
    }
}

/// As [`forward`], for a redirected client. If its server is gone, an HTTP/1 connection ends, so that the next one can fail over.
pub(crate) async fn forward_redirected(
    request: &mut Request<Body>,
    upstream: &Upstream,
) -> Response<Body> {
    let mut response = forward(request, upstream).await.unwrap_or_else(|error| {
        let status = match error {
            ForwardError::NodeLost | ForwardError::Exchange(_) => Some(SERVER_LOST),
            _ => error.is_unsent().then_some(SERVER_GONE),
        };
        let is_dead = matches!(error, ForwardError::NodeLost);
        let mut response = error.into_response();
        if is_dead {
            close_after(&mut response);
        }
        if let Some((name, value)) = status {
            response
                .headers_mut()
                .insert(name, HeaderValue::from_static(value));
        }
        response
    });
    if is_server_gone(&response) {
        close_after(&mut response);
    }
    response
}

/// Whether a proxy in front of the backend says that it cannot connect to it.
pub(crate) fn is_server_gone(response: &Response<Body>) -> bool {
    response.status() == StatusCode::SERVICE_UNAVAILABLE
        && response
            .headers()
            .get(SERVER_GONE.0)
            .is_some_and(|of| of == SERVER_GONE.1)
}

/// Whether such a proxy says that its connection has ended without a response.
pub(crate) fn is_server_lost(response: &Response<Body>) -> bool {
    response.status() == StatusCode::BAD_GATEWAY
        && response
            .headers()
            .get(SERVER_LOST.0)
            .is_some_and(|of| of == SERVER_LOST.1)
}

/// As [`forward`], for a request whose body comes from `replay`. The caller watches `awaited` for the death of the node.
pub(crate) async fn forward_kept(
    request: &mut Request<Body>,
    replay: &Replay,
    upstream: &Upstream,
    awaited: &Awaited,
) -> Result<Response<Body>, ForwardError> {
    let is_connect = request.method() == Method::CONNECT;
    let may_switch = is_connect || request.headers().contains_key(UPGRADE);
    let client = may_switch.then(|| hyper::upgrade::on(&mut *request));
    let mut response = match upstream.protocol {
        Protocol::Http1 | Protocol::Http1Cased => {
            as_http1(request);
            pool::send_http1(request, upstream, awaited).await?
        }
        Protocol::H2c => {
            as_http2(request, upstream).ok_or(ForwardError::Protocol)?;
            lease::send(request, replay, upstream, awaited).await?
        }
    };
    let status = response.status();
    let protocol = response.headers().get(UPGRADE).cloned();
    head::remove_hop_by_hop(response.headers_mut());
    // An HTTP/1.0 backend must not end the client's keep-alive.
    *response.version_mut() = Version::HTTP_11;
    let is_upgraded = status == StatusCode::SWITCHING_PROTOCOLS;
    if is_upgraded || (is_connect && status.is_success()) {
        let client = client.ok_or(ForwardError::Protocol)?;
        let body = std::mem::take(response.body_mut());
        tokio::spawn(relay(client, hyper::upgrade::on(&mut response), body));
        if let Some(protocol) = protocol.filter(|_| is_upgraded) {
            head::set_upgrade(response.headers_mut(), protocol);
        }
    }
    Ok(response)
}

fn as_http1(request: &mut Request<Body>) {
    let was_http2 = std::mem::replace(request.version_mut(), Version::HTTP_11) == Version::HTTP_2;
    if !request.headers().contains_key(HOST) {
        request
            .headers_mut()
            .insert(HOST, HeaderValue::from_static(""));
    }
    if !was_http2 {
        return;
    }
    // HTTP/2 splits cookies into several fields, which HTTP/1 does not allow (RFC 9113, 8.2.3).
    let cookies = request.headers().get_all(http::header::COOKIE).iter();
    let cookies: Vec<_> = cookies.map(HeaderValue::as_bytes).collect();
    if cookies.len() > 1
        && let Ok(joined) = HeaderValue::from_bytes(&cookies.join(&b"; "[..]))
    {
        request.headers_mut().insert(http::header::COOKIE, joined);
    }
    // Otherwise hyper sends a GET without its body.
    let body = request.body();
    if !body.is_end_stream()
        && body.size_hint().exact().is_none()
        && request.method() == Method::GET
    {
        let chunked = HeaderValue::from_static("chunked");
        request.headers_mut().insert(TRANSFER_ENCODING, chunked);
    }
}

fn as_http2(request: &mut Request<Body>, upstream: &Upstream) -> Option<()> {
    *request.version_mut() = Version::HTTP_2;
    let host = request.headers_mut().remove(HOST);
    if request.method() == Method::CONNECT {
        return Some(());
    }
    let mut parts = std::mem::take(request.uri_mut()).into_parts();
    parts.scheme = Some(
        upstream
            .tls
            .as_ref()
            .map_or(Scheme::HTTP, |_| Scheme::HTTPS),
    );
    let named = host.and_then(|host| Authority::try_from(host.as_bytes()).ok());
    parts.authority = named.or_else(|| upstream.address.to_string().parse().ok());
    *request.uri_mut() = Uri::from_parts(parts).ok()?;
    Some(())
}

/// The response's empty body keeps the lease of an HTTP/2 connection.
async fn relay(client: OnUpgrade, backend: OnUpgrade, _body: Body) {
    let relayed = async {
        let (client, backend) = tokio::try_join!(client, backend).map_err(io::Error::other)?;
        tokio::io::copy_bidirectional(&mut TokioIo::new(client), &mut TokioIo::new(backend)).await
    };
    if let Err(error) = relayed.await {
        debug!(%error, "an upgraded connection has failed");
    }
}

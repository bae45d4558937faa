//! Holds one connection at a time, to the first endpoint that accepts it. Endpoints are tried in turn.

use std::{
    fmt,
    future::Future,
    io,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use clustermesh_process::{ClientTls, TlsError, TlsMaterial, dial};
use clustermesh_rpc::v1::ConnectionFailure;
use http::Uri;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    sync::oneshot,
    time::{Instant, sleep_until, timeout},
};
use tonic::transport::{Channel, Endpoint as ChannelSettings};
use tracing::{debug, info};

use crate::{
    ClientError, ConfigError, ConnectError, Route, Transport,
    config::{ClientConfig, Target},
    failure::classify,
};

/// Time for one endpoint: resolve, connect, handshake.
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// The same by a [`Route`], which needs further round trips.
const ROUTE_TIMEOUT: Duration = Duration::from_secs(10);
/// First delay after a round in which no endpoint took the connection; doubled with every further one.
const BACKOFF_MIN: Duration = Duration::from_millis(50);
/// Longest delay. After a failure, the network is used again this soon.
const BACKOFF_MAX: Duration = Duration::from_secs(1);
/// A connection is at least this old before it is given up because its endpoint cannot serve.
const ABANDON_AGE_MIN: Duration = Duration::from_millis(200);
/// After this long without data, the server gets a ping.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);
/// A connection is closed if a ping is not answered for this long.
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(5);
/// HTTP/2 window of one stream, and of the connection: a listing must not wait for round trips of a WAN.
const STREAM_WINDOW_BYTES: u32 = 4 * 1024 * 1024;
const CONNECTION_WINDOW_BYTES: u32 = 16 * 1024 * 1024;

/// Opens connections for one [`Client`](crate::Client).
pub(crate) struct Connector {
    /// The configuration that the client was made with. Its endpoints may have been replaced since.
    config: ClientConfig,
    endpoints: Mutex<Arc<[Target]>>,
    tls: Option<ClientTls>,
    route: Option<Arc<dyn Route>>,
    state: Mutex<State>,
    /// Why the last round of attempts failed, or the last connection ended.
    pub(crate) failure: Arc<Mutex<ConnectionFailure>>,
    /// Only the connectors of relay streams and of their tunnels have one.
    pub(crate) relay: Option<crate::relay::Wrap>,
}

#[derive(Debug, Default)]
struct State {
    /// The endpoint that the next round starts with.
    next: usize,
    /// URL of the last connection's endpoint.
    current: Option<String>,
    /// Ends the last connection.
    abandon: Option<oneshot::Sender<()>>,
    /// When it was made.
    since: Option<Instant>,
    failed_rounds: u32,
    not_before: Option<Instant>,
}

impl fmt::Debug for Connector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Connector")
            .field("endpoint", &self.current())
            .finish_non_exhaustive()
    }
}

/// Why each endpoint did not take the connection.
#[derive(Debug)]
struct NoEndpoint(Vec<(String, String)>);

impl fmt::Display for NoEndpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, (endpoint, reason)) in self.0.iter().enumerate() {
            let separator = if index == 0 { "" } else { "; " };
            write!(f, "{separator}{endpoint}: {reason}")?;
        }
        Ok(())
    }
}

impl std::error::Error for NoEndpoint {}

impl Connector {
    pub(crate) fn new(
        config: &ClientConfig,
        route: Option<Arc<dyn Route>>,
    ) -> Result<Self, ClientError> {
        Self::loading(config, route, ClientTls::load)
    }

    pub(crate) fn loading(
        config: &ClientConfig,
        route: Option<Arc<dyn Route>>,
        load: fn(TlsMaterial) -> Result<ClientTls, TlsError>,
    ) -> Result<Self, ClientError> {
        let endpoints = config.check()?;
        let needs_tls = endpoints.iter().any(|endpoint| endpoint.tls_name.is_some());
        let tls = match &config.tls {
            Some(paths) if needs_tls => Some(load(paths.clone())?),
            _ => None,
        };
        Ok(Self {
            config: config.clone(),
            endpoints: Mutex::new(endpoints.into()),
            tls,
            route,
            failure: Arc::default(),
            state: Mutex::default(),
            relay: None,
        })
    }

    /// A connector with the files read anew, which starts with the endpoint of this one's last connection.
    pub(crate) fn another(&self, is_lapsed: bool) -> Result<Self, ClientError> {
        let load = if is_lapsed {
            ClientTls::load_lapsed
        } else {
            ClientTls::load
        };
        let next = self.state.lock().next.saturating_sub(1);
        Ok(Self {
            config: self.config.clone(),
            endpoints: Mutex::new(self.endpoints()),
            tls: self.config.tls.clone().map(load).transpose()?,
            route: self.route.clone(),
            failure: Arc::default(),
            state: Mutex::new(State {
                next,
                ..State::default()
            }),
            relay: None,
        })
    }

    fn endpoints(&self) -> Arc<[Target]> {
        self.endpoints.lock().clone()
    }

    /// The next connection is made to one of these; the present one stays.
    pub(crate) fn set_endpoints(&self, urls: Vec<String>) -> Result<(), ClientError> {
        let config = ClientConfig {
            endpoints: urls,
            ..self.config.clone()
        };
        let endpoints = config.check()?;
        let encrypted = endpoints.iter().find(|e| e.tls_name.is_some());
        if let (Some(endpoint), None) = (encrypted, &self.tls) {
            // The client was made for clear text, without certificates.
            return Err(ConfigError::MissingTls(endpoint.url.clone()).into());
        }
        *self.endpoints.lock() = endpoints.into();
        Ok(())
    }

    /// The endpoint of the last connection, or all of them.
    pub(crate) fn current(&self) -> String {
        let current = self.state.lock().current.clone();
        current.unwrap_or_else(|| {
            let endpoints = self.endpoints();
            let urls: Vec<&str> = endpoints.iter().map(|e| e.url.as_str()).collect();
            urls.join(", ")
        })
    }

    /// Ends the connection if there is another endpoint; the next call goes to that one. A new connection stays,
    /// because the failure may belong to the one before it.
    pub(crate) fn abandon(&self) {
        let endpoints = self.endpoints();
        let mut state = self.state.lock();
        let has_others = endpoints
            .iter()
            .any(|endpoint| Some(&endpoint.url) != state.current.as_ref());
        let young = state
            .since
            .is_none_or(|since| since.elapsed() < ABANDON_AGE_MIN);
        if has_others
            && !young
            && let Some(abandon) = state.abandon.take()
        {
            debug!(endpoint = ?state.current, "the endpoint cannot serve, another one is tried");
            // It may have ended already.
            let _ = abandon.send(());
        }
    }

    /// Ends the connection in any case; the next call makes another one.
    pub(crate) fn hang_up(&self) {
        let abandon = self.state.lock().abandon.take();
        if let Some(abandon) = abandon {
            // It may have ended already.
            let _ = abandon.send(());
        }
    }

    async fn connect(&self) -> Result<Connection, NoEndpoint> {
        let (first, not_before) = {
            let state = self.state.lock();
            (state.next, state.not_before)
        };
        if let Some(instant) = not_before {
            sleep_until(instant).await;
        }
        let mut reasons = Vec::new();
        let mut furthest = ConnectionFailure::Other;
        let endpoints = self.endpoints();
        let count = endpoints.len();
        let limit = match self.route {
            Some(_) => ROUTE_TIMEOUT,
            None => CONNECT_TIMEOUT,
        };
        for (index, endpoint) in endpoints
            .iter()
            .enumerate()
            .cycle()
            .skip(first % count)
            .take(count)
        {
            let attempt = timeout(limit, self.connect_to(endpoint)).await;
            match attempt.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())) {
                Ok(stream) => {
                    *self.failure.lock() = ConnectionFailure::Other;
                    let (abandon, abandoned) = oneshot::channel();
                    let mut state = self.state.lock();
                    // When this connection fails, the next endpoint has its turn.
                    *state = State {
                        next: index + 1,
                        current: Some(endpoint.url.clone()),
                        abandon: Some(abandon),
                        since: Some(Instant::now()),
                        ..State::default()
                    };
                    info!(endpoint = %endpoint.url, "connected");
                    return Ok(Connection {
                        stream,
                        abandoned: Some(abandoned),
                        failure: Arc::clone(&self.failure),
                        tls: self.tls.clone(),
                        url: endpoint.url.clone(),
                        is_vectored: self.relay.is_some(),
                    });
                }
                Err(error) => {
                    debug!(endpoint = %endpoint.url, %error, "no connection");
                    // A refused certificate says more than another endpoint's closed port.
                    furthest = furthest.max(classify(&error));
                    reasons.push((endpoint.url.clone(), error.to_string()));
                }
            }
        }
        let mut state = self.state.lock();
        let delay = BACKOFF_MIN
            .saturating_mul(1 << state.failed_rounds.min(10))
            .min(BACKOFF_MAX);
        state.failed_rounds = state.failed_rounds.saturating_add(1);
        state.not_before = Some(Instant::now() + delay);
        *self.failure.lock() = furthest;
        Err(NoEndpoint(reasons))
    }

    async fn connect_to(&self, endpoint: &Target) -> io::Result<Box<dyn Transport>> {
        let stream: Box<dyn Transport> = match &self.route {
            Some(route) => route.open(&endpoint.host, endpoint.port).await?,
            None => {
                let stream = dial::connect_server(&endpoint.host, endpoint.port).await?;
                stream.set_nodelay(true)?;
                match &self.relay {
                    Some(wrap) => wrap(stream),
                    None => Box::new(stream),
                }
            }
        };
        match (&endpoint.tls_name, &self.tls) {
            (Some(name), Some(tls)) => Ok(Box::new(tls.connect(name.clone(), stream).await?)),
            _ => Ok(stream),
        }
    }
}

fn settings(connector: &Connector) -> Result<ChannelSettings, ClientError> {
    // tonic needs an address but does not use it: the connector chooses the endpoint. `http` keeps tonic's own TLS out.
    let endpoints = connector.endpoints();
    let (scheme, host) = match endpoints.first() {
        Some(endpoint) if endpoint.tls_name.is_some() => ("https", endpoint.url.as_str()),
        _ => ("http", "http://localhost"),
    };
    let authority = host
        .split_once("://")
        .map_or(host, |(_, authority)| authority)
        .trim_end_matches('/');
    let invalid = |_| ClientError::Config(ConfigError::Malformed(host.to_owned()));
    let origin: Uri = format!("{scheme}://{authority}").parse().map_err(invalid)?;
    Ok(ChannelSettings::from_static("http://clustermesh")
        .origin(origin)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES))
}

fn with_pings(connector: &Connector) -> Result<ChannelSettings, ClientError> {
    Ok(settings(connector)?
        .http2_keep_alive_interval(KEEPALIVE_INTERVAL)
        .keep_alive_timeout(KEEPALIVE_TIMEOUT)
        .keep_alive_while_idle(true))
}

/// A channel that connects with its first call.
pub(crate) fn channel(connector: &Arc<Connector>) -> Result<Channel, ClientError> {
    Ok(with_pings(connector)?.connect_with_connector_lazy(Dial(Arc::clone(connector))))
}

/// The same for a relay stream.
pub(crate) fn relay_channel(connector: &Arc<Connector>) -> Result<Channel, ClientError> {
    let settings = settings(connector)?.max_frame_size(crate::relay::FRAME_BYTES_MAX);
    Ok(settings.connect_with_connector_lazy(Dial(Arc::clone(connector))))
}

/// A channel that is connected.
pub(crate) async fn connected_channel(connector: &Arc<Connector>) -> Result<Channel, ClientError> {
    with_pings(connector)?
        .connect_with_connector(Dial(Arc::clone(connector)))
        .await
        .map_err(|error| {
            ClientError::Connect(ConnectError {
                text: crate::error::chain(&error),
                failure: *connector.failure.lock(),
            })
        })
}

struct Dial(Arc<Connector>);

impl tower::Service<Uri> for Dial {
    type Response = TokioIo<Connection>;
    type Error = Box<dyn std::error::Error + Send + Sync>;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, Self::Error>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: Uri) -> Self::Future {
        let connector = Arc::clone(&self.0);
        Box::pin(async move { Ok(TokioIo::new(connector.connect().await?)) })
    }
}

/// A stream that the connector can end.
struct Connection {
    stream: Box<dyn Transport>,
    abandoned: Option<oneshot::Receiver<()>>,
    failure: Arc<Mutex<ConnectionFailure>>,
    tls: Option<ClientTls>,
    url: String,
    /// HTTP/2 writes a large frame in one call, but then joins fewer small ones.
    is_vectored: bool,
}

impl Connection {
    fn poll_abandoned(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        let Some(abandoned) = &mut self.abandoned else {
            return Ok(());
        };
        match Pin::new(abandoned).poll(cx) {
            Poll::Pending => Ok(()),
            Poll::Ready(Ok(())) => {
                self.abandoned = None;
                Err(io::Error::new(
                    io::ErrorKind::ConnectionAborted,
                    "left for another endpoint",
                ))
            }
            // The connector has a newer connection; this one ends by itself.
            Poll::Ready(Err(_)) => {
                self.abandoned = None;
                Ok(())
            }
        }
    }
}

impl AsyncRead for Connection {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        this.poll_abandoned(cx)?;
        let read = Pin::new(&mut this.stream).poll_read(cx, buffer);
        // With TLS 1.3, the server checks our certificate after the handshake has ended on this side.
        if let (Poll::Ready(Err(error)), Some(tls)) = (&read, &this.tls) {
            tls.refused("server", &this.url, error);
            *this.failure.lock() = classify(error);
        }
        read
    }
}

impl AsyncWrite for Connection {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.get_mut().stream).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.get_mut().stream).poll_write_vectored(cx, parts)
    }

    fn is_write_vectored(&self) -> bool {
        self.is_vectored
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_shutdown(cx)
    }
}

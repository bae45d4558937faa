//! The port for those who have no certificate yet: the program to fetch, and the one call that gives a certificate.

use std::env::consts::ARCH;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use clustermesh_process::permits::Permits;
use clustermesh_process::{Drain, Listener, ServerTls};
use http::{Method, Request, Response, StatusCode};
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{sleep, timeout};
use tokio_rustls::LazyConfigAcceptor;
use tokio_rustls::rustls::server::Acceptor;
use tokio_rustls::server::TlsStream;
use tonic::body::Body;
use tonic::service::Routes;
use tower::ServiceExt;
use tracing::debug;

use super::{ByEntryPort, CameFrom, Shared, line};
use crate::connections::pending::{Evicted, PendingConnection};
use crate::connections::tcp;

/// Path of the program for this server's processor. A hyphen and an architecture may follow.
const PROGRAM_PATH: &str = "/clustermesh-vm";
/// Connections at once, and of one address: a room full of machines may stand behind one.
const CONNECTIONS_MAX: usize = 2_048;
const CONNECTIONS_OF_ONE_ADDRESS_MAX: usize = 1_024;
/// The same where only pods ask. Each node has an address of its own.
const CONNECTIONS_OF_ONE_NODE_MAX: usize = 32;
/// Time limit for the TLS handshake. When a thousand machines join at once, each one waits for others.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(30);
/// A connection ends after this long, whatever it does.
const CONNECTION_LIFE_MAX: Duration = Duration::from_secs(30);
/// The same for one that fetches the program over a slow line.
const DOWNLOAD_LIFE_MAX: Duration = Duration::from_secs(600);
/// Downloads that may take longer than [`CONNECTION_LIFE_MAX`], and of one address: slow readers leave room for others.
const LONG_DOWNLOADS_MAX: usize = 512;
const LONG_DOWNLOADS_OF_ONE_ADDRESS_MAX: usize = 64;
/// Calls of one connection at once.
const STREAMS_MAX: u32 = 4;
/// Buffer of a connection at the entry port. Strangers can begin downloads there, and read nothing.
const ENTRY_BUFFER_BYTES: usize = 32 << 10;
/// Headers of one request.
const HEADERS_MAX_BYTES: u32 = 16 << 10;

/// How long a connection may last.
#[derive(Debug)]
struct Lives {
    usual: Duration,
    download: Duration,
    /// For downloads that take longer than usual.
    long: Permits,
}

impl Lives {
    fn new() -> Self {
        Self {
            usual: CONNECTION_LIFE_MAX,
            download: DOWNLOAD_LIFE_MAX,
            long: Permits::new(LONG_DOWNLOADS_MAX, LONG_DOWNLOADS_OF_ONE_ADDRESS_MAX),
        }
    }

    /// Returns when the connection must end.
    async fn end(&self, holder: String, is_download: &AtomicBool) {
        sleep(self.usual).await;
        if is_download.load(Ordering::Relaxed)
            && let Ok(_permit) = self.long.take(Some(holder))
        {
            sleep(self.download.saturating_sub(self.usual)).await;
        }
    }
}

/// The bound port.
#[derive(Debug)]
pub struct EnrolmentPort {
    listener: TcpListener,
    handler: Arc<Handler>,
}

#[derive(Debug)]
struct Handler {
    tls: ServerTls,
    routes: Routes,
    shared: Arc<Shared>,
    lives: Lives,
    is_at_entry_port: bool,
}

/// The same service for clients of the entry port. It has limits of its own, so that the internet cannot use up those of nodes.
#[derive(Debug)]
pub struct EntryEnrolment {
    handler: Arc<Handler>,
    permits: Permits<IpAddr>,
}

impl EntryEnrolment {
    /// Connections at once.
    pub const CONNECTIONS_MAX: usize = CONNECTIONS_MAX;

    pub(super) fn new(tls: ServerTls, routes: Routes, shared: Arc<Shared>) -> Self {
        Self {
            handler: Handler::new(tls, routes, shared, true),
            permits: Permits::new(CONNECTIONS_MAX, CONNECTIONS_OF_ONE_ADDRESS_MAX),
        }
    }

    /// Serves a connection from which nothing was read yet. A newcomer may displace it during the handshake, and
    /// afterwards it counts against the limit of `host`.
    pub async fn serve(
        &self,
        stream: TcpStream,
        remote: SocketAddr,
        host: IpAddr,
        (pending, mut evicted): (PendingConnection, Evicted),
    ) {
        let shaken = tokio::select! {
            shaken = self.handler.shake_hands(stream, remote) => shaken,
            () = evicted.told() => None,
        };
        drop(pending);
        let Some(tls) = shaken else {
            return;
        };
        let Ok(_permit) = self.permits.take(Some(host)) else {
            self.handler.shared.metrics.connections_refused.inc();
            return;
        };
        self.handler.connection(tls, remote).await;
    }
}

impl EnrolmentPort {
    pub(super) fn new(
        listener: TcpListener,
        tls: ServerTls,
        routes: Routes,
        shared: Arc<Shared>,
    ) -> Self {
        let handler = Handler::new(tls, routes, shared, false);
        Self { listener, handler }
    }

    /// The bound address.
    ///
    /// # Errors
    /// When the socket cannot say.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        self.listener.local_addr()
    }

    /// Accepts until the drain begins.
    pub async fn serve(self, drain: Drain) {
        let shared = Arc::clone(&self.handler.shared);
        let of_one_max = if shared.admits_machines {
            CONNECTIONS_OF_ONE_ADDRESS_MAX
        } else {
            CONNECTIONS_OF_ONE_NODE_MAX
        };
        let permits = Permits::new(CONNECTIONS_MAX, of_one_max);
        let listener = Listener::refusing(
            "the enrolment port",
            self.listener,
            move |remote: &SocketAddr| {
                let permit = permits.take(Some(holder(*remote))).ok();
                if permit.is_none() {
                    shared.metrics.connections_refused.inc();
                }
                permit
            },
        );
        let connection = |stream, remote| {
            let handler = Arc::clone(&self.handler);
            async move {
                if let Some(tls) = handler.shake_hands(stream, remote).await {
                    handler.connection(tls, remote).await;
                }
            }
        };
        listener.serve(&drain, connection).await;
    }
}

impl Handler {
    fn new(
        tls: ServerTls,
        routes: Routes,
        shared: Arc<Shared>,
        is_at_entry_port: bool,
    ) -> Arc<Self> {
        Arc::new(Self {
            tls,
            routes: routes.prepare(),
            shared,
            lives: Lives::new(),
            is_at_entry_port,
        })
    }

    async fn shake_hands(
        &self,
        stream: TcpStream,
        remote: SocketAddr,
    ) -> Option<TlsStream<TcpStream>> {
        if let Err(error) = tcp::prepare(&stream) {
            debug!(%remote, %error, "TCP options");
        }
        let handshake = async {
            let start = LazyConfigAcceptor::new(Acceptor::default(), stream).await?;
            let may_pin = self.shared.admits_machines && start.client_hello().alpn().is_none();
            let pinned = if may_pin {
                line::tls(&self.shared.store).await?
            } else {
                None
            };
            start
                .into_stream(pinned.unwrap_or_else(|| self.tls.config()))
                .await
        };
        match timeout(HANDSHAKE_TIMEOUT, handshake).await {
            Ok(Ok(tls)) => return Some(tls),
            Ok(Err(error)) => debug!(%remote, %error, "TLS handshake on the enrolment port"),
            Err(_) => debug!(%remote, "TLS handshake on the enrolment port timed out"),
        }
        self.shared.metrics.handshakes_failed.inc();
        None
    }

    async fn connection(self: &Arc<Self>, tls: TlsStream<TcpStream>, remote: SocketAddr) {
        let is_download = AtomicBool::new(false);
        let service = service_fn(|request: Request<Incoming>| {
            let this = Arc::clone(self);
            if request.uri().path().starts_with(PROGRAM_PATH) {
                is_download.store(true, Ordering::Relaxed);
            }
            async move { Ok::<_, !>(this.answer(request, remote).await) }
        });
        let mut builder = builder();
        if self.is_at_entry_port {
            builder.http1().max_buf_size(ENTRY_BUFFER_BYTES);
            builder
                .http2()
                .max_concurrent_streams(1)
                .max_send_buf_size(ENTRY_BUFFER_BYTES);
        }
        let connection = builder.serve_connection(TokioIo::new(tls), service);
        let limit = self.lives.end(holder(remote), &is_download);
        tokio::select! {
            outcome = connection => {
                if let Err(error) = outcome {
                    debug!(%remote, %error, "connection to the enrolment port ended");
                }
            }
            () = limit => debug!(%remote, "connection to the enrolment port took too long"),
        }
    }

    async fn answer(&self, mut request: Request<Incoming>, remote: SocketAddr) -> Response<Body> {
        if request.method() == Method::GET {
            return match request.uri().path() {
                PROGRAM_PATH => self.shared.programs.respond(ARCH).await,
                line::SCRIPT_PATH => line::script(),
                path => match path
                    .strip_prefix(PROGRAM_PATH)
                    .and_then(|end| end.strip_prefix('-'))
                {
                    Some(architecture) => self.shared.programs.respond(architecture).await,
                    None => not_found(),
                },
            };
        }
        request.extensions_mut().insert(CameFrom(remote));
        if self.is_at_entry_port {
            request.extensions_mut().insert(ByEntryPort);
        }
        let request = request.map(Body::new);
        match self.routes.clone().oneshot(request).await {
            Ok(response) => response,
            Err(never) => never,
        }
    }
}

/// Name of a connection's owner, for limits by address.
fn holder(remote: SocketAddr) -> String {
    remote.ip().to_canonical().to_string()
}

fn not_found() -> Response<Body> {
    let text = Bytes::from_static(b"404 page not found\n");
    let mut response = Response::new(Body::new(Full::new(text)));
    *response.status_mut() = StatusCode::NOT_FOUND;
    response
}

fn builder() -> auto::Builder<TokioExecutor> {
    let mut builder = auto::Builder::new(TokioExecutor::new());
    builder
        .http1()
        .timer(TokioTimer::new())
        .header_read_timeout(HANDSHAKE_TIMEOUT);
    builder
        .http2()
        .timer(TokioTimer::new())
        .max_concurrent_streams(STREAMS_MAX)
        .max_header_list_size(HEADERS_MAX_BYTES);
    builder
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn slow_downloads_of_one_address_leave_room_for_others() {
        let lives = Lives {
            usual: Duration::from_millis(1),
            // As good as never: whoever gets a permit outlasts the test.
            download: Duration::from_secs(3_600),
            long: Permits::new(3, 2),
        };
        let is_over = async |address: &str, is_download: bool| {
            let is_download = AtomicBool::new(is_download);
            let end = lives.end(address.to_owned(), &is_download);
            timeout(Duration::from_millis(500), end).await.is_ok()
        };
        let (a, b, c, other, call) = tokio::join!(
            is_over("192.0.2.1", true),
            is_over("192.0.2.1", true),
            is_over("192.0.2.1", true),
            is_over("192.0.2.2", true),
            is_over("192.0.2.3", false),
        );
        assert_eq!([a, b, c].iter().filter(|over| **over).count(), 1);
        assert!(!other && call);
    }
}

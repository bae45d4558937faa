//! One HTTP exchange with another system's server, bounded in time and size, directly or through an HTTP proxy.
//!
//! No redirect is followed: requests carry secrets, so the configuration alone says who is asked. Each request has a
//! connection of its own. Calls are rare, and a pooled connection that a NAT gateway has forgotten would stall a failover.

use std::io;
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use clustermesh_process::TlsError;
pub use clustermesh_process::proxy::Proxy;
use clustermesh_process::proxy::{Hop, MalformedUrl};
use clustermesh_process::tls::strangers::outside_config;
use http::uri::Scheme;
use http::{Request, Response, Uri};
use http_body_util::{BodyExt as _, Full, LengthLimitError, Limited};
use hyper_rustls::HttpsConnector;
use hyper_util::client::legacy;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::client::legacy::connect::proxy::Tunnel;
use hyper_util::rt::{TokioExecutor, TokioIo};
use rustls::{ClientConfig, RootCertStore};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tower::Service;

/// The limits of one exchange.
#[derive(Debug, Clone, Copy)]
pub struct Limits {
    /// For name lookup, TCP and the proxy's tunnel.
    pub connect_timeout: Duration,
    /// For the whole exchange.
    pub answer_timeout: Duration,
    /// Of the answer's body.
    pub answer_bytes_max: usize,
}

/// Why there is no answer. No text holds a header, a body or the proxy's credentials.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The CA file cannot be used.
    #[error(transparent)]
    CaFile(TlsError),
    /// The proxy's URL cannot be used.
    #[error(transparent)]
    ProxyUrl(#[from] MalformedUrl),
    /// The body is over this limit.
    #[error("the answer has more than {0} bytes")]
    TooLarge(usize),
    /// Connection, handshake or transfer has failed, or has taken too long.
    #[error("{0}")]
    Unavailable(String),
}

/// Trusts the CAs of one file, which it reads for its first HTTPS request.
#[derive(Debug)]
pub struct Client {
    ca_file: PathBuf,
    proxy: Option<Proxy>,
    limits: Limits,
    tls: OnceLock<Arc<ClientConfig>>,
}

impl Client {
    /// Reads nothing yet.
    #[must_use]
    pub fn new(ca_file: PathBuf, proxy: Option<Proxy>, limits: Limits) -> Self {
        Self {
            ca_file,
            proxy,
            limits,
            tls: OnceLock::new(),
        }
    }

    /// Returns any answer, whatever its status. The request's URI must be absolute.
    ///
    /// # Errors
    /// There is no complete answer within the limits.
    pub async fn send(&self, request: Request<Bytes>) -> Result<Response<Bytes>, Error> {
        let proxy = self.proxy.as_ref();
        let hop = proxy.map_or(Ok(None), |proxy| proxy.hop_for(request.uri()))?;
        let limit = self.limits.answer_timeout;
        let answer = timeout(limit, self.exchange(request, hop.clone())).await;
        let late = |_| Error::Unavailable(format!("no answer within {} s", limit.as_secs()));
        match (answer.map_err(late).flatten(), hop) {
            (Err(Error::Unavailable(cause)), Some(Hop { address, .. })) => Err(Error::Unavailable(
                format!("through proxy {address}: {cause}"),
            )),
            (answer, _) => answer,
        }
    }

    async fn exchange(
        &self,
        request: Request<Bytes>,
        hop: Option<Hop>,
    ) -> Result<Response<Bytes>, Error> {
        let limit = self.limits.connect_timeout;
        let connector = HttpsConnector::from((Dialer { hop, limit }, self.tls(request.uri())?));
        let client: legacy::Client<_, Full<Bytes>> = legacy::Client::builder(TokioExecutor::new())
            .pool_max_idle_per_host(0)
            .build(connector);
        let answer = client.request(request.map(Full::new)).await;
        let (head, body) = answer.map_err(|error| unavailable(&error))?.into_parts();
        let bytes_max = self.limits.answer_bytes_max;
        match Limited::new(body, bytes_max).collect().await {
            Ok(body) => Ok(Response::from_parts(head, body.to_bytes())),
            Err(error) if error.is::<LengthLimitError>() => Err(Error::TooLarge(bytes_max)),
            Err(error) => Err(unavailable(&*error)),
        }
    }

    fn tls(&self, url: &Uri) -> Result<Arc<ClientConfig>, Error> {
        if let Some(tls) = self.tls.get() {
            return Ok(Arc::clone(tls));
        }
        // Plain HTTP needs no CA file, but the connector wants a configuration. This one trusts nobody.
        if url.scheme() == Some(&Scheme::HTTP) {
            let config = ClientConfig::builder_with_provider(
                clustermesh_process::tls::crypto_provider().clone(),
            )
            .with_safe_default_protocol_versions()
            .map_err(|error| unavailable(&error))?
            .with_root_certificates(RootCertStore::empty());
            return Ok(Arc::new(config.with_no_client_auth()));
        }
        let config = outside_config(&self.ca_file).map_err(Error::CaFile)?;
        Ok(Arc::clone(self.tls.get_or_init(|| Arc::new(config))))
    }
}

/// hyper's errors only name the step that has failed. The innermost source says why.
fn unavailable(mut error: &dyn std::error::Error) -> Error {
    while let Some(source) = error.source() {
        error = source;
    }
    Error::Unavailable(error.to_string())
}

/// Opens the TCP stream below TLS.
#[derive(Clone)]
struct Dialer {
    hop: Option<Hop>,
    limit: Duration,
}

impl Dialer {
    async fn dial(self, target: Uri) -> io::Result<TokioIo<TcpStream>> {
        let mut tcp = HttpConnector::new();
        tcp.enforce_http(false);
        tcp.set_nodelay(true);
        // The connector divides this time among a name's addresses, so that a silent one does not hide the others.
        tcp.set_connect_timeout(Some(self.limit));
        let Some(hop) = self.hop else {
            return tcp.call(target).await.map_err(io::Error::other);
        };
        let proxy = Uri::try_from(format!("http://{}", hop.address)).map_err(io::Error::other)?;
        let mut tunnel = Tunnel::new(proxy, tcp);
        if let Some(authorization) = hop.authorization {
            tunnel = tunnel.with_auth(authorization);
        }
        tunnel.call(target).await.map_err(io::Error::other)
    }
}

impl Service<Uri> for Dialer {
    type Response = TokioIo<TcpStream>;
    type Error = io::Error;
    type Future = Pin<Box<dyn Future<Output = io::Result<TokioIo<TcpStream>>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, target: Uri) -> Self::Future {
        let (dialer, limit) = (self.clone(), self.limit);
        Box::pin(async move {
            let late = |_| io::Error::other(format!("no connection within {} s", limit.as_secs()));
            let is_proxied = dialer.hop.is_some();
            match timeout(limit, dialer.dial(target))
                .await
                .map_err(late)
                .flatten()
            {
                Err(error) if is_proxied => Err(io::Error::other(format!(
                    "{}; check the proxy's URL and password, allow CONNECT to this host there, or add the host to NO_PROXY or `no_proxy`",
                    unavailable(&error)
                ))),
                stream => stream,
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;

    use super::*;

    const LIMITS: Limits = Limits {
        connect_timeout: Duration::from_secs(60),
        answer_timeout: Duration::from_secs(60),
        answer_bytes_max: 1 << 16,
    };

    /// Answers one request with `head`, and then with spaces for as long as the client reads.
    async fn serve(head: &'static str) -> SocketAddr {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut request = Vec::new();
            while !request.ends_with(b"\r\n\r\n") {
                request.push(stream.read_u8().await.unwrap());
            }
            stream.write_all(head.as_bytes()).await.unwrap();
            while stream.write_all(&[b' '; 1 << 14]).await.is_ok() {}
        });
        address
    }

    async fn get(address: SocketAddr, limits: Limits) -> Result<Response<Bytes>, Error> {
        let request = Request::get(format!("http://{address}/")).body(Bytes::new());
        let client = Client::new("/nonexistent".into(), None, limits);
        client.send(request.unwrap()).await
    }

    #[tokio::test]
    async fn an_endless_answer_is_cut_off() {
        let answer = get(serve("HTTP/1.1 200 OK\r\n\r\n").await, LIMITS).await;
        assert!(matches!(answer, Err(Error::TooLarge(_))), "{answer:?}");
    }

    #[tokio::test]
    async fn a_redirect_is_an_answer() {
        let head = "HTTP/1.1 307 Moved\r\nLocation: /other\r\nContent-Length: 1\r\n\r\n";
        assert_eq!(get(serve(head).await, LIMITS).await.unwrap().status(), 307);
    }

    #[tokio::test]
    async fn a_silent_server_meets_the_timeout() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let limits = Limits {
            answer_timeout: Duration::from_secs(1),
            ..LIMITS
        };
        let answer = get(listener.local_addr().unwrap(), limits).await;
        assert_eq!(answer.unwrap_err().to_string(), "no answer within 1 s");
    }
}

//! HTTP pages `/metrics`, `/health`, `/livez` and `/readyz`, and a listener for them in clear on loopback.

use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderValue, Method, Request, Response, StatusCode, header};
use http_body_util::Full;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use prometheus_client::registry::Registry;
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use tracing::debug;

use crate::drain::Drain;
use crate::listener::Listener;
use crate::startup::Startup;

/// Connections served at one time; more wait in the kernel's backlog.
pub const MAX_ADMIN_CONNECTIONS: usize = 64;

/// A client must have sent its request head by then.
pub const ADMIN_HEADER_TIMEOUT: Duration = Duration::from_secs(10);

/// Says why the process is unhealthy, or nothing.
pub type HealthCheck = Arc<dyn Fn() -> Result<(), String> + Send + Sync>;

/// The pages; clones share what they show.
#[derive(Clone)]
pub struct AdminPages {
    /// `None` before the process has registered its metrics.
    registry: Option<Arc<Registry>>,
    startup: Startup,
    health: HealthCheck,
    liveness: HealthCheck,
}

impl fmt::Debug for AdminPages {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AdminPages")
            .field("startup", &self.startup)
            .finish_non_exhaustive()
    }
}

impl AdminPages {
    /// Pages over `registry`, `startup` and a health check.
    #[must_use]
    pub fn new(registry: Arc<Registry>, startup: Startup, health: HealthCheck) -> Self {
        Self {
            registry: Some(registry),
            startup,
            health,
            liveness: Arc::new(|| Ok(())),
        }
    }

    /// Makes `/livez` ask `liveness`, which must answer at once. A process that is not live should be restarted.
    #[must_use]
    pub fn with_liveness(self, liveness: HealthCheck) -> Self {
        Self { liveness, ..self }
    }

    /// Start-up steps that are still pending; empty once the process serves.
    #[must_use]
    pub fn pending(&self) -> Vec<&'static str> {
        self.startup.pending()
    }

    /// The answer for `path`, or `None` when it is not one of these pages.
    #[must_use]
    pub fn respond(&self, method: &Method, path: &str) -> Option<Response<Full<Bytes>>> {
        let answer = match path {
            "/metrics" => self.metrics(),
            "/health" => self.health(),
            "/readyz" => self.readyz(),
            "/livez" => self.livez(),
            _ => return None,
        };
        if method != Method::GET && method != Method::HEAD {
            return Some(text(
                StatusCode::METHOD_NOT_ALLOWED,
                "only GET\n".to_owned(),
            ));
        }
        Some(answer)
    }

    fn metrics(&self) -> Response<Full<Bytes>> {
        let Some(registry) = &self.registry else {
            return self.readyz();
        };
        let mut out = String::new();
        match prometheus_client::encoding::text::encode(&mut out, registry) {
            Ok(()) => typed(
                StatusCode::OK,
                "application/openmetrics-text; version=1.0.0; charset=utf-8",
                out,
            ),
            Err(error) => text(StatusCode::INTERNAL_SERVER_ERROR, format!("{error}\n")),
        }
    }

    /// etcd's shape: `{"health":"true","reason":""}`.
    fn health(&self) -> Response<Full<Bytes>> {
        match (self.health)() {
            Ok(()) => typed(
                StatusCode::OK,
                "application/json",
                r#"{"health":"true","reason":""}"#.to_owned(),
            ),
            Err(reason) => typed(
                StatusCode::SERVICE_UNAVAILABLE,
                "application/json",
                // A JSON string has the escapes of Rust's debug form for the plain text used here.
                format!(r#"{{"health":"false","reason":{reason:?}}}"#),
            ),
        }
    }

    fn livez(&self) -> Response<Full<Bytes>> {
        match (self.liveness)() {
            Ok(()) => text(StatusCode::OK, "ok\n".to_owned()),
            Err(reason) => text(StatusCode::SERVICE_UNAVAILABLE, format!("{reason}\n")),
        }
    }

    fn readyz(&self) -> Response<Full<Bytes>> {
        let pending = self.startup.pending();
        if pending.is_empty() {
            text(StatusCode::OK, "ok\n".to_owned())
        } else {
            text(
                StatusCode::SERVICE_UNAVAILABLE,
                format!("waiting for: {}\n", pending.join(", ")),
            )
        }
    }
}

fn text(status: StatusCode, body: String) -> Response<Full<Bytes>> {
    typed(status, "text/plain; charset=utf-8", body)
}

fn typed(status: StatusCode, content_type: &'static str, body: String) -> Response<Full<Bytes>> {
    let mut response = Response::new(Full::new(Bytes::from(body)));
    *response.status_mut() = status;
    response
        .headers_mut()
        .insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}

/// The listener.
#[derive(Debug)]
pub struct AdminServer {
    listener: TcpListener,
    pages: AdminPages,
}

impl AdminServer {
    /// Binds `address`; it speaks in clear, so only loopback is accepted.
    ///
    /// # Errors
    /// When the address is not loopback or cannot be bound.
    pub async fn bind(address: SocketAddr, pages: AdminPages) -> std::io::Result<Self> {
        if !address.ip().is_loopback() {
            return Err(std::io::Error::new(
                std::io::ErrorKind::InvalidInput,
                format!(
                    "{address} is not a loopback address; metrics and health are served in clear, on loopback only"
                ),
            ));
        }
        Ok(Self {
            listener: TcpListener::bind(address).await?,
            pages,
        })
    }

    /// Answers at `address` during `work`, a slow step of the start: `/livez` succeeds, and all other pages fail. The address
    /// is free again afterwards.
    pub async fn during<T>(
        address: SocketAddr,
        step: &'static str,
        work: impl Future<Output = T>,
    ) -> T {
        let startup = Startup::new();
        let _unready = startup.token(step);
        let pages = AdminPages {
            registry: None,
            startup,
            health: Arc::new(move || Err(format!("waiting for: {step}"))),
            liveness: Arc::new(|| Ok(())),
        };
        // A task, because `work` may block its thread.
        let mut serving = JoinSet::new();
        // The later `bind` reports an error. `work` may find the better reason, such as a second instance.
        if let Ok(server) = Self::bind(address, pages).await {
            serving.spawn(server.serve_until_dropped());
        }
        let done = work.await;
        serving.shutdown().await;
        done
    }

    /// The bound address.
    ///
    /// # Errors
    /// The socket's address cannot be read.
    pub fn local_addr(&self) -> std::io::Result<SocketAddr> {
        self.listener.local_addr()
    }

    /// Serves until the drain is over: health and metrics are wanted most while a process ends.
    pub async fn serve(self, drain: DrainEnd) {
        tokio::select! {
            () = self.serve_until_dropped() => {}
            () = drain.0.forced() => {}
        }
    }

    async fn serve_until_dropped(self) {
        let listener = Listener::queueing("the admin port", self.listener, MAX_ADMIN_CONNECTIONS);
        let serve = listener.serve_until_dropped(|stream, _| {
            let pages = self.pages.clone();
            async move {
                let service = service_fn(move |request: Request<hyper::body::Incoming>| {
                    let answer = pages
                        .respond(request.method(), request.uri().path())
                        .unwrap_or_else(|| text(StatusCode::NOT_FOUND, "not found\n".to_owned()));
                    async move { Ok::<_, !>(answer) }
                });
                let connection = hyper::server::conn::http1::Builder::new()
                    .timer(TokioTimer::new())
                    .header_read_timeout(ADMIN_HEADER_TIMEOUT)
                    .serve_connection(TokioIo::new(stream), service);
                if let Err(error) = connection.await {
                    debug!(%error, "a connection for metrics and health failed");
                }
            }
        });
        serve.await;
    }
}

/// Ends the admin listener with the drain without holding the drain up.
#[derive(Debug, Clone)]
pub struct DrainEnd(crate::Tasks);

impl DrainEnd {
    /// Follows `drain` without counting as a task of it.
    #[must_use]
    pub fn of(drain: &Drain) -> Self {
        Self(crate::Tasks::clone(drain))
    }
}

#[cfg(test)]
mod tests {
    use http_body_util::BodyExt;
    use prometheus_client::metrics::counter::Counter;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    fn pages(startup: &Startup, health: Result<(), String>) -> AdminPages {
        let mut registry = Registry::default();
        let counter = Counter::<u64>::default();
        counter.inc_by(3);
        registry.register("test_events", "events", counter);
        AdminPages::new(
            Arc::new(registry),
            startup.clone(),
            Arc::new(move || health.clone()),
        )
    }

    async fn get(pages: &AdminPages, path: &str) -> (StatusCode, String) {
        let response = pages.respond(&Method::GET, path).unwrap();
        let status = response.status();
        let body = response.into_body().collect().await.unwrap().to_bytes();
        (status, String::from_utf8(body.to_vec()).unwrap())
    }

    #[tokio::test]
    async fn pages_show_metrics_health_and_what_startup_waits_for() {
        let startup = Startup::new();
        let token = startup.token("store");
        let pages = pages(&startup, Err("no \"quorum\"".into()));
        assert!(
            get(&pages, "/metrics")
                .await
                .1
                .contains("test_events_total 3")
        );
        assert_eq!(
            get(&pages, "/readyz").await,
            (
                StatusCode::SERVICE_UNAVAILABLE,
                "waiting for: store\n".to_owned()
            )
        );
        drop(token);
        assert_eq!(get(&pages, "/readyz").await.0, StatusCode::OK);
        assert_eq!(
            get(&pages, "/health").await,
            (
                StatusCode::SERVICE_UNAVAILABLE,
                r#"{"health":"false","reason":"no \"quorum\""}"#.to_owned()
            )
        );
        assert_eq!(get(&pages, "/livez").await.0, StatusCode::OK);
        let stuck = pages.clone().with_liveness(Arc::new(|| {
            Err("main loop has been stuck for 61 s".to_owned())
        }));
        assert_eq!(
            get(&stuck, "/livez").await,
            (
                StatusCode::SERVICE_UNAVAILABLE,
                "main loop has been stuck for 61 s\n".to_owned()
            )
        );
        assert!(pages.respond(&Method::GET, "/other").is_none());
        assert_eq!(
            pages.respond(&Method::POST, "/health").unwrap().status(),
            StatusCode::METHOD_NOT_ALLOWED
        );
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn a_start_that_blocks_its_thread_is_live_and_not_ready() {
        // Reserves the port without listening.
        let reserved = tokio::net::TcpSocket::new_v4().unwrap();
        reserved.set_reuseaddr(true).unwrap();
        reserved.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let address = reserved.local_addr().unwrap();
        let work = async {
            ["livez", "readyz", "health", "metrics"].map(|page| {
                let mut stream = std::net::TcpStream::connect(address).unwrap();
                let request = format!("GET /{page} HTTP/1.0\r\n\r\n");
                std::io::Write::write_all(&mut stream, request.as_bytes()).unwrap();
                std::io::read_to_string(stream).unwrap()
            })
        };
        let [live, others @ ..] = AdminServer::during(address, "store", work).await;
        assert!(live.contains(" 200 OK"), "{live}");
        for answer in others {
            assert!(
                answer.contains(" 503 ") && answer.contains("waiting for: store"),
                "{answer}"
            );
        }
        let pages = pages(&Startup::new(), Ok(()));
        AdminServer::bind(address, pages).await.unwrap();
    }

    #[tokio::test]
    async fn the_listener_answers_on_loopback_and_refuses_other_addresses() {
        let pages = pages(&Startup::new(), Ok(()));
        let error = AdminServer::bind("0.0.0.0:0".parse().unwrap(), pages.clone())
            .await
            .unwrap_err();
        assert!(error.to_string().contains("loopback"));
        let server = AdminServer::bind("127.0.0.1:0".parse().unwrap(), pages)
            .await
            .unwrap();
        let address = server.local_addr().unwrap();
        let (trigger, drain) = crate::drain::drain();
        let task = tokio::spawn(server.serve(DrainEnd::of(&drain)));
        let mut stream = tokio::net::TcpStream::connect(address).await.unwrap();
        stream
            .write_all(b"GET /health HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n")
            .await
            .unwrap();
        let mut answer = String::new();
        stream.read_to_string(&mut answer).await.unwrap();
        assert!(
            answer.ends_with(r#"{"health":"true","reason":""}"#),
            "{answer}"
        );
        drop(drain);
        assert!(trigger.drain(Duration::from_secs(5)).await);
        task.await.unwrap();
    }
}

//! Serves the requests of one client connection.

use std::convert::Infallible;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use clustermesh_process::Drain;
use clustermesh_proxy_core::head;
use http::header::CONNECTION;
use http::{HeaderValue, Request, Response, StatusCode, Version};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use tokio::io::{AsyncRead, AsyncWrite};
use tracing::debug;

use super::linger::Lingering;
use super::{Body, HEAD_BYTES_MAX, answer, streamed};
use crate::telemetry::Fault;

/// Time for the head of a request. It is also how long an HTTP/1 connection may stay unused.
const HEAD_WITHIN: Duration = Duration::from_secs(60);
/// Limit of concurrent HTTP/2 requests on one connection.
const STREAMS_MAX: u32 = 256;

/// Serves HTTP/1.1, or HTTP/2 if the client begins with its preface, until the connection ends or the drain has closed it.
///
/// `handle` gets each request in its [canonical form](head::canonicalise). Requests without one get status 400 here.
pub async fn serve<I, F>(io: I, drain: &Drain, handle: impl FnMut(Request<Body>) -> F + Send)
where
    I: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    F: Future<Output = Response<Body>> + Send + 'static,
{
    // Only this connection's task takes the lock.
    let (handle, has_asked) = (Mutex::new(handle), AtomicBool::new(false));
    let service = service_fn(|request: Request<Incoming>| {
        has_asked.store(true, Ordering::Relaxed);
        let mut request = match request.version() {
            Version::HTTP_2 => request.map(|body| Lingering(Some(body)).boxed_unsync()),
            _ => request.map(streamed),
        };
        let handled = head::canonicalise(&mut request)
            .map(|()| (handle.lock().unwrap_or_else(PoisonError::into_inner))(request));
        async move {
            Ok::<_, Infallible>(match handled {
                Ok(response) => response.await,
                Err(malformed) => {
                    Fault::Malformed.count();
                    let mut response = answer(StatusCode::BAD_REQUEST, format!("{malformed}\n"));
                    let close = HeaderValue::from_static("close");
                    response.headers_mut().insert(CONNECTION, close);
                    response
                }
            })
        }
    });
    let mut builder = Builder::new(TokioExecutor::new());
    builder
        .http1()
        .timer(TokioTimer::new())
        .header_read_timeout(HEAD_WITHIN)
        .max_buf_size(HEAD_BYTES_MAX as usize);
    builder
        .http2()
        .max_concurrent_streams(STREAMS_MAX)
        .max_header_list_size(HEAD_BYTES_MAX);
    let mut connection = pin!(builder.serve_connection_with_upgrades(TokioIo::new(io), service));
    // hyper's own timeout begins only when it knows the HTTP version.
    let silent = async {
        tokio::time::sleep(HEAD_WITHIN).await;
        if has_asked.load(Ordering::Relaxed) {
            std::future::pending::<()>().await;
        }
    };
    let ended = tokio::select! {
        biased;
        ended = connection.as_mut() => ended,
        () = silent => return Fault::Idle.count(),
        () = drain.draining() => {
            connection.as_mut().graceful_shutdown();
            connection.await
        }
    };
    if let Err(error) = ended {
        debug!(%error, "a client's connection has failed");
        if error.downcast_ref().is_some_and(hyper::Error::is_parse) {
            Fault::Malformed.count();
        }
    }
}

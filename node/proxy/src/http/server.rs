//! Serves the requests of one client connection.

#[cfg(test)]
mod tests;

use std::error::Error;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use clustermesh_process::{DrainPhase, Tasks};
use clustermesh_proxy_core::head::{self, Malformed};
use futures_util::FutureExt as _;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use http::header::{CONNECTION, TRANSFER_ENCODING};
use http::{HeaderValue, Method, Request, Response, StatusCode, Version};
use hyper::body::{Body as _, Incoming};
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::{Notify, oneshot};
use tokio::time::{sleep, timeout};
use tracing::debug;

use super::lease::Leases;
use super::linger::Lingering;
use super::tap::{Findings, Tap};
use super::{Body, HEAD_BYTES_MAX, answer, last, stall};
use crate::telemetry::Fault;

/// Time for the head of a request. It is also how long an HTTP/1 connection may stay unused.
const HEAD_WITHIN: Duration = Duration::from_secs(60);
/// Limit of concurrent HTTP/2 requests on one connection.
const STREAMS_MAX: u32 = 256;
/// Limit of a response's bytes that wait for a slow HTTP/2 client.
const STREAM_BUFFER_BYTES_MAX: usize = 64 << 10;
/// A connection floods if its client has cancelled more requests than this before their response, and most of all.
const CANCELLED_MAX: u64 = 2 * STREAMS_MAX as u64;
/// Time that such a connection gets for its other requests.
const FLOOD_ENDS_WITHIN: Duration = Duration::from_secs(5);

/// Tells connections that the process ends. Clones share it.
#[derive(Clone)]
pub struct Ending {
    /// The drain.
    pub tasks: Tasks,
    /// Another proxy takes the new connections. It is set before the drain begins.
    pub has_successor: Arc<AtomicBool>,
}

/// The requests of one connection share this.
struct Client {
    tasks: Tasks,
    findings: Arc<Findings>,
    asked: AtomicU64,
    cancelled: AtomicU64,
    speaks_http2: Notify,
    is_flooding: AtomicBool,
    floods: Notify,
}

/// Why a connection ends before its client ends it.
enum Interruption {
    Flood,
    Silence,
    Drain,
}

/// Counts a request as cancelled if it is dropped with its client.
struct Unanswered(Option<Arc<Client>>);

impl Drop for Unanswered {
    fn drop(&mut self) {
        let Some(client) = &self.0 else { return };
        let cancelled = client.cancelled.fetch_add(1, Ordering::Relaxed) + 1;
        if cancelled > CANCELLED_MAX.max(client.asked.load(Ordering::Relaxed) / 2) {
            client.is_flooding.store(true, Ordering::Relaxed);
            client.floods.notify_one();
        }
    }
}

/// Serves HTTP/1.1, or HTTP/2 if the client begins with its preface, until the connection ends or the drain has closed it.
///
/// `handle` gets each request in its [canonical form](head::canonicalise). Requests without one get status 400 here.
pub async fn serve<I, F>(io: I, ending: &Ending, handle: impl FnMut(Request<Body>) -> F + Send)
where
    I: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    F: Future<Output = Response<Body>> + Send + 'static,
{
    serve_cased(io, ending, false, handle).await;
}

/// The same. With `keeps_case`, HTTP/1 passes the names of headers on as they were written, and others in title case.
pub(crate) async fn serve_cased<I, F>(
    io: I,
    ending: &Ending,
    keeps_case: bool,
    handle: impl FnMut(Request<Body>) -> F + Send,
) where
    I: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    F: Future<Output = Response<Body>> + Send + 'static,
{
    let client = Arc::new(Client {
        tasks: ending.tasks.clone(),
        findings: Arc::default(),
        asked: AtomicU64::new(0),
        cancelled: AtomicU64::new(0),
        speaks_http2: Notify::new(),
        is_flooding: AtomicBool::new(false),
        floods: Notify::new(),
    });
    // Only this connection's task takes the lock.
    let handle = Mutex::new(handle);
    let leases = Leases::default();
    let service = service_fn(|request: Request<Incoming>| {
        let is_http2 = request.version() == Version::HTTP_2;
        let is_connect = request.method() == Method::CONNECT;
        let is_head = request.method() == Method::HEAD;
        if client.asked.fetch_add(1, Ordering::Relaxed) == 0 && is_http2 {
            client.findings.is_off.store(true, Ordering::Relaxed);
            client.speaks_http2.notify_one();
        }
        let http1 = (!is_http2).then_some(&client.findings);
        if let Some(findings) = http1 {
            findings.has_request.store(true, Ordering::Relaxed);
        }
        // The rest of a request's body would delay the close.
        let is_last = !is_http2 && head::is_last(&request) && request.body().is_end_stream();
        let mut request = request.map(|body| Lingering::wrap(body, http1));
        if is_http2 {
            request.extensions_mut().insert(leases.clone());
        }
        // Combinators, because an `async` block would keep room for two copies of the handler's future.
        let response = match client.refusal(&mut request) {
            Some(refusal) => std::future::ready(refusal).left_future(),
            None => {
                let mut handle = handle.lock().unwrap_or_else(PoisonError::into_inner);
                match stall::watch(&mut request) {
                    None => handle(request).left_future(),
                    Some(stalled) => {
                        Box::pin(unless_stalled(handle(request), stalled)).right_future()
                    }
                }
                .right_future()
            }
        };
        let mut unanswered = Unanswered(Some(Arc::clone(&client)));
        response.map(move |mut response: Response<Body>| {
            if let Some(client) = unanswered.0.take().filter(|_| !is_http2) {
                client.finish_http1(&mut response, is_connect, is_last);
            }
            if is_http2 && is_head {
                // hyper leaves the body out only in HTTP/1. Clients take one for a protocol error.
                *response.body_mut() = Body::default();
            }
            Ok::<_, !>(response)
        })
    });
    let mut builder = Builder::new(TokioExecutor::new());
    builder
        .http1()
        .preserve_header_case(keeps_case)
        .title_case_headers(keeps_case)
        .timer(TokioTimer::new())
        .header_read_timeout(HEAD_WITHIN)
        .max_buf_size(HEAD_BYTES_MAX as usize);
    builder
        .http2()
        .max_concurrent_streams(STREAMS_MAX)
        .max_send_buf_size(STREAM_BUFFER_BYTES_MAX)
        // The library tells nobody of the heads that it refuses, so its limit is only the second one.
        .max_header_list_size(2 * HEAD_BYTES_MAX);
    let io = TokioIo::new(Tap::new(io, Arc::clone(&client.findings)));
    let mut connection = pin!(builder.serve_connection_with_upgrades(io, service));
    // hyper's own timeout does not cover an HTTP/2 client that sends its preface and no request.
    let silent = async {
        sleep(HEAD_WITHIN).await;
        if client.asked.load(Ordering::Relaxed) > 0 {
            std::future::pending::<()>().await;
        }
    };
    let must_end = async {
        ending.tasks.draining().await;
        // Closing an unused HTTP/1 connection would race with its next request. It ends with the next response instead.
        if ending.has_successor.load(Ordering::Relaxed) {
            client.speaks_http2.notified().await;
        }
    };
    // This polls its future only when that is woken. Otherwise each request would take a lock that all threads share.
    let mut interruption = FuturesUnordered::from_iter([async {
        tokio::select! {
            () = client.floods.notified() => Interruption::Flood,
            () = silent => Interruption::Silence,
            () = must_end => Interruption::Drain,
        }
    }]);
    let ended = tokio::select! {
        biased;
        ended = connection.as_mut() => ended,
        Some(interruption) = interruption.next() => {
            connection.as_mut().graceful_shutdown();
            match interruption {
                Interruption::Flood => {
                    Fault::Flood.count();
                    let _ = timeout(FLOOD_ENDS_WITHIN, connection).await;
                    return;
                }
                Interruption::Silence => return Fault::Idle.count(),
                Interruption::Drain => connection.await,
            }
        }
    };
    if let Err(error) = ended {
        debug!(%error, "a client's connection has failed");
        if let Some(fault) = error.downcast_ref().and_then(fault_of) {
            fault.count();
        }
    }
}

impl Client {
    fn refusal(&self, request: &mut Request<Body>) -> Option<Response<Body>> {
        if self.is_flooding.load(Ordering::Relaxed) {
            let text = "this connection has cancelled too many requests";
            return Some(refuse(StatusCode::TOO_MANY_REQUESTS, text));
        }
        // hyper's buffer for HTTP/1 can outgrow its limit by one read.
        if head_bytes(request) > HEAD_BYTES_MAX as usize {
            Fault::HeadTooLarge.count();
            let status = StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE;
            return Some(refuse(status, "the request's head is too large"));
        }
        let conflicts = self.findings.conflicts.load(Ordering::Relaxed)
            && request.headers().contains_key(TRANSFER_ENCODING);
        let malformed = match conflicts {
            true => Malformed::Length,
            false => head::canonicalise(request).err()?,
        };
        Fault::Malformed.count();
        Some(refuse(StatusCode::BAD_REQUEST, &malformed.to_string()))
    }

    fn finish_http1(&self, response: &mut Response<Body>, is_connect: bool, is_last: bool) {
        let status = response.status();
        if status == StatusCode::SWITCHING_PROTOCOLS || (is_connect && status.is_success()) {
            self.findings.is_off.store(true, Ordering::Relaxed);
        } else if self.tasks.phase() != DrainPhase::Running {
            close_after(response);
        } else if is_last {
            last::watch(response.body_mut(), &self.findings);
        }
    }
}

async fn unless_stalled(
    response: impl Future<Output = Response<Body>>,
    stalled: oneshot::Receiver<()>,
) -> Response<Body> {
    tokio::select! {
        biased;
        Ok(()) = stalled => refuse(StatusCode::REQUEST_TIMEOUT, "the rest of the body has not come"),
        response = response => response,
    }
}

fn head_bytes(request: &Request<Body>) -> usize {
    let headers = request.headers().iter();
    let fields = headers.map(|(name, value)| name.as_str().len() + value.len());
    let target = request.uri().path_and_query();
    fields.sum::<usize>() + target.map_or(0, |target| target.as_str().len())
}

fn refuse(status: StatusCode, text: &str) -> Response<Body> {
    let mut response = answer(status, format!("{text}\n"));
    close_after(&mut response);
    response
}

/// hyper removes the header in HTTP/2.
pub(super) fn close_after(response: &mut Response<Body>) {
    let close = HeaderValue::from_static("close");
    response.headers_mut().insert(CONNECTION, close);
}

fn fault_of(error: &hyper::Error) -> Option<Fault> {
    // The library has sent GOAWAY with ENHANCE_YOUR_CALM. hyper shows that code only as text.
    let is_flood = |cause: &dyn Error| cause.to_string().contains("excessive load");
    if error.is_parse_too_large() {
        Some(Fault::HeadTooLarge)
    } else if error.is_parse() {
        Some(Fault::Malformed)
    } else if error.is_timeout() {
        Some(Fault::Idle)
    } else {
        error.source().filter(|cause| is_flood(*cause))?;
        Some(Fault::Flood)
    }
}

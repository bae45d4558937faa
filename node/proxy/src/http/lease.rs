//! HTTP/2 connections to backends. Each is leased to one client connection at a time, and returns to the pool with its last stream.
//!
//! Streams share their connection's windows in both directions, its limit of streams, and the backend's patience with resets. The
//! proxy controls only one of those, so clients that shared a connection could stall each other (RFC 9113, 5.2).

use std::error::Error as _;
use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use bytes::Bytes;
use http::{Request, Response};
use http_body_util::BodyExt as _;
use hyper::body::Body as _;
use hyper::client::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::time::{Instant, sleep};

use super::pool::{Pooled, Unused};
use super::silence::{Awaited, Witness};
use super::{Body, ForwardError, HEAD_BYTES_MAX, Replay, Upstream, pool};
use crate::health;
use crate::telemetry::Fault;

/// Limit of a connection's concurrent requests, unless the backend has a lower one. Further ones get another connection.
const STREAMS_MAX: u32 = 100;
/// Limit of a response's bytes that wait for a slow client. It also limits the response to so much for each round trip.
const STREAM_WINDOW_BYTES: u32 = 512 << 10;
/// Limit of a body that is kept until the response, in case the backend leaves the request unprocessed. A backend takes no more of
/// such a body than its first window, and than the path holds until its GOAWAY has arrived.
pub(super) const KEPT_BYTES_MAX: usize = 32 << 20;
/// A client's concurrent requests wait so long for its new connection and that one's SETTINGS, before they open their own.
const SHARED_WITHIN: Duration = Duration::from_millis(250);
/// They look again after this, and then after half of the time that they have waited.
const SHARED_POLLED_AFTER: Duration = Duration::from_millis(1);
/// Limit of the connections to one backend on which such a request is sent.
const TRIES_MAX: usize = 3;

#[derive(Clone)]
pub(super) struct Connection {
    sender: http2::SendRequest<Body>,
    /// Reads the backend's limit of streams, which may change at any time. It is 0 once the connection has ended.
    backend_limit: Arc<dyn Fn() -> usize + Send + Sync>,
    witness: Witness,
    epoch: u64,
    opened: Instant,
}

impl Pooled for Connection {
    fn list(unused: &mut Unused) -> &mut Vec<(Self, Instant)> {
        &mut unused.http2
    }

    fn is_usable(&self, upstream: &Upstream) -> bool {
        self.has_room(0) && !upstream.is_outdated(self.epoch)
    }
}

impl Connection {
    async fn open(upstream: &Upstream, awaited: &Awaited) -> Result<Self, ForwardError> {
        let epoch = health::epoch();
        let (io, witness) = pool::connect(upstream, awaited).await?;
        let mut builder = http2::Builder::new(TokioExecutor::new());
        builder
            .max_header_list_size(HEAD_BYTES_MAX)
            // Until the backend's SETTINGS have come.
            .initial_max_send_streams(1_usize)
            .initial_stream_window_size(STREAM_WINDOW_BYTES)
            // The sum of all, so that a paused stream does not stall its client's others.
            .initial_connection_window_size(STREAMS_MAX * STREAM_WINDOW_BYTES);
        let (sender, connection) = builder.handshake::<_, Body>(TokioIo::new(io)).await?;
        let driven = Arc::new(Mutex::new(connection));
        let asked = Arc::downgrade(&driven);
        // Its error reaches its requests.
        tokio::spawn(poll_fn(move |context| {
            Pin::new(&mut *lock(&driven)).poll(context)
        }));
        let limit = move || {
            asked
                .upgrade()
                .map_or(0, |of| lock(&of).current_max_send_streams())
        };
        Ok(Self {
            sender,
            backend_limit: Arc::new(limit),
            witness,
            epoch,
            opened: Instant::now(),
        })
    }

    /// hyper would queue a further request until one of the `open` ones ends, which may be never.
    fn has_room(&self, open: usize) -> bool {
        self.sender.is_ready() && open < (self.backend_limit)().min(STREAMS_MAX as usize)
    }
}

fn lock<T>(shared: &Arc<Mutex<T>>) -> MutexGuard<'_, T> {
    shared.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Only [`Stream`]s keep it, so its strong count is their number.
struct Lease {
    connection: Connection,
    upstream: Upstream,
    is_retired: AtomicBool,
}

impl Drop for Lease {
    fn drop(&mut self) {
        if !*self.is_retired.get_mut() {
            pool::put(&self.upstream, self.connection.clone());
        }
    }
}

/// One request's place on a connection. Both of its bodies keep it.
struct Stream(Arc<Lease>);

impl Stream {
    fn held_by<B>(self: Arc<Self>, body: B, convert: fn(B::Error) -> io::Error) -> Body
    where
        B: hyper::body::Body<Data = Bytes> + Send + 'static,
    {
        // Unlike `map_frame`, this keeps the body's length.
        let body = body.map_err(move |error| {
            let _held = &self;
            convert(error)
        });
        body.boxed_unsync()
    }
}

/// The leases of one client connection, as an extension of its requests. A request without it has a connection to itself.
#[derive(Clone, Default)]
pub(super) struct Leases(Arc<Mutex<Held>>);

#[derive(Default)]
struct Held {
    leases: Vec<Weak<Lease>>,
    connecting: Vec<Weak<Upstream>>,
}

impl Leases {
    fn with_room(&self, upstream: &Upstream) -> Option<Arc<Lease>> {
        lock(&self.0)
            .leases
            .iter()
            .filter_map(Weak::upgrade)
            .find(|lease| {
                lease.upstream == *upstream
                    && !upstream.is_outdated(lease.connection.epoch)
                    && !lease.is_retired.load(Ordering::Relaxed)
                    && lease.connection.has_room(Arc::strong_count(lease) - 1)
            })
    }

    /// Whether a connection to the upstream will soon have room.
    fn is_opening(&self, upstream: &Upstream) -> bool {
        let held = lock(&self.0);
        let awaits_settings =
            |of: &Connection| (of.backend_limit)() == 1 && of.opened.elapsed() < SHARED_WITHIN;
        held.connecting
            .iter()
            .filter_map(Weak::upgrade)
            .any(|of| *of == *upstream)
            || held
                .leases
                .iter()
                .filter_map(Weak::upgrade)
                .any(|of| of.upstream == *upstream && awaits_settings(&of.connection))
    }
}

fn add<T>(list: &mut Vec<Weak<T>>, new: &Arc<T>) {
    list.retain(|of| of.strong_count() > 0);
    list.push(Arc::downgrade(new));
}

async fn lease(
    own: Option<&Leases>,
    upstream: &Upstream,
    may_reuse: bool,
    awaited: &Awaited,
) -> Result<Arc<Lease>, ForwardError> {
    let mut unused = None;
    if may_reuse {
        let began = Instant::now();
        loop {
            if let Some(lease) = own.and_then(|own| own.with_room(upstream)) {
                return Ok(lease);
            }
            unused = pool::take(upstream, |_: &Connection| true);
            if unused.is_some()
                || began.elapsed() >= SHARED_WITHIN
                || !own.is_some_and(|own| own.is_opening(upstream))
            {
                break;
            }
            Box::pin(sleep(SHARED_POLLED_AFTER.max(began.elapsed() / 2))).await;
        }
    }
    let connection = match unused {
        Some(connection) => connection,
        None => {
            let connecting = Arc::new(upstream.clone());
            if let Some(own) = own {
                add(&mut lock(&own.0).connecting, &connecting);
            }
            // Boxed, because this rare step would make the future of every request large.
            Box::pin(Connection::open(&connecting, awaited)).await?
        }
    };
    let lease = Arc::new(Lease {
        connection,
        upstream: upstream.clone(),
        is_retired: AtomicBool::new(false),
    });
    if let Some(own) = own {
        add(&mut lock(&own.0).leases, &lease);
    }
    Ok(lease)
}

/// Sends a request whose body comes from `replay`. If the backend has not processed it, it becomes the first of a new connection.
pub(super) async fn send(
    request: &mut Request<Body>,
    replay: &Replay,
    upstream: &Upstream,
    awaited: &Awaited,
) -> Result<Response<Body>, ForwardError> {
    let (mut head, mut body) = std::mem::take(request).into_parts();
    let own = head.extensions.remove::<Leases>();
    let has_body = !body.is_end_stream();
    for earlier in 0..TRIES_MAX {
        let stream = Arc::new(Stream(
            lease(own.as_ref(), upstream, earlier == 0, awaited).await?,
        ));
        awaited.set(&stream.0.connection.witness);
        if has_body {
            body = Arc::clone(&stream).held_by(body, std::convert::identity);
        }
        let mut sender = stream.0.connection.sender.clone();
        let mut failure = match sender
            .try_send_request(Request::from_parts(head.clone(), body))
            .await
        {
            Ok(response) => return Ok(response.map(|body| stream.held_by(body, io::Error::other))),
            Err(failure) => failure,
        };
        let is_unsent = failure.take_message().is_some();
        let error = failure.into_error();
        // hyper cancels a request that waits for its stream to open. At most its head has left.
        let was_waiting =
            error.is_canceled() && (replay.is_unread() || head.method.is_idempotent());
        if !(is_unsent || was_waiting || is_unprocessed(&error)) {
            return Err(error.into());
        }
        stream.0.is_retired.store(true, Ordering::Relaxed);
        if !replay.is_whole() {
            Fault::RetryLimit.count();
            return Err(error.into());
        }
        Fault::Retried.count();
        body = replay.body();
    }
    Err(ForwardError::Refused)
}

/// See RFC 9113, 8.7. The library gives a GOAWAY only to the streams above its last stream ID.
fn is_unprocessed(error: &hyper::Error) -> bool {
    let cause = error.source().and_then(|of| of.downcast_ref::<h2::Error>());
    cause.is_some_and(|of| {
        of.is_remote() && (of.is_go_away() || of.reason() == Some(h2::Reason::REFUSED_STREAM))
    })
}

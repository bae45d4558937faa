//! Connections to backends. Each thread has its own, so no request waits for another thread.

use std::cell::RefCell;
use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::thread::LocalKey;
use std::time::Duration;

use clustermesh_proxy_core::keep_alive;
use http::{Request, Response};
use hyper::body::Body as _;
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use nix::sys::socket::{setsockopt, sockopt};
use socket2::{Domain, Socket, Type};
use tokio::net::{TcpSocket, TcpStream};
use tokio::time::Instant;

use super::wire::Wire;
use super::{Body, ForwardError, HEAD_BYTES_MAX, Upstream, lease, streamed};
use crate::telemetry::Fault;

const CONNECT_WITHIN: Duration = Duration::from_secs(5);
/// An unused connection is closed after one to two such periods.
const UNUSED_PERIOD: Duration = Duration::from_secs(15);
/// Limit of one thread's unused connections to one upstream.
const UNUSED_MAX: usize = 128;
/// Limit of the upstreams to which one thread keeps connections. Others get a connection for each request.
const UPSTREAMS_MAX: usize = 4096;

/// Unused connections, with the time of their last use; the newest is last.
type Pool<T> = RefCell<HashMap<Upstream, Vec<(T, Instant)>>>;

thread_local! {
    static HTTP1: Pool<Http1> = RefCell::default();
    pub(super) static HTTP2: Pool<lease::Connection> = RefCell::default();
}

struct Http1 {
    sender: http1::SendRequest<Body>,
    /// The time of the last response's head. The backend's timer may start then, however slowly the client reads.
    answered: Instant,
    safe_for: Duration,
}

impl Http1 {
    fn may_be_closing(&self) -> bool {
        self.answered.elapsed() >= self.safe_for
    }
}

/// Closes this thread's unused connections, for ever. Requests that are under way go on.
pub async fn expire_idle() {
    loop {
        tokio::time::sleep(UNUSED_PERIOD).await;
        HTTP1.with(expire);
        HTTP2.with(expire);
    }
}

fn expire<T>(pool: &Pool<T>) {
    pool.borrow_mut().retain(|_, unused| {
        unused.retain(|(_, used)| used.elapsed() < UNUSED_PERIOD);
        !unused.is_empty()
    });
}

/// Takes the newest usable connection, and closes newer ones.
pub(super) fn take<T: 'static>(
    pool: &'static LocalKey<Pool<T>>,
    upstream: &Upstream,
    is_usable: impl Fn(&T) -> bool,
) -> Option<T> {
    pool.with_borrow_mut(|pool| {
        let unused = pool.get_mut(upstream)?;
        std::iter::from_fn(|| unused.pop())
            .map(|of| of.0)
            .find(is_usable)
    })
}

pub(super) fn put<T: 'static>(
    pool: &'static LocalKey<Pool<T>>,
    upstream: &Upstream,
    connection: T,
) {
    // A lease may be dropped while its thread ends.
    let _ = pool.try_with(|pool| {
        let mut pool = pool.borrow_mut();
        let entry = (connection, Instant::now());
        if let Some(unused) = pool.get_mut(upstream) {
            if unused.len() < UNUSED_MAX {
                unused.push(entry);
            }
        } else if pool.len() < UPSTREAMS_MAX {
            pool.insert(upstream.clone(), vec![entry]);
        }
    });
}

/// Only a request that is safe to repeat takes a connection that the backend may be closing.
pub(super) async fn send_http1(
    mut request: Request<Body>,
    upstream: &Upstream,
) -> Result<Response<Body>, ForwardError> {
    let mut may_repeat = request.method().is_idempotent() && request.body().is_end_stream();
    loop {
        let is_usable =
            move |of: &Http1| of.sender.is_ready() && (may_repeat || !of.may_be_closing());
        let unused = take(&HTTP1, upstream, is_usable);
        let is_reused = unused.is_some();
        let (head, body) = request.into_parts();
        let is_at_risk = may_repeat && unused.as_ref().is_some_and(Http1::may_be_closing);
        let copy = is_at_risk.then(|| head.clone());
        let mut sender = match unused {
            Some(connection) => connection.sender,
            // Boxed, because this rare step would make the future of every request large.
            None => Box::pin(open_http1(upstream)).await?,
        };
        let sent = sender
            .try_send_request(Request::from_parts(head, body))
            .await;
        let mut failure = match sent {
            Ok(response) => {
                let connection = Http1 {
                    sender,
                    answered: Instant::now(),
                    safe_for: keep_alive::safe_for(response.headers()),
                };
                put_when_ready(upstream, connection);
                return Ok(response.map(streamed));
            }
            Err(failure) => failure,
        };
        let (unsent, error) = (failure.take_message(), failure.into_error());
        request = match (unsent, copy) {
            // The backend had closed a pooled connection before anything was written. Each turn uses one of them up.
            (Some(unsent), _) if is_reused => unsent,
            (_, Some(head)) if !error.is_parse() => {
                Fault::Retried.count();
                may_repeat = false;
                Request::from_parts(head, Body::default())
            }
            _ => return Err(error.into()),
        };
    }
}

/// An HTTP/1 connection is free when both bodies have ended.
fn put_when_ready(upstream: &Upstream, mut connection: Http1) {
    if connection.sender.is_ready() {
        return put(&HTTP1, upstream, connection);
    }
    let upstream = upstream.clone();
    tokio::spawn(async move {
        if connection.sender.ready().await.is_ok() {
            put(&HTTP1, &upstream, connection);
        }
    });
}

async fn open_http1(upstream: &Upstream) -> Result<http1::SendRequest<Body>, ForwardError> {
    let io = TokioIo::new(connect(upstream).await?);
    let mut builder = http1::Builder::new();
    builder.max_buf_size(HEAD_BYTES_MAX as usize);
    let (sender, connection) = builder.handshake(io).await?;
    // Its error reaches its request.
    tokio::spawn(connection.with_upgrades());
    Ok(sender)
}

pub(super) async fn connect(upstream: &Upstream) -> Result<Wire, ForwardError> {
    let io = dial(upstream).await?;
    Ok(match &upstream.tls {
        Some(tls) => Wire::new(Box::pin(tls.connect(io, upstream, Some(upstream.protocol))).await?),
        None => Wire::new(io),
    })
}

/// Opens a connection that is not pooled.
pub(crate) async fn dial(upstream: &Upstream) -> io::Result<TcpStream> {
    let open = || {
        Socket::new(
            Domain::for_address(upstream.address),
            Type::STREAM.nonblocking(),
            None,
        )
    };
    let socket = match &upstream.namespace {
        Some(namespace) => namespace.enter(open)?,
        None => open()?,
    };
    socket.set_tcp_nodelay(true)?;
    if upstream.mark != 0 {
        socket.set_mark(upstream.mark)?;
    }
    if let Some(source) = upstream.source {
        // The kernel has one flag for both families.
        socket.set_ip_transparent_v4(true)?;
        // The port is then chosen for the whole 4-tuple, so each backend has the full range.
        setsockopt(&socket, sockopt::IpBindAddressNoPort, &true)?;
        socket.bind(&SocketAddr::new(source, 0).into())?;
    }
    let stream = TcpSocket::from_std_stream(socket.into()).connect(upstream.address);
    tokio::time::timeout(CONNECT_WITHIN, stream).await?
}

//! HTTP/1.1 and HTTP/2 on both sides of the proxy.

mod dial;
mod gather;
mod idle;
mod last;
mod lease;
mod linger;
mod pool;
mod replay;
mod server;
pub(crate) mod silence;
mod stall;
mod tap;
mod tcp_info;
mod tls;
mod upstream;
mod wire;

use std::io;

use bytes::Bytes;
use http::header::CONTENT_TYPE;
use http::{HeaderValue, Request, Response, StatusCode};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt as _, Full};

pub(crate) use dial::{HalfOpen, dial};
pub use idle::Watched;
pub(crate) use pool::Spare;
pub use pool::{Dedicated, expire_idle};
pub(crate) use replay::Replay;
pub(crate) use server::serve_cased;
pub use server::{Ending, serve};
pub use tls::Tls;
pub use upstream::{ForwardError, Protocol, Upstream, forward};
pub(crate) use upstream::{forward_kept, forward_redirected, is_server_gone, is_server_lost};

/// Limit of the head of a request or response, as Envoy's.
const HEAD_BYTES_MAX: u32 = 60 << 10;

/// Content type of a TLS record. No HTTP request begins with this byte.
pub(crate) const TLS_HANDSHAKE: u8 = 22;

/// A streamed body, with its trailers.
pub type Body = UnsyncBoxBody<Bytes, io::Error>;

/// A response of the proxy itself.
#[must_use]
pub fn answer(status: StatusCode, text: impl Into<Bytes>) -> Response<Body> {
    let body = Full::new(text.into()).map_err(io::Error::other);
    let mut response = Response::new(body.boxed_unsync());
    *response.status_mut() = status;
    let plain = HeaderValue::from_static("text/plain");
    response.headers_mut().insert(CONTENT_TYPE, plain);
    response
}

/// The head of a request with another body.
pub(crate) fn with_head_of<B>(request: &Request<Body>, body: B) -> Request<B> {
    let mut copy = Request::new(body);
    *copy.method_mut() = request.method().clone();
    *copy.uri_mut() = request.uri().clone();
    *copy.version_mut() = request.version();
    *copy.headers_mut() = request.headers().clone();
    *copy.extensions_mut() = request.extensions().clone();
    copy
}

fn streamed(body: hyper::body::Incoming) -> Body {
    body.map_err(io::Error::other).boxed_unsync()
}

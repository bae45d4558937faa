//! Reads the rest of an HTTP/2 request that was answered early.
//!
//! Dropping its body would reset the stream. RFC 9113, 8.1 allows that, but curl 7 then reports an error in place of the response.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt as _, Limited};
use hyper::body::{Body, Frame, Incoming, SizeHint};

/// Beyond either limit the stream is reset. Until then it counts against its connection's limit of streams.
const REST_BYTES_MAX: usize = 64 << 10;
const REST_WITHIN: Duration = Duration::from_secs(10);

/// A request's body. It is `None` once it has ended.
pub(super) struct Lingering(pub(super) Option<Incoming>);

impl Body for Lingering {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        let Some(body) = &mut self.0 else {
            return Poll::Ready(None);
        };
        let polled = Pin::new(body).poll_frame(context);
        if matches!(polled, Poll::Ready(None)) {
            self.0 = None;
        }
        polled.map_err(io::Error::other)
    }

    fn is_end_stream(&self) -> bool {
        self.0.as_ref().is_none_or(Body::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.0
            .as_ref()
            .map_or(SizeHint::with_exact(0), Body::size_hint)
    }
}

impl Drop for Lingering {
    fn drop(&mut self) {
        let rest = self.0.take().filter(|body| !body.is_end_stream());
        if let (Some(rest), Ok(runtime)) = (rest, tokio::runtime::Handle::try_current()) {
            let mut rest = Limited::new(rest, REST_BYTES_MAX);
            let read = async move { while let Some(Ok(_)) = rest.frame().await {} };
            runtime.spawn(tokio::time::timeout(REST_WITHIN, read));
        }
    }
}

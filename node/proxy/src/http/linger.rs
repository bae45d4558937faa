//! Reads the rest of a request that was answered early.
//!
//! In HTTP/1, closing with unread data would reset the connection, and the client would lose the response (RFC 9112, 9.6).
//!
//! In HTTP/2, dropping the body would reset the stream. RFC 9113, 8.1 allows that, but curl 7 then reports an error in place of the response.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt as _, Limited};
use hyper::body::{Body, Frame, Incoming, SizeHint};
use tokio::io::{AsyncRead, ReadBuf};
use tokio::time::{Instant, Sleep, sleep};

use super::tap::Findings;

/// Beyond either limit the stream is reset. Until then it counts against its connection's limit of streams.
const REST_BYTES_MAX: usize = 64 << 10;
const REST_WITHIN: Duration = Duration::from_secs(10);

/// An HTTP/1 connection is closed after so long, or after so much silence. Both are nginx's defaults.
const CLOSE_WITHIN: Duration = Duration::from_secs(30);
const CLOSE_AFTER_SILENCE: Duration = Duration::from_secs(5);

/// An HTTP/1 connection after its last response.
pub(super) struct Closing {
    deadline: Instant,
    wait: Pin<Box<Sleep>>,
}

impl Closing {
    pub(super) fn begin() -> Self {
        Self {
            deadline: Instant::now() + CLOSE_WITHIN,
            wait: Box::pin(sleep(CLOSE_AFTER_SILENCE)),
        }
    }

    /// Discards what the client sends, until it closes or its time is over.
    pub(super) fn poll(
        &mut self,
        io: &mut (impl AsyncRead + Unpin),
        context: &mut Context<'_>,
    ) -> Poll<()> {
        let mut bytes = [0; 16 << 10];
        while Instant::now() < self.deadline {
            let mut read = ReadBuf::new(&mut bytes);
            match Pin::new(&mut *io).poll_read(context, &mut read) {
                Poll::Pending => return self.wait.as_mut().poll(context),
                Poll::Ready(Ok(())) if !read.filled().is_empty() => {}
                Poll::Ready(_) => break,
            }
            let next = self.deadline.min(Instant::now() + CLOSE_AFTER_SILENCE);
            self.wait.as_mut().reset(next);
        }
        Poll::Ready(())
    }
}

/// A request's body.
pub(super) struct Lingering {
    /// `None` once it has ended.
    body: Option<Incoming>,
    /// Its connection, if that speaks HTTP/1.
    http1: Option<Arc<Findings>>,
}

impl Lingering {
    /// Most requests have no body, and need no allocation for one.
    pub(super) fn wrap(body: Incoming, http1: Option<&Arc<Findings>>) -> super::Body {
        if body.is_end_stream() {
            return super::Body::default();
        }
        if let Some(findings) = http1 {
            findings.open_bodies.fetch_add(1, Ordering::Relaxed);
        }
        let (body, http1) = (Some(body), http1.cloned());
        Self { body, http1 }.boxed_unsync()
    }
}

impl Body for Lingering {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        let Some(body) = &mut self.body else {
            return Poll::Ready(None);
        };
        let polled = Pin::new(body).poll_frame(context);
        if matches!(polled, Poll::Ready(None)) {
            self.body = None;
        }
        polled.map_err(io::Error::other)
    }

    fn is_end_stream(&self) -> bool {
        self.body.as_ref().is_none_or(Body::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.body
            .as_ref()
            .map_or(SizeHint::with_exact(0), Body::size_hint)
    }
}

impl Drop for Lingering {
    fn drop(&mut self) {
        let rest = self.body.take().filter(|body| !body.is_end_stream());
        if let Some(findings) = &self.http1 {
            findings
                .open_bodies
                .fetch_sub(rest.is_none().into(), Ordering::Relaxed);
            findings
                .has_unread
                .fetch_or(rest.is_some(), Ordering::Relaxed);
        } else if let (Some(rest), Ok(runtime)) = (rest, tokio::runtime::Handle::try_current()) {
            let mut rest = Limited::new(rest, REST_BYTES_MAX);
            let read = async move { while let Some(Ok(_)) = rest.frame().await {} };
            runtime.spawn(tokio::time::timeout(REST_WITHIN, read));
        }
    }
}

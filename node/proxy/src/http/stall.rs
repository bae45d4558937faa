//! Notices a client that has announced the length of a body and stops sending it. Streams have no length, and may be silent.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http::Request;
use http_body_util::BodyExt as _;
use hyper::body::{Body as _, Frame, SizeHint};
use tokio::sync::oneshot;
use tokio::time::{Sleep, sleep};

use super::Body;
use crate::telemetry::Fault;

const NEXT_BYTE_WITHIN: Duration = Duration::from_secs(60);

/// The receiver hears if the body stalls. The body then fails. `None` if there is nothing to watch.
pub(super) fn watch(request: &mut Request<Body>) -> Option<oneshot::Receiver<()>> {
    let length = request.body().size_hint().exact();
    length.is_some_and(|length| length > 0).then(|| {
        let (notify, stalled) = oneshot::channel();
        let watched = Stalling {
            body: std::mem::take(request.body_mut()),
            waiting: None,
            notify: Some(notify),
        };
        *request.body_mut() = watched.boxed_unsync();
        stalled
    })
}

struct Stalling {
    body: Body,
    /// It runs only while somebody asks for bytes, so a slow backend is not held against the client.
    waiting: Option<Pin<Box<Sleep>>>,
    notify: Option<oneshot::Sender<()>>,
}

impl hyper::body::Body for Stalling {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        let polled = Pin::new(&mut self.body).poll_frame(context);
        if polled.is_ready() {
            self.waiting = None;
            return polled;
        }
        let start = || Box::pin(sleep(NEXT_BYTE_WITHIN));
        let waiting = self.waiting.get_or_insert_with(start);
        ready!(waiting.as_mut().poll(context));
        if let Some(notify) = self.notify.take() {
            Fault::SlowBody.count();
            // The response may have begun.
            let _ = notify.send(());
        }
        Poll::Ready(Some(Err(io::ErrorKind::TimedOut.into())))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

//! Copies of requests for mirrors. The request never waits: a mirror that falls behind loses its copy.

use std::io;
use std::pin::Pin;
use std::sync::{Arc, LazyLock};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use clustermesh_process::permits::Permits;
use clustermesh_proxy_core::balance::Outcome;
use clustermesh_proxy_core::route::Destination;
use http::Request;
use http::header::UPGRADE;
use http_body_util::BodyExt as _;
use hyper::body::{Body as _, Frame, SizeHint};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::timeout;

use super::Forwarder;
use crate::http::{Body, forward};
use crate::telemetry::Fault;

/// Limit of the bytes by which a mirror may fall behind.
const BEHIND_BYTES_MAX: usize = 256 << 10;
/// Counted for each frame besides its data, so that tiny frames are bounded too.
const FRAME_BYTES: usize = 64;
/// Time for a copy and its response.
const ENDS_WITHIN: Duration = Duration::from_secs(30);
/// Concurrent copies: of the node, and for one Service's port.
static COPIES: LazyLock<Permits> = LazyLock::new(|| Permits::new(512, 256));

/// `None` is the end of the body.
type Piece = Option<(Frame<Bytes>, OwnedSemaphorePermit)>;

impl Forwarder {
    /// Starts to send a copy. It gets the body while the request's own backend reads it.
    pub(super) fn mirror(&self, request: &mut Request<Body>, to: &Arc<Destination>) {
        if request.headers().contains_key(UPGRADE) {
            return;
        }
        let Ok(permit) = COPIES.take(Some(to.backends.clone())) else {
            return Fault::MirrorLost.count();
        };
        let mut copy = Request::new(tee(request.body_mut()));
        *copy.method_mut() = request.method().clone();
        *copy.uri_mut() = request.uri().clone();
        *copy.version_mut() = request.version();
        *copy.headers_mut() = request.headers().clone();
        let (forwarder, to) = (self.clone(), to.clone());
        tokio::spawn(async move {
            let _permit = permit;
            let sent = timeout(ENDS_WITHIN, forwarder.send_copy(copy, &to)).await;
            if sent.ok().flatten().is_none() {
                Fault::MirrorLost.count();
            }
        });
    }

    async fn send_copy(&self, mut copy: Request<Body>, to: &Destination) -> Option<()> {
        let mut attempt = self.begin(to, &[], &[])?;
        let upstream = self.upstream(to, attempt.address).ok()?;
        let sent = forward(&mut copy, &upstream).await;
        attempt.outcome = match &sent {
            Ok(response) => Outcome::of(response),
            Err(error) if error.is_unsent() => Outcome::Failed,
            // The copy may have been cut off here.
            Err(_) => Outcome::Abandoned,
        };
        drop(attempt);
        // Read to its end, so that the connection can be used again.
        let mut body = sent.ok()?.into_body();
        while let Some(Ok(_)) = body.frame().await {}
        Some(())
    }
}

/// Returns a body that gets what is read from `body`.
pub(super) fn tee(body: &mut Body) -> Body {
    if body.is_end_stream() {
        return Body::default();
    }
    // The semaphore bounds the channel.
    let (sender, pieces) = mpsc::unbounded_channel();
    let left = body.size_hint().exact();
    let tee = Tee {
        body: std::mem::take(body),
        sender: Some(sender),
        room: Arc::new(Semaphore::new(BEHIND_BYTES_MAX)),
    };
    *body = tee.boxed_unsync();
    let pieces = Some(pieces);
    Copied { pieces, left }.boxed_unsync()
}

struct Tee {
    body: Body,
    sender: Option<mpsc::UnboundedSender<Piece>>,
    room: Arc<Semaphore>,
}

impl Tee {
    /// `None` if the copy has ended, whole or not.
    fn copy(&self, polled: Option<&io::Result<Frame<Bytes>>>) -> Option<()> {
        let sender = self.sender.as_ref()?;
        if let Some(frame) = polled {
            let frame = frame.as_ref().ok()?;
            let bytes = FRAME_BYTES + frame.data_ref().map_or(0, Bytes::len);
            let room = self
                .room
                .clone()
                .try_acquire_many_owned(u32::try_from(bytes).ok()?)
                .ok()?;
            let copy = match frame.data_ref() {
                // A slice would hold a whole read buffer.
                Some(data) => Frame::data(Bytes::copy_from_slice(data)),
                None => Frame::trailers(frame.trailers_ref()?.clone()),
            };
            sender.send(Some((copy, room))).ok()?;
            // hyper does not poll again after the last frame.
            if frame.is_data() && !self.body.is_end_stream() {
                return Some(());
            }
        }
        sender.send(None).ok()?;
        None
    }
}

impl hyper::body::Body for Tee {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        let polled = ready!(Pin::new(&mut self.body).poll_frame(context));
        if self.copy(polled.as_ref()).is_none() {
            self.sender = None;
        }
        Poll::Ready(polled)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

struct Copied {
    /// `None` after the end.
    pieces: Option<mpsc::UnboundedReceiver<Piece>>,
    left: Option<u64>,
}

impl hyper::body::Body for Copied {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        let Some(pieces) = &mut self.pieces else {
            return Poll::Ready(None);
        };
        let piece = ready!(pieces.poll_recv(context));
        Poll::Ready(match piece {
            Some(Some((frame, _))) => {
                let bytes = frame.data_ref().map_or(0, Bytes::len) as u64;
                self.left = self.left.map(|left| left.saturating_sub(bytes));
                Some(Ok(frame))
            }
            Some(None) => {
                self.pieces = None;
                None
            }
            None => Some(Err(io::Error::other("the mirror's copy is incomplete"))),
        })
    }

    fn size_hint(&self) -> SizeHint {
        self.left.map(SizeHint::with_exact).unwrap_or_default()
    }
}

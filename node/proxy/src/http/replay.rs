//! A request's body that can be sent again. It streams to the first backend at once, and a bounded copy stays for the next.

use std::io;
use std::pin::Pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use http::HeaderMap;
use http_body_util::BodyExt as _;
use hyper::body::{Body as _, Frame, SizeHint};
use tokio::time::{Instant, sleep};

use super::Body;

/// Limit of all copies together. Large ones grow only while half of it is free, so uploads leave room for calls.
const ALL_KEPT_BYTES_MAX: usize = 128 << 20;
const LARGE_BYTES: usize = 512 << 10;
/// So much of a body is always kept. The limit of requests bounds that.
const SMALL_BYTES: usize = 16 << 10;
static ALL_KEPT_BYTES: AtomicUsize = AtomicUsize::new(0);

/// A copy that counts against [`ALL_KEPT_BYTES_MAX`].
#[derive(Default)]
struct Kept(Vec<u8>);

impl Kept {
    /// `None` beyond a limit.
    fn with(mut self, data: &[u8], bytes_max: usize) -> Option<Self> {
        let bytes = self.0.len() + data.len();
        let all_max = ALL_KEPT_BYTES_MAX >> u8::from(bytes > LARGE_BYTES);
        let is_full = ALL_KEPT_BYTES.load(Ordering::Relaxed) + data.len() > all_max;
        if bytes > bytes_max || (is_full && bytes > SMALL_BYTES) {
            return None;
        }
        ALL_KEPT_BYTES.fetch_add(data.len(), Ordering::Relaxed);
        self.0.extend_from_slice(data);
        Some(self)
    }
}

impl Drop for Kept {
    fn drop(&mut self) {
        if !self.0.is_empty() {
            ALL_KEPT_BYTES.fetch_sub(self.0.len(), Ordering::Relaxed);
        }
    }
}

/// `None` for a request without a body.
pub(crate) struct Replay(Option<Arc<Mutex<Source>>>);

struct Source {
    body: Body,
    length: Option<u64>,
    /// All that was read, or `None` beyond the limit. It is a copy, because a slice would hold a whole read buffer.
    kept: Option<Kept>,
    kept_bytes_max: usize,
    trailers: Option<HeaderMap>,
    has_ended: bool,
    has_failed: bool,
    /// Only the newest reader may read.
    newest: u32,
    /// Nobody has polled that one.
    is_unread: bool,
    /// The newest reader, while it waits for the client.
    waiting: Option<Waker>,
    last_read: Instant,
}

fn lock(source: &Mutex<Source>) -> MutexGuard<'_, Source> {
    source.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Replay {
    /// Even with a limit of 0, the body outlives a failed connect, which reads nothing.
    pub(crate) fn new(body: Body, kept_bytes_max: usize) -> Self {
        Self((!body.is_end_stream()).then(|| {
            Arc::new(Mutex::new(Source {
                length: body.size_hint().exact(),
                body,
                kept: Some(Kept::default()),
                kept_bytes_max,
                trailers: None,
                has_ended: false,
                has_failed: false,
                newest: 0,
                is_unread: true,
                waiting: None,
                last_read: Instant::now(),
            }))
        }))
    }

    /// The client has not sent a whole body.
    pub(crate) fn has_failed(&self) -> bool {
        self.0
            .as_ref()
            .is_some_and(|source| lock(source).has_failed)
    }

    /// The backend has taken all that the client has sent so far, and more is to come.
    pub(crate) fn waits_for_client(&self) -> bool {
        self.0
            .as_ref()
            .is_some_and(|source| lock(source).waiting.is_some())
    }

    /// Returns after `total`, or when nothing of the body was read for `idle`.
    pub(crate) async fn timed_out(&self, total: Duration, idle: Duration) {
        let began = Instant::now();
        let mut left = total.min(idle);
        while !left.is_zero() {
            sleep(left).await;
            let moved = self
                .0
                .as_ref()
                .map_or(began, |source| lock(source).last_read);
            left = total
                .saturating_sub(began.elapsed())
                .min(idle.saturating_sub(moved.elapsed()));
        }
    }

    /// There is a body, and the last try has read none of it.
    pub(crate) fn is_unread(&self) -> bool {
        self.0.as_ref().is_some_and(|source| lock(source).is_unread)
    }

    pub(crate) fn is_whole(&self) -> bool {
        self.0
            .as_ref()
            .is_none_or(|source| lock(source).kept.is_some())
    }

    /// The body from its beginning; it fails unless [`Self::is_whole`]. Earlier ones fail from now on.
    pub(crate) fn body(&self) -> Body {
        let Some(shared) = &self.0 else {
            return Body::default();
        };
        let mut source = lock(shared);
        source.newest += 1;
        source.is_unread = true;
        if let Some(earlier) = source.waiting.take() {
            earlier.wake();
        }
        let reader = Reader {
            source: shared.clone(),
            number: source.kept.as_ref().map(|_| source.newest),
            data: source
                .kept
                .as_ref()
                .map(|kept| Bytes::copy_from_slice(&kept.0))
                .unwrap_or_default(),
            trailers: source.trailers.clone(),
            left: source.length,
        };
        reader.boxed_unsync()
    }
}

impl Drop for Replay {
    /// The upload may go on for long, and no other try follows.
    fn drop(&mut self) {
        if let Some(source) = &self.0 {
            lock(source).kept = None;
        }
    }
}

impl Source {
    fn poll(&mut self, context: &mut Context<'_>) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        if self.has_ended {
            return Poll::Ready(None);
        }
        let polled = Pin::new(&mut self.body).poll_frame(context);
        if polled.is_ready() {
            (self.waiting, self.last_read) = (None, Instant::now());
        }
        match &polled {
            Poll::Pending => self.waiting = Some(context.waker().clone()),
            Poll::Ready(None) => self.has_ended = true,
            Poll::Ready(Some(Err(_))) => (self.has_failed, self.kept) = (true, None),
            Poll::Ready(Some(Ok(frame))) => match frame.data_ref() {
                None => self.trailers = frame.trailers_ref().cloned(),
                Some(data) => {
                    self.kept = self
                        .kept
                        .take()
                        .and_then(|kept| kept.with(data, self.kept_bytes_max))
                }
            },
        }
        polled
    }
}

struct Reader {
    source: Arc<Mutex<Source>>,
    number: Option<u32>,
    /// The bytes that earlier readers have read.
    data: Bytes,
    trailers: Option<HeaderMap>,
    left: Option<u64>,
}

impl hyper::body::Body for Reader {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        let this = self.get_mut();
        let mut source = lock(&this.source);
        source.is_unread &= this.number != Some(source.newest);
        let polled = if this.number != Some(source.newest) {
            Poll::Ready(Some(Err(io::Error::other("another try has the body"))))
        } else if !this.data.is_empty() {
            Poll::Ready(Some(Ok(Frame::data(std::mem::take(&mut this.data)))))
        } else if let Some(trailers) = this.trailers.take() {
            Poll::Ready(Some(Ok(Frame::trailers(trailers))))
        } else {
            source.poll(context)
        };
        if let Poll::Ready(Some(Ok(frame))) = &polled {
            let bytes = frame.data_ref().map_or(0, Bytes::len) as u64;
            this.left = this.left.map(|left| left.saturating_sub(bytes));
        }
        polled
    }

    /// Never for an earlier reader, whose backend would take a part for the whole.
    fn is_end_stream(&self) -> bool {
        let source = lock(&self.source);
        self.number == Some(source.newest)
            && self.data.is_empty()
            && self.trailers.is_none()
            && (source.has_ended || source.body.is_end_stream())
    }

    fn size_hint(&self) -> SizeHint {
        self.left.map(SizeHint::with_exact).unwrap_or_default()
    }
}

//! Shows the heads of an HTTP/1 connection to a [`Framing`], and delays its close for an unread body.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};

use clustermesh_proxy_core::framing::Framing;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::linger::Closing;

#[derive(Default)]
pub(super) struct Findings {
    /// The last head has both `Content-Length` and `Transfer-Encoding`.
    pub conflicts: AtomicBool,
    /// No more heads of HTTP/1 follow.
    pub is_off: AtomicBool,
    /// The body of a request was dropped before its end.
    pub has_unread: AtomicBool,
}

pub(super) struct Tap<I> {
    io: I,
    framing: Framing,
    /// Without pipelining, the bytes after a response begin the next head.
    has_written: bool,
    findings: Arc<Findings>,
    closing: Option<Closing>,
}

impl<I> Tap<I> {
    pub(super) fn new(io: I, findings: Arc<Findings>) -> Self {
        Self {
            io,
            framing: Framing::default(),
            has_written: false,
            findings,
            closing: None,
        }
    }
}

impl<I: AsyncRead + Unpin> AsyncRead for Tap<I> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = into.filled().len();
        ready!(Pin::new(&mut self.io).poll_read(context, into))?;
        if !self.findings.is_off.load(Ordering::Relaxed) {
            if std::mem::take(&mut self.has_written) {
                self.framing = Framing::default();
            }
            self.framing.read(&into.filled()[before..]);
            let conflicts = self.framing.conflicts();
            self.findings.conflicts.store(conflicts, Ordering::Relaxed);
        }
        Poll::Ready(Ok(()))
    }
}

impl<I: AsyncRead + AsyncWrite + Unpin> AsyncWrite for Tap<I> {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.has_written = true;
        Pin::new(&mut self.io).poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_flush(context)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if this.closing.is_none() {
            ready!(Pin::new(&mut this.io).poll_shutdown(context))?;
            if !this.findings.has_unread.load(Ordering::Relaxed) {
                return Poll::Ready(Ok(()));
            }
        }
        let closing = this.closing.get_or_insert_with(Closing::begin);
        closing.poll(&mut this.io, context).map(Ok)
    }
}

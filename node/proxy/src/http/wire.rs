//! A connection to a backend, on which a failed write does not hide what the backend has said before it closed.
//!
//! That may be an early response, such as status 413 (RFC 9112, 9.5), or a GOAWAY. hyper stops reading at the first error.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Sleep, sleep};

/// A write's error is held back so long. Those bytes have arrived already, and reading their end usually ends the connection first.
const READ_WITHIN: Duration = Duration::from_secs(1);

trait Io: AsyncRead + AsyncWrite + Send {}
impl<T: AsyncRead + AsyncWrite + Send> Io for T {}

pub(super) struct Wire {
    io: Pin<Box<dyn Io>>,
    held_back: Option<Pin<Box<Sleep>>>,
    has_read_all: bool,
}

impl Wire {
    pub(super) fn new(io: impl AsyncRead + AsyncWrite + Send + 'static) -> Self {
        Self {
            io: Box::pin(io),
            held_back: None,
            has_read_all: false,
        }
    }

    /// The next poll writes again, and fails again.
    fn hold_back<T>(
        &mut self,
        context: &mut Context<'_>,
        written: io::Result<T>,
    ) -> Poll<io::Result<T>> {
        if written.is_err() && !self.has_read_all {
            let wait = self
                .held_back
                .get_or_insert_with(|| Box::pin(sleep(READ_WITHIN)));
            ready!(wait.as_mut().poll(context));
        }
        Poll::Ready(written)
    }
}

impl AsyncRead for Wire {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = into.filled().len();
        let read = ready!(self.io.as_mut().poll_read(context, into));
        self.has_read_all = into.filled().len() == before;
        Poll::Ready(read)
    }
}

impl AsyncWrite for Wire {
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
        let written = ready!(self.io.as_mut().poll_write_vectored(context, slices));
        self.hold_back(context, written)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let flushed = ready!(self.io.as_mut().poll_flush(context));
        self.hold_back(context, flushed)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.io.as_mut().poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, duplex, split};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_last_response_comes_before_the_error_of_a_write() {
        let (near, mut backend) = duplex(64);
        backend.write_u16(413).await.unwrap();
        drop(backend);
        let (mut from, mut to) = split(Wire::new(near));
        tokio::select! {
            biased;
            written = to.write_u8(0) => panic!("{written:?}"),
            status = from.read_u16() => assert_eq!(status.unwrap(), 413),
        }
        assert!(to.write_u8(0).await.is_err());
    }
}

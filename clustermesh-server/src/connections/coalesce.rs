//! Sends small writes of one connection together. A system call and a TLS record for each answer would cost more than
//! the answers themselves. The first task that flushes lets the other ready tasks run once, and their writes go with
//! it.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Most bytes that are held back: a full TLS record. Larger writes pass directly.
const MAX_BUFFERED_BYTES: usize = 16 << 10;

/// Collects writes to `S` until a flush.
#[derive(Debug)]
pub struct Coalesced<S> {
    stream: S,
    buffer: Vec<u8>,
    /// Number of buffered bytes that the stream has taken.
    taken: usize,
    /// Whether other tasks have run since the last write.
    yielded: bool,
}

impl<S> Coalesced<S> {
    /// Begins with nothing held back.
    pub fn new(stream: S) -> Self {
        Self {
            stream,
            buffer: Vec::new(),
            taken: 0,
            yielded: false,
        }
    }
}

impl<S: AsyncWrite + Unpin> Coalesced<S> {
    fn poll_drain(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        while let Some(rest) = self
            .buffer
            .get(self.taken..)
            .filter(|rest| !rest.is_empty())
        {
            match ready!(Pin::new(&mut self.stream).poll_write(context, rest))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => self.taken += written,
            }
        }
        self.buffer.clear();
        self.taken = 0;
        self.yielded = false;
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Coalesced<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(context, buffer)
    }
}

/// Not vectored, so that HTTP/2 copies small frames into one buffer by itself.
impl<S: AsyncWrite + Unpin> AsyncWrite for Coalesced<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        if bytes.len() >= MAX_BUFFERED_BYTES && self.taken < self.buffer.len() {
            // The header of a large frame would otherwise take a TCP segment of its own.
            let this = &mut *self;
            let held = &this.buffer[this.taken..];
            let parts = [held, bytes].map(io::IoSlice::new);
            let written = ready!(Pin::new(&mut this.stream).poll_write_vectored(context, &parts))?;
            let beyond = written.saturating_sub(held.len());
            this.taken += written - beyond;
            if beyond > 0 {
                return this.poll_drain(context).map_ok(|()| beyond);
            }
        }
        if self.buffer.len() + bytes.len() > MAX_BUFFERED_BYTES {
            ready!(self.poll_drain(context))?;
            if bytes.len() >= MAX_BUFFERED_BYTES {
                return Pin::new(&mut self.stream).poll_write(context, bytes);
            }
        }
        self.buffer.extend_from_slice(bytes);
        Poll::Ready(Ok(bytes.len()))
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if !self.buffer.is_empty() && !self.yielded {
            self.yielded = true;
            context.waker().wake_by_ref();
            return Poll::Pending;
        }
        ready!(self.poll_drain(context))?;
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_drain(context))?;
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    /// Takes at most so many bytes at once, and counts the times.
    #[derive(Debug)]
    struct Narrow {
        most: usize,
        writes: Vec<Vec<u8>>,
    }

    impl AsyncWrite for Narrow {
        fn poll_write(
            mut self: Pin<&mut Self>,
            _: &mut Context<'_>,
            bytes: &[u8],
        ) -> Poll<io::Result<usize>> {
            let taken = bytes.len().min(self.most);
            self.writes.push(bytes[..taken].to_vec());
            Poll::Ready(Ok(taken))
        }

        fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }

        fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }
    }

    fn narrow(most: usize) -> Coalesced<Narrow> {
        Coalesced::new(Narrow {
            most,
            writes: Vec::new(),
        })
    }

    #[tokio::test]
    async fn what_comes_while_a_flush_lets_others_run_leaves_with_it() {
        let mut stream = narrow(usize::MAX);
        stream.write_all(b"one ").await.unwrap();
        let mut context = Context::from_waker(std::task::Waker::noop());
        assert!(Pin::new(&mut stream).poll_flush(&mut context).is_pending());
        stream.write_all(b"two").await.unwrap();
        assert!(Pin::new(&mut stream).poll_flush(&mut context).is_ready());
        assert_eq!(stream.stream.writes, [b"one two"]);
        // The next one waits for others again.
        stream.write_all(b"three").await.unwrap();
        assert!(Pin::new(&mut stream).poll_flush(&mut context).is_pending());
    }

    #[tokio::test]
    async fn all_arrives_in_order_whatever_its_sizes() {
        let mut stream = narrow(5_000);
        let mut sent = Vec::new();
        for (round, size) in [1, 9, 16_383, 16_384, 3, 16_385, 40_000, 8_192, 8_192, 1]
            .into_iter()
            .enumerate()
        {
            let bytes: Vec<u8> = (0..=250).cycle().skip(round).take(size).collect();
            stream.write_all(&bytes).await.unwrap();
            sent.extend(bytes);
            if round % 3 == 0 {
                stream.flush().await.unwrap();
                assert_eq!(stream.stream.writes.concat(), sent);
            }
        }
        stream.shutdown().await.unwrap();
        assert_eq!(stream.stream.writes.concat(), sent);
    }

    #[tokio::test]
    async fn reads_pass_through() {
        let mut stream = Coalesced::new(&b"abc"[..]);
        let mut read = [0; 3];
        stream.read_exact(&mut read).await.unwrap();
        assert_eq!(&read, b"abc");
    }
}

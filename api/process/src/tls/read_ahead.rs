//! A read buffer beneath TLS. rustls asks for 4 KiB at a time, so bulk traffic would take five system calls for each record.
//!
//! Unlike a `BufReader`, it holds memory only while bulk data waits in it. A server has thousands of idle connections.

use std::io::{self, IoSlice};
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, ReadBuf};

/// A read of this size shows that more may wait.
const BULK_BYTES: usize = 4 << 10;
/// Four full records.
const BUFFER_BYTES: usize = 65 << 10;

#[derive(Debug)]
pub(super) struct ReadAhead<S> {
    pub(super) stream: S,
    buffer: Vec<u8>,
    taken: usize,
    is_bulk: bool,
}

impl<S> ReadAhead<S> {
    pub(super) fn new(stream: S) -> Self {
        Self {
            stream,
            buffer: Vec::new(),
            taken: 0,
            is_bulk: false,
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for ReadAhead<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        out: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if this.buffer.is_empty() {
            if !this.is_bulk {
                let room = out.remaining();
                ready!(Pin::new(&mut this.stream).poll_read(context, out))?;
                this.is_bulk = room - out.remaining() >= BULK_BYTES;
                return Poll::Ready(Ok(()));
            }
            let mut buffer = Vec::with_capacity(BUFFER_BYTES);
            let bytes = ready!(pin!(this.stream.read_buf(&mut buffer)).poll(context))?;
            (this.buffer, this.is_bulk) = (buffer, bytes >= BULK_BYTES);
        }
        let end = this.buffer.len().min(this.taken + out.remaining());
        out.put_slice(&this.buffer[this.taken..end]);
        this.taken = end;
        if end == this.buffer.len() {
            (this.buffer, this.taken) = (Vec::new(), 0);
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for ReadAhead<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(context, parts)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn bulk_data_is_read_ahead_in_order_and_leaves_no_buffer() {
        let sent: Vec<u8> = (0..=250).cycle().take(3 * BUFFER_BYTES).collect();
        let (mut stream, mut got) = (ReadAhead::new(&sent[..]), vec![0; BULK_BYTES + 1]);
        stream.read_exact(&mut got[..BULK_BYTES]).await.unwrap();
        assert_eq!(stream.buffer.capacity(), 0);
        stream.read_exact(&mut got[BULK_BYTES..]).await.unwrap();
        assert_eq!(stream.buffer.len(), BUFFER_BYTES);
        stream.read_to_end(&mut got).await.unwrap();
        assert_eq!((got, stream.buffer.capacity()), (sent.clone(), 0));
    }
}

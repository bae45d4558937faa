//! Copies between a TCP connection and a stream of a tunnel. FIN is `END_STREAM`, and RST is `RST_STREAM` (RFC 9113, 8.5).

use std::cell::RefCell;
use std::future::poll_fn;
use std::time::Duration;

use bytes::Bytes;
use h2::{Reason, RecvStream, SendStream};
use socket2::SockRef;
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::time::timeout;

use super::{keep_alive, reset};

/// Limit of one read, of a frame, and of a connection's bytes that wait for the tunnel.
pub(super) const CHUNK_BYTES: u32 = 64 << 10;
/// Time for the data that a connection has sent before its reset.
const FLUSH_WITHIN: Duration = Duration::from_secs(5);

thread_local! {
    /// All connections read into this, so an idle one has no buffer.
    static BUFFER: RefCell<Vec<u8>> = RefCell::new(vec![0; CHUNK_BYTES as usize]);
}

/// Returns when both directions have ended.
///
/// A failed write ends only its own direction. A server may answer and close before it has read all, and its answer must arrive.
pub(super) async fn relay(socket: &mut TcpStream, send: SendStream<Bytes>, receive: RecvStream) {
    // The socket may have failed already, which the first read shows.
    let _ = keep_alive(socket);
    let (from, to) = socket.split();
    let (_, has_ended) = tokio::join!(into_tunnel(from, send), out_of_tunnel(receive, to));
    if has_ended.is_err() {
        reset(&SockRef::from(&*socket));
    }
}

async fn into_tunnel(socket: ReadHalf<'_>, mut stream: SendStream<Bytes>) -> Option<()> {
    loop {
        tokio::select! {
            biased;
            _ = poll_fn(|context| stream.poll_reset(context)) => return None,
            _ = socket.readable() => {}
        }
        let read = BUFFER.with_borrow_mut(|buffer| {
            let count = socket.try_read(buffer);
            count.map(|count| Bytes::copy_from_slice(&buffer[..count]))
        });
        let mut bytes = match read {
            Ok(bytes) if bytes.is_empty() => return stream.send_data(bytes, true).ok(),
            Ok(bytes) => bytes,
            Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => continue,
            Err(_) => {
                let _ = Box::pin(timeout(FLUSH_WITHIN, flush(&mut stream))).await;
                stream.send_reset(Reason::CONNECT_ERROR);
                return None;
            }
        };
        while !bytes.is_empty() {
            stream.reserve_capacity(bytes.len());
            while stream.capacity() == 0 {
                poll_fn(|context| stream.poll_capacity(context))
                    .await?
                    .ok()?;
            }
            let part = bytes.split_to(stream.capacity().min(bytes.len()));
            stream.send_data(part, false).ok()?;
        }
    }
}

/// Waits until the stream has sent all its data. `RST_STREAM` would discard that.
async fn flush(stream: &mut SendStream<Bytes>) -> Option<()> {
    let whole = CHUNK_BYTES as usize;
    stream.reserve_capacity(whole);
    while stream.capacity() < whole {
        let grown = poll_fn(|context| stream.poll_capacity(context));
        grown.await?.ok()?;
    }
    Some(())
}

async fn out_of_tunnel(mut stream: RecvStream, mut socket: WriteHalf<'_>) -> Result<(), h2::Error> {
    while let Some(bytes) = stream.data().await {
        let bytes = bytes?;
        if socket.write_all(&bytes).await.is_err() {
            return Ok(());
        }
        stream.flow_control().release_capacity(bytes.len())?;
    }
    let _ = socket.shutdown().await;
    Ok(())
}

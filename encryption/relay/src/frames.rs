//! A connection between a node and a relay. Each frame begins with its length in two bytes. Empty frames keep the
//! connection open.

use std::io;
use std::time::Duration;

use clustermesh_process::budget::Reserved;
use clustermesh_relay_core::frame::FRAME_BYTES_MAX;
pub use clustermesh_relay_core::frame::Frame;
use tokio::io::{
    AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, BufReader, BufWriter,
};
use tokio::sync::mpsc;
use tokio::time::timeout;

/// Frames that wait for one connection. More are dropped, as on any full link.
pub const QUEUE_FRAMES_MAX: usize = 512;
/// Frames that are written at once.
const BATCH_FRAMES_MAX: usize = 32;
/// Bytes that are encrypted at once. A TLS record has no more.
const WRITE_BYTES: usize = 16 << 10;
/// Time without a frame after which an empty one is sent.
const EMPTY_AFTER: Duration = Duration::from_secs(15);
/// Time without a frame, or for writing some, after which the connection counts as broken.
const SILENCE_MAX: Duration = Duration::from_secs(45);

/// A frame that waits for a connection.
pub type Waiting = (Vec<u8>, Reserved);

/// Sends the frames of the queue, and gives each frame that arrives to `take`, without its length. Returns the reason
/// for the connection's end.
pub async fn carry<S: AsyncRead + AsyncWrite>(
    stream: S,
    queue: &mut mpsc::Receiver<Waiting>,
    take: impl Fn(&[u8]),
) -> io::Error {
    let (reader, writer) = tokio::io::split(stream);
    tokio::select! {
        error = read(BufReader::new(reader), take) => error,
        error = write(BufWriter::with_capacity(WRITE_BYTES, writer), queue) => error,
    }
}

async fn read<R: AsyncRead + Unpin>(mut reader: R, take: impl Fn(&[u8])) -> io::Error {
    let mut frame: Vec<u8> = Vec::new();
    loop {
        match timeout(SILENCE_MAX, next(&mut reader, &mut frame)).await {
            Ok(Ok(())) if frame.is_empty() => {}
            Ok(Ok(())) => take(&frame),
            Ok(Err(error)) => return error,
            Err(_) => return io::ErrorKind::TimedOut.into(),
        }
    }
}

async fn next<R: AsyncRead + Unpin>(reader: &mut R, frame: &mut Vec<u8>) -> io::Result<()> {
    let bytes = usize::from(reader.read_u16().await?);
    if bytes > FRAME_BYTES_MAX {
        return Err(io::Error::new(
            io::ErrorKind::InvalidData,
            format!("a frame has {bytes} bytes, more than {FRAME_BYTES_MAX}"),
        ));
    }
    frame.resize(bytes, 0);
    reader.read_exact(frame.as_mut_slice()).await?;
    Ok(())
}

async fn write<W: AsyncWrite + Unpin>(
    mut writer: W,
    queue: &mut mpsc::Receiver<Waiting>,
) -> io::Error {
    let mut frames: Vec<Waiting> = Vec::with_capacity(BATCH_FRAMES_MAX);
    loop {
        frames.clear();
        if let Ok(0) = timeout(EMPTY_AFTER, queue.recv_many(&mut frames, BATCH_FRAMES_MAX)).await {
            // Nobody can send any more.
            return io::ErrorKind::ConnectionAborted.into();
        }
        match timeout(SILENCE_MAX, send(&mut writer, &frames)).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => return error,
            Err(_) => return io::ErrorKind::TimedOut.into(),
        }
    }
}

/// Sends the frames, or an empty one if there are none.
async fn send<W: AsyncWrite + Unpin>(writer: &mut W, frames: &[Waiting]) -> io::Result<()> {
    if frames.is_empty() {
        writer.write_all(&[0, 0]).await?;
    }
    for (frame, _) in frames {
        writer.write_all(frame).await?;
    }
    writer.flush().await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_silent_connection_is_kept_open_and_a_broken_one_ends() {
        let (near, far) = tokio::io::duplex(1 << 10);
        let (_queue, mut frames) = mpsc::channel(1);
        let kept = tokio::spawn(async move { carry(near, &mut frames, |_| ()).await });
        let (mut reader, writer) = tokio::io::split(far);
        // It says something every 15 seconds, and hears nothing.
        for _ in 0..2 {
            assert_eq!(reader.read_u16().await.unwrap(), 0);
        }
        assert_eq!(kept.await.unwrap().kind(), io::ErrorKind::TimedOut);
        drop(writer);
    }
}

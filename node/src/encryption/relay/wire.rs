//! A connection between a node and a relay. Each frame begins with its length in two bytes. Empty frames keep the
//! connection open.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use clustermesh_node_core::encryption::relay::FRAME_BYTES_MAX;
use tokio::io::{
    AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, BufReader, BufWriter,
};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::timeout;

/// Frames that wait for one connection. More are dropped, as on any full link.
pub const QUEUE_FRAMES_MAX: usize = 512;
/// Memory for frames that wait for one client, and the part of the free budget that they may have. So some clients that take
/// nothing leave memory for the others.
const SHARE_BYTES_MAX: usize = 1 << 20;
const SHARES: usize = 64;
/// Frames that are written at once.
const BATCH_FRAMES_MAX: usize = 32;
/// Bytes that are encrypted at once. A TLS record has no more.
const WRITE_BYTES: usize = 16 << 10;
/// Time without a frame after which an empty one is sent.
const EMPTY_AFTER: Duration = Duration::from_secs(15);
/// Time without a frame, or for writing some, after which the connection counts as broken.
const SILENCE_MAX: Duration = Duration::from_secs(45);

/// Memory for frames that wait. All connections of this node share it. Clones are the same.
#[derive(Clone, Debug)]
pub struct Budget(Arc<Semaphore>);

/// The part of the budget that one client may have. Clones are the same.
#[derive(Clone, Debug)]
pub struct Share {
    budget: Budget,
    free: Arc<Semaphore>,
}

/// A frame that waits for a connection.
#[derive(Debug)]
pub struct Waiting {
    frame: Vec<u8>,
    _budget: OwnedSemaphorePermit,
    _share: Option<OwnedSemaphorePermit>,
}

impl Budget {
    /// A budget of so many bytes.
    pub fn new(bytes_max: usize) -> Self {
        Self(Arc::new(Semaphore::new(bytes_max)))
    }

    /// Returns the frame with its budget; `None` if too many others wait.
    pub fn take(&self, frame: Vec<u8>) -> Option<Waiting> {
        let bytes = u32::try_from(frame.len()).ok()?;
        let budget = Arc::clone(&self.0).try_acquire_many_owned(bytes).ok()?;
        Some(Waiting {
            frame,
            _budget: budget,
            _share: None,
        })
    }

    /// Returns the part of a new client.
    pub fn share(&self) -> Share {
        Share {
            budget: self.clone(),
            free: Arc::new(Semaphore::new(SHARE_BYTES_MAX)),
        }
    }
}

impl Share {
    /// Returns the frame with its budget; `None` if too many others wait, for this client or for all.
    pub fn take(&self, frame: Vec<u8>) -> Option<Waiting> {
        let bytes = u32::try_from(frame.len()).ok()?;
        let share = Arc::clone(&self.free).try_acquire_many_owned(bytes).ok()?;
        let held_bytes = SHARE_BYTES_MAX.saturating_sub(self.free.available_permits());
        if held_bytes > self.budget.0.available_permits() / SHARES {
            return None;
        }
        let waiting = self.budget.take(frame)?;
        Some(Waiting {
            _share: Some(share),
            ..waiting
        })
    }
}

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
    for waiting in frames {
        writer.write_all(&waiting.frame).await?;
    }
    writer.flush().await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frames_that_wait_have_a_limit_in_all() {
        let budget = Budget::new(10);
        let first = budget.take(vec![0; 6]).unwrap();
        assert!(budget.take(vec![0; 6]).is_none());
        drop(first);
        assert!(budget.take(vec![0; 6]).is_some());
        assert!(budget.take(vec![0; 11]).is_none());
    }

    #[test]
    fn clients_that_take_nothing_leave_memory_for_others() {
        let budget = Budget::new(65_000);
        let fill = || -> Vec<Waiting> {
            let share = budget.share();
            std::iter::from_fn(|| share.take(vec![0; 100])).collect()
        };
        let first = fill();
        assert_eq!(first.len(), 10);
        let others: Vec<Vec<Waiting>> = (0..100).map(|_| fill()).collect();
        assert!(others.iter().all(|frames| !frames.is_empty()));
        // A client has its whole part again when its frames are gone.
        drop(others);
        drop(first);
        assert_eq!(fill().len(), 10);
    }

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

//! Reads a request's whole body before a backend gets it. Many application servers need a length, and have few workers.

use std::io;
use std::mem::take;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::LazyLock;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use clustermesh_process::permits::{Permit, Permits};
use http::Request;
use http::header::{CONTENT_LENGTH, EXPECT, TRAILER, TRANSFER_ENCODING};
use http_body_util::BodyExt as _;
use hyper::body::{Body as _, Frame, SizeHint};
use tokio::fs::File;
use tokio::io::{AsyncRead as _, AsyncSeekExt as _, AsyncWriteExt as _, ReadBuf};
use tokio::time::timeout;
use tracing::debug;

use crate::http::Body;
use crate::telemetry::Fault;

/// More than this goes into a temporary file.
const MEMORY_BYTES_MAX: usize = 32 << 10;
const PERMIT_BYTES: u64 = 1 << 20;
/// Limits of the buffered MiB: in all, and of one client.
static ROOM: LazyLock<Permits<IpAddr>> = LazyLock::new(|| Permits::new(2048, 256));
/// Limits of the bodies that fit into memory. They count apart, so that large uploads cannot take their room.
static SMALL: LazyLock<Permits<IpAddr>> = LazyLock::new(|| Permits::new(4096, 128));
const NEXT_BYTE_WITHIN: Duration = Duration::from_secs(60);

/// Marks a request that is buffered once access control has admitted it.
#[derive(Clone, Copy)]
pub(super) struct Wanted;

/// A body that consists of the first `file_bytes` of the file, then the memory, then the rest.
#[derive(Default)]
struct Buffered {
    file: Option<File>,
    file_bytes: u64,
    memory: Vec<u8>,
    /// The unread part, if the room was not enough.
    rest: Option<Body>,
    permits: Vec<Permit<IpAddr>>,
    small: Option<Permit<IpAddr>>,
}

/// Replaces the body by a copy with a length. Without room for all of it, the rest streams. Fails if the client does.
pub(super) async fn read(request: &mut Request<Body>, client: IpAddr) -> io::Result<()> {
    let (mut body, mut copy) = (take(request.body_mut()), Buffered::default());
    while let Some(frame) = timeout(NEXT_BYTE_WITHIN, body.frame()).await? {
        copy.memory
            .extend_from_slice(&frame?.into_data().unwrap_or_default());
        if let Err(error) = copy.store(client).await {
            Fault::BufferLimit.count();
            debug!(%error, %client, "cannot buffer a request's body, so it streams");
            copy.rest = Some(body);
            break;
        }
    }
    if let Some(file) = &mut copy.file {
        file.rewind().await?;
    }
    if let Some(bytes) = copy.size_hint().exact() {
        let headers = request.headers_mut();
        for name in [EXPECT, TRAILER, TRANSFER_ENCODING] {
            headers.remove(name);
        }
        headers.insert(CONTENT_LENGTH, bytes.into());
    }
    *request.body_mut() = copy.boxed_unsync();
    Ok(())
}

impl Buffered {
    fn bytes(&self) -> u64 {
        self.file_bytes + self.memory.len() as u64
    }

    async fn store(&mut self, client: IpAddr) -> io::Result<()> {
        let small = self.small.take();
        if self.bytes() <= MEMORY_BYTES_MAX as u64 {
            self.small = small.or_else(|| SMALL.take(Some(client)).ok());
        }
        while self.small.is_none() && self.permits.len() as u64 * PERMIT_BYTES < self.bytes() {
            self.permits.push(
                ROOM.take(Some(client))
                    .map_err(|_| io::ErrorKind::QuotaExceeded)?,
            );
        }
        if self.memory.len() > MEMORY_BYTES_MAX {
            let file = match self.file.take() {
                Some(file) => file,
                None => File::from_std(tokio::task::spawn_blocking(tempfile::tempfile).await??),
            };
            let file = self.file.insert(file);
            file.write_all(&self.memory).await?;
            file.flush().await?;
            self.file_bytes += take(&mut self.memory).len() as u64;
        }
        Ok(())
    }
}

impl hyper::body::Body for Buffered {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        let this = self.get_mut();
        let data = match (&mut this.file, &mut this.rest) {
            (Some(file), _) if this.file_bytes > 0 => {
                let mut data = vec![
                    0;
                    usize::try_from(this.file_bytes)
                        .unwrap_or(usize::MAX)
                        .min(MEMORY_BYTES_MAX)
                ];
                let mut into = ReadBuf::new(&mut data);
                ready!(Pin::new(file).poll_read(context, &mut into))?;
                let count = Some(into.filled().len())
                    .filter(|count| *count > 0)
                    .ok_or(io::ErrorKind::UnexpectedEof)?;
                this.file_bytes -= count as u64;
                data.truncate(count);
                data
            }
            _ if !this.memory.is_empty() => take(&mut this.memory),
            (_, Some(rest)) => return Pin::new(rest).poll_frame(context),
            (_, None) => return Poll::Ready(None),
        };
        if this.bytes() == 0 {
            this.file = None;
            this.permits.clear();
            this.small = None;
        }
        Poll::Ready(Some(Ok(Frame::data(data.into()))))
    }

    fn size_hint(&self) -> SizeHint {
        let rest = self
            .rest
            .as_ref()
            .map_or(Some(0), |rest| rest.size_hint().exact());
        rest.map(|rest| SizeHint::with_exact(self.bytes().saturating_add(rest)))
            .unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn small_bodies_get_a_length_while_large_ones_have_no_room() {
        let client = IpAddr::from([192, 0, 2, 77]);
        let _taken = Vec::from_iter(std::iter::from_fn(|| ROOM.take(Some(client)).ok()));
        for (bytes, has_length) in [(MEMORY_BYTES_MAX, true), (MEMORY_BYTES_MAX + 1, false)] {
            let frame = io::Result::Ok(Frame::data(Bytes::from(vec![0; bytes])));
            let body = http_body_util::StreamBody::new(futures_util::stream::iter([frame]));
            let mut request = Request::new(body.boxed_unsync());
            read(&mut request, client).await.unwrap();
            assert_eq!(request.headers().contains_key(CONTENT_LENGTH), has_length);
            assert_eq!(
                request
                    .into_body()
                    .collect()
                    .await
                    .unwrap()
                    .to_bytes()
                    .len(),
                bytes
            );
        }
    }
}

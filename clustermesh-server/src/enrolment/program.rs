//! The program that machines fetch, and its hash, which the operator's line carries.

use std::io::{self, Read as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use bytes::Bytes;
use http::{HeaderValue, Response, StatusCode, header};
use http_body_util::{Full, StreamBody};
use hyper::body::Frame;
use parking_lot::Mutex;
use ring::digest::{Context, SHA256};
use tokio::fs::File;
use tokio::io::AsyncReadExt;
use tonic::body::Body;

/// Read from the file at once. Each stalled download holds a few.
const CHUNK_BYTES: usize = 32 << 10;

/// The file, if the configuration names one.
#[derive(Debug)]
pub struct Program {
    path: Option<PathBuf>,
    /// Of the file as it was last.
    hash: Arc<Mutex<Option<(Stamp, String)>>>,
}

type Stamp = (SystemTime, u64);

impl Program {
    /// Begins to hash the file. On a busy node, that takes longer than a client waits for its token.
    pub fn new(path: Option<PathBuf>) -> Self {
        let hash = Arc::new(Mutex::new(None));
        if let Some(path) = path.clone() {
            let known = Arc::clone(&hash);
            // The next caller tries again, and reports a failure.
            tokio::task::spawn_blocking(move || drop(hashed(&path, &mut known.lock())));
        }
        Self { path, hash }
    }

    /// SHA-256 of the file as it is now, in hex; `None` where there is none.
    ///
    /// # Errors
    /// The file cannot be read.
    pub async fn sha256(&self) -> Result<Option<String>, String> {
        let Some(path) = self.path.clone() else {
            return Ok(None);
        };
        let known = Arc::clone(&self.hash);
        let shown = path.display().to_string();
        // The result is kept even if the caller gives up, and callers at the same time read the file once.
        let read = tokio::task::spawn_blocking(move || hashed(&path, &mut known.lock()));
        let hash = read
            .await
            .map_err(|error| error.to_string())?
            .map_err(|error| format!("enrolment.program {shown}: {error}"))?;
        Ok(Some(hash))
    }

    /// The file as an answer.
    pub async fn respond(&self) -> Response<Body> {
        match self.open().await {
            Ok((file, length)) => {
                let mut response = Response::new(Body::new(StreamBody::new(chunks(file))));
                let headers = response.headers_mut();
                headers.insert(header::CONTENT_LENGTH, HeaderValue::from(length));
                let kind = HeaderValue::from_static("application/octet-stream");
                headers.insert(header::CONTENT_TYPE, kind);
                response
            }
            Err(error) => {
                let text = format!("this server has no program to fetch: {error}\n");
                let mut response = Response::new(Body::new(Full::new(Bytes::from(text))));
                *response.status_mut() = StatusCode::NOT_FOUND;
                response
            }
        }
    }

    async fn open(&self) -> io::Result<(File, u64)> {
        let none = || io::Error::other("enrolment.program is not set");
        let file = File::open(self.path.as_ref().ok_or_else(none)?).await?;
        let length = file.metadata().await?.len();
        Ok((file, length))
    }
}

fn hashed(path: &Path, known: &mut Option<(Stamp, String)>) -> io::Result<String> {
    let mut file = std::fs::File::open(path)?;
    let metadata = file.metadata()?;
    let stamp = (metadata.modified()?, metadata.len());
    if let Some((_, hash)) = known.as_ref().filter(|(of, _)| *of == stamp) {
        return Ok(hash.clone());
    }
    // This library is fast on processors without instructions for SHA-256, too.
    let mut hasher = Context::new(&SHA256);
    let mut chunk = Vec::with_capacity(CHUNK_BYTES);
    while (&mut file)
        .take(CHUNK_BYTES as u64)
        .read_to_end(&mut chunk)?
        > 0
    {
        hasher.update(&chunk);
        chunk.clear();
    }
    let hash = hex::encode(hasher.finish());
    *known = Some((stamp, hash.clone()));
    Ok(hash)
}

fn chunks(file: File) -> impl futures_util::Stream<Item = io::Result<Frame<Bytes>>> {
    futures_util::stream::try_unfold(file, |mut file| async move {
        let mut chunk = Vec::with_capacity(CHUNK_BYTES);
        let read = file.read_buf(&mut chunk).await?;
        Ok((read > 0).then(|| (Frame::data(Bytes::from(chunk)), file)))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Paused time does not advance while a blocking task runs.
    #[tokio::test(start_paused = true)]
    async fn the_hash_is_ready_before_anybody_asks() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let program = Program::new(Some(file.path().to_owned()));
        tokio::time::sleep(std::time::Duration::from_secs(1)).await;
        assert!(program.hash.lock().is_some());
    }
}

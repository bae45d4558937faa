//! The programs that machines fetch, and their hashes, which the operator's line and the orders of a rollout carry.

use std::collections::BTreeMap;
use std::env::consts::ARCH;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use bytes::Bytes;
use clustermesh_client::enrolment::program::sha256;
use clustermesh_decisions::rollout::Offer;
use http::{HeaderValue, Response, StatusCode, header};
use http_body_util::{Full, StreamBody};
use hyper::body::Frame;
use parking_lot::Mutex;
use tokio::fs::File;
use tokio::io::AsyncReadExt;
use tonic::body::Body;

/// Read from the file at once. Each stalled download holds a few.
const CHUNK_BYTES: usize = 32 << 10;

/// As both Rust and `uname -m` name them.
const ARCHITECTURES: [&str; 2] = ["aarch64", "x86_64"];

/// The configured file is for this server's processor. The others lie beside it, with a hyphen and their architecture at the end.
#[derive(Debug)]
pub struct Programs(BTreeMap<&'static str, Program>);

impl Programs {
    pub fn new(own: Option<&Path>) -> Self {
        let mut programs = BTreeMap::new();
        if let Some(own) = own {
            for architecture in ARCHITECTURES.into_iter().filter(|other| *other != ARCH) {
                let path = format!("{}-{architecture}", own.display());
                programs.insert(architecture, Program::new(path.into()));
            }
            programs.insert(ARCH, Program::new(own.to_owned()));
        }
        Self(programs)
    }

    /// The hashes of the files as they are now.
    ///
    /// # Errors
    /// The configured file, or another one that exists, cannot be read.
    pub async fn offer(&self) -> Result<Offer, String> {
        let mut offer = Offer::new();
        for (architecture, program) in &self.0 {
            if *architecture == ARCH || program.path.exists() {
                offer.insert((*architecture).to_owned(), program.sha256().await?);
            }
        }
        Ok(offer)
    }

    /// A file as an answer.
    pub async fn respond(&self, architecture: &str) -> Response<Body> {
        match self.open(architecture).await {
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

    async fn open(&self, architecture: &str) -> io::Result<(File, u64)> {
        let none = || io::Error::other("enrolment.program has none for this processor");
        let file = File::open(&self.0.get(architecture).ok_or_else(none)?.path).await?;
        let length = file.metadata().await?.len();
        Ok((file, length))
    }
}

#[derive(Debug)]
struct Program {
    path: PathBuf,
    /// Of the file as it was last.
    hash: Arc<Mutex<Option<(Stamp, String)>>>,
}

type Stamp = (SystemTime, u64);

impl Program {
    /// Begins to hash the file. On a busy node, that takes longer than a client waits for its token.
    fn new(path: PathBuf) -> Self {
        let hash = Arc::new(Mutex::new(None));
        let (file, known) = (path.clone(), Arc::clone(&hash));
        // The next caller tries again, and reports a failure.
        tokio::task::spawn_blocking(move || drop(hashed(&file, &mut known.lock())));
        Self { path, hash }
    }

    async fn sha256(&self) -> Result<String, String> {
        let (path, known) = (self.path.clone(), Arc::clone(&self.hash));
        // The result is kept even if the caller gives up, and callers at the same time read the file once.
        let read = tokio::task::spawn_blocking(move || hashed(&path, &mut known.lock()));
        read.await
            .map_err(|error| error.to_string())?
            .map_err(|error| format!("enrolment.program {}: {error}", self.path.display()))
    }
}

fn hashed(path: &Path, known: &mut Option<(Stamp, String)>) -> io::Result<String> {
    let file = std::fs::File::open(path)?;
    let metadata = file.metadata()?;
    let stamp = (metadata.modified()?, metadata.len());
    if let Some((_, hash)) = known.as_ref().filter(|(of, _)| *of == stamp) {
        return Ok(hash.clone());
    }
    let hash = sha256(&file)?;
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
        let program = Program::new(file.path().to_owned());
        tokio::time::sleep(std::time::Duration::from_secs(1)).await;
        assert!(program.hash.lock().is_some());
    }

    #[tokio::test]
    async fn the_file_for_another_processor_is_offered_once_it_exists() {
        let directory = tempfile::tempdir().unwrap();
        let own = directory.path().join("agent");
        let other = ARCHITECTURES.into_iter().find(|other| *other != ARCH);
        let other = other.unwrap();
        std::fs::write(&own, "own").unwrap();
        let programs = Programs::new(Some(&own));
        assert_eq!(programs.offer().await.unwrap().len(), 1);
        assert_eq!(programs.respond(other).await.status(), 404);
        std::fs::write(directory.path().join(format!("agent-{other}")), "other").unwrap();
        let offer = programs.offer().await.unwrap();
        assert_ne!(offer[ARCH], offer[other]);
        assert_eq!(programs.respond(other).await.status(), 200);
    }
}

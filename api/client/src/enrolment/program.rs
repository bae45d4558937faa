//! Downloads the agent that a cluster offers its machines.

use std::fs::File;
use std::future::poll_fn;
use std::io::{self, Read as _};
use std::path::Path;
use std::pin::Pin;

use clustermesh_process::KnownAuthority;
use clustermesh_rpc::v1::enrol_request::Proof;
use sha2::{Digest as _, Sha256};
use tokio::io::AsyncWriteExt as _;
use tokio::time::timeout;
use tonic::body::Body;
use tonic::codegen::Body as _;
use tower::ServiceExt as _;

use super::{ANSWER_TIMEOUT, EnrolError, Enrolling, channel, connect, late, unanswered};
use crate::ClientError;

/// A larger download is given up, so that it does not fill the disk.
const PROGRAM_BYTES_MAX: usize = 512 << 20;
const CHUNK_BYTES: u64 = 64 << 10;

/// SHA-256 of the rest of a file, in hex.
///
/// # Errors
/// It cannot be read.
pub fn sha256(file: &File) -> io::Result<String> {
    // This library is fast on processors without instructions for SHA-256, too.
    let mut hasher = Sha256::new();
    let mut chunk = Vec::new();
    while file.take(CHUNK_BYTES).read_to_end(&mut chunk)? > 0 {
        hasher.update(&chunk);
        chunk.clear();
    }
    Ok(hex::encode(hasher.finalize()))
}

/// Writes the agent for this processor to the file `to`, durably. `url` is an enrolment port, for which the CA in `ca` vouches.
///
/// # Errors
/// The server cannot be reached, has no such agent or stalls, or the file cannot be written.
pub async fn download(url: &str, ca: &Path, to: &Path) -> Result<(), EnrolError> {
    let asking = Enrolling {
        url: url.to_owned(),
        authority: KnownAuthority::Pem(ca.into()),
        node: String::new(),
        proof: Proof::KnownKey(true),
    };
    let path = format!("/clustermesh-vm-{}", std::env::consts::ARCH);
    let failed = |reason: String| ClientError::Connect(format!("{url}{path}: {reason}").into());
    let stalled = |_| late(&asking, ANSWER_TIMEOUT);
    let unwritable = |error: io::Error| EnrolError::File {
        path: to.display().to_string(),
        reason: error.to_string(),
    };
    let request = http::Request::get(path.as_str()).body(Body::empty());
    let request = request.map_err(|error| failed(error.to_string()))?;
    let stream = connect(&asking).await?.ok_or_else(|| unanswered(&asking))?;
    let channel = timeout(ANSWER_TIMEOUT, channel(&asking.url, stream)).await;
    let channel = channel.map_err(stalled)??;
    let response = timeout(ANSWER_TIMEOUT, channel.clone().oneshot(request)).await;
    let response = response
        .map_err(stalled)?
        .map_err(|error| failed(crate::error::chain(&error)))?;
    if !response.status().is_success() {
        return Err(failed(format!("the answer is {}", response.status())).into());
    }
    let mut file = tokio::fs::File::create(to).await.map_err(unwritable)?;
    let (mut body, mut bytes) = (response.into_body(), 0);
    loop {
        let next = poll_fn(|context| Pin::new(&mut body).poll_frame(context));
        let Some(frame) = timeout(ANSWER_TIMEOUT, next).await.map_err(stalled)? else {
            break;
        };
        let frame = frame.map_err(|status| failed(status.message().to_owned()))?;
        let data = frame.into_data().unwrap_or_default();
        bytes += data.len();
        if bytes > PROGRAM_BYTES_MAX {
            return Err(failed(format!("it has more than {PROGRAM_BYTES_MAX} bytes")).into());
        }
        file.write_all(&data).await.map_err(unwritable)?;
    }
    // Only this reports a failure of the last write.
    file.flush().await.map_err(unwritable)?;
    file.sync_all().await.map_err(unwritable)
}

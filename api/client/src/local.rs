//! Connections to the local API of the node agent on this machine.

use std::error::Error;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use hyper_util::rt::TokioIo;
use tokio::net::UnixStream;
use tonic::transport::{Channel, Endpoint, Uri};
use tonic::{Response, Status};

use crate::error::status_text;

/// Longest wait for the agent to take the connection.
const CONNECT_WAIT: Duration = Duration::from_secs(5);
/// Longest wait for an answer that takes the agent no time.
const ANSWER_WAIT: Duration = Duration::from_secs(10);

/// Connects to an agent's socket.
///
/// # Errors
/// No agent answers there; the message names the socket.
pub async fn connect(socket: &Path) -> Result<Channel, String> {
    if !cfg!(target_os = "linux") {
        return Err("agents run only on Linux: run this command on a node, or name a cluster with --context".to_owned());
    }
    let path: PathBuf = socket.to_owned();
    // tonic needs an address here but does not use it.
    Endpoint::from_static("http://agent.local")
        .connect_timeout(CONNECT_WAIT)
        .connect_with_connector(tower::service_fn(move |_: Uri| {
            let path = path.clone();
            async move { UnixStream::connect(path).await.map(TokioIo::new) }
        }))
        .await
        .map_err(|error| {
            if is_forbidden(&error) {
                return format!(
                    "only root and the agent's own user may ask the agent at {}: use sudo",
                    socket.display()
                );
            }
            format!(
                "no clustermesh-node answers at {}: {}; is it running, and is that the `run_dir` of its configuration?",
                socket.display(),
                crate::error::chain(&error)
            )
        })
}

/// Whether the error was caused by a missing permission.
fn is_forbidden(error: &(dyn Error + 'static)) -> bool {
    let mut cause = Some(error);
    while let Some(error) = cause {
        let io = error.downcast_ref::<io::Error>();
        if io.is_some_and(|io| io.kind() == io::ErrorKind::PermissionDenied) {
            return true;
        }
        cause = error.source();
    }
    false
}

/// Waits for an answer that a working agent gives at once.
///
/// # Errors
/// The agent reports an error, or does not answer in time; the message names the socket.
pub async fn answer<T>(
    socket: &Path,
    asked: impl Future<Output = Result<Response<T>, Status>>,
) -> Result<T, String> {
    match tokio::time::timeout(ANSWER_WAIT, asked).await {
        Ok(Ok(answer)) => Ok(answer.into_inner()),
        Ok(Err(status)) => Err(format!(
            "the agent at {} says: {}",
            socket.display(),
            status_text(&status)
        )),
        Err(_) => Err(format!(
            "whoever listens at {} gives no answer for {} s: check whether it is a clustermesh-node, and whether that is \
             stopped or hangs",
            socket.display(),
            ANSWER_WAIT.as_secs()
        )),
    }
}

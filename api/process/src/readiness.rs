//! Probes over a Unix socket. A TCP port would not do for pods that share the host's network with another of their kind.
//!
//! The process writes its pending start-up steps to each connection, and closes it. So any answer shows that it is live, and an
//! empty one that it is ready.

use std::io;
use std::path::{Path, PathBuf};

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{UnixListener, UnixStream};

use crate::{Listener, Startup};

/// Further connections wait in the kernel's backlog.
const CONNECTIONS_MAX: usize = 4;
const ANSWER_BYTES_MAX: u64 = 4096;

/// Answers probes at `path`, if there is one. Ends only with an error.
///
/// # Errors
/// The socket cannot be created.
pub async fn serve(path: Option<PathBuf>, startup: Startup) -> io::Result<()> {
    let Some(path) = path else {
        return std::future::pending().await;
    };
    // An earlier run of the container has left one.
    let _ = std::fs::remove_file(&path);
    let socket = UnixListener::bind(&path).map_err(|error| about(&path, &error))?;
    let answer = move |mut stream: UnixStream, _| {
        let pending = startup.pending().join(", ");
        async move {
            // The probe may have timed out.
            let _ = stream.write_all(pending.as_bytes()).await;
        }
    };
    let listener = Listener::queueing("the readiness socket", socket, CONNECTIONS_MAX);
    listener.serve_until_dropped(answer).await;
    Ok(())
}

/// Returns the steps that the process at `path` still waits for; empty if it is ready. The caller limits the time.
///
/// # Errors
/// No process listens there.
pub async fn pending(path: &Path) -> io::Result<String> {
    let stream = UnixStream::connect(path).await;
    let stream = stream.map_err(|error| about(path, &error))?;
    let (mut answer, mut steps) = (stream.take(ANSWER_BYTES_MAX), String::new());
    answer.read_to_string(&mut steps).await?;
    Ok(steps)
}

fn about(path: &Path, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("socket {}: {error}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_probe_hears_the_pending_steps_of_a_running_process_only() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("ready.sock");
        drop(UnixListener::bind(&path).unwrap());
        assert!(pending(&path).await.is_err());
        let startup = Startup::new();
        let token = startup.token("sessions");
        let probes = async {
            assert_eq!(pending(&path).await.unwrap(), "sessions");
            drop(token);
            assert_eq!(pending(&path).await.unwrap(), "");
        };
        tokio::select! {
            biased;
            ended = serve(Some(path.clone()), startup) => panic!("{ended:?}"),
            () = probes => {}
        }
    }
}

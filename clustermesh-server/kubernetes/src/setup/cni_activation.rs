//! A node becomes Ready as soon as it has a CNI configuration. So a new one gets that only when its agent can start pods.

use std::io;
use std::net::Ipv4Addr;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result};
use clustermesh_process::step::{Purpose, Step};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};
use tracing::info;

use super::former_cni;

/// The first file in its folder is the one that runtimes use.
pub(super) const CONFLIST: &str = "05-clustermesh.conflist";
/// Runtimes ignore this name.
pub(super) const PENDING: &str = "05-clustermesh.pending";
const LOOK_INTERVAL: Duration = Duration::from_millis(100);
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);

/// Makes the runtime use the pending configuration.
pub(super) fn activate(directory: &Path) -> Result<()> {
    let path = directory.join(CONFLIST);
    former_cni::put_aside(directory, CONFLIST)?;
    std::fs::rename(directory.join(PENDING), &path)
        .with_context(|| format!("cannot write {}", path.display()))
}

/// Does that once the agent at `port` is ready. Ends at once if nothing is pending.
pub(super) async fn when_ready(directory: &Path, port: u16) {
    let step = Step::new(
        Purpose::Task,
        "cannot activate the CNI configuration, so the node takes no pods",
    );
    while directory.join(PENDING).exists() {
        if matches!(timeout(ANSWER_TIMEOUT, is_ready(port)).await, Ok(Ok(true))) {
            match activate(directory) {
                Ok(()) => info!("the agent is ready, so this node takes pods now"),
                Err(error) => step.fail(error),
            }
        }
        sleep(LOOK_INTERVAL).await;
    }
}

async fn is_ready(port: u16) -> io::Result<bool> {
    let mut stream = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await?;
    stream
        .write_all(b"GET /readyz HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")
        .await?;
    let mut status = *b"HTTP/1.1 000";
    stream.read_exact(&mut status).await?;
    Ok(status.ends_with(b" 200"))
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn the_configuration_appears_only_after_the_agent_is_ready() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join(PENDING), "{}").unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let agent = async {
            for status in ["HTTP/1.1 503", "HTTP/1.1 200"] {
                let (mut stream, _) = timeout(ANSWER_TIMEOUT * 6, listener.accept())
                    .await
                    .unwrap()
                    .unwrap();
                assert!(!dir.path().join(CONFLIST).exists());
                stream.write_all(status.as_bytes()).await.unwrap();
                stream.read_to_end(&mut Vec::new()).await.unwrap();
            }
        };
        tokio::join!(
            agent,
            when_ready(dir.path(), listener.local_addr().unwrap().port())
        );
        assert!(dir.path().join(CONFLIST).exists());
    }
}

//! Finds dead nodes while the agent is down. A request on a pooled connection has no handshake that could fail.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::time::Duration;

use tokio::net::UnixStream;
use tokio::time::sleep;

use super::dial::CONNECT_WITHIN;
use super::{HalfOpen, Upstream};

/// The wait before the first probe. It doubles, so a long request causes few.
const PROBE_AFTER: Duration = Duration::from_secs(1);
/// Time for two SYNs.
const ANSWER_WITHIN: Duration = Duration::from_millis(1_800);

/// That of its local API. On the feed's socket, the agent would take each look for another proxy.
static AGENT_SOCKET: OnceLock<PathBuf> = OnceLock::new();

pub(crate) fn find_agent_in(run_dir: &Path) {
    AGENT_SOCKET.get_or_init(|| run_dir.join("agent.sock"));
}

/// Returns if no agent runs, and the backend of a waiting request answers no handshake.
pub(crate) async fn until_silent(upstream: &Upstream, is_repeatable: bool) {
    let Some(agent) = AGENT_SOCKET.get() else {
        return std::future::pending().await;
    };
    let mut wait = PROBE_AFTER;
    if !is_repeatable {
        // A connect that is under way ends first, so its request counts as unsent.
        wait = wait.max(upstream.connect_within.unwrap_or(CONNECT_WITHIN));
    }
    loop {
        sleep(wait).await;
        // Boxed, because it would make the future of every request large.
        if Box::pin(is_silent(agent, upstream)).await {
            return;
        }
        wait = wait.saturating_mul(2);
    }
}

async fn is_silent(agent: &Path, upstream: &Upstream) -> bool {
    if UnixStream::connect(agent).await.is_ok() {
        return false;
    }
    let probe = Upstream {
        connect_within: Some(ANSWER_WITHIN),
        ..upstream.clone()
    };
    HalfOpen::dial(&probe).await.is_err_and(|error| {
        matches!(
            error.kind(),
            ErrorKind::TimedOut | ErrorKind::HostUnreachable
        )
    })
}

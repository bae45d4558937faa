//! Shows the agent, the kubelet and systemd whether the proxy's event loops run.
//!
//! The kernel goes on accepting and acknowledging for a process that hangs, so no client can tell.

use std::io::{self, Write as _};
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use clustermesh_process::notify::notify_watchdog;
use clustermesh_process::{Heartbeat, Heartbeats, Startup};
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::time::sleep;
use tracing::{error, info};

use crate::handover::Sockets;

const BEAT_EVERY: Duration = Duration::from_millis(500);
/// A busy loop is late by one turn of its tasks, and the main one by one change of the configuration. Both take far less.
const STUCK_AFTER: Duration = Duration::from_secs(10);
/// The agent asks about once a beat. After so many beats without a question it is down, hangs, or is of an earlier release.
const UNASKED_BEATS_MAX: u32 = 2;

static UNASKED_BEATS: AtomicU32 = AtomicU32::new(0);
static IS_AGENT_AWAY: LazyLock<watch::Sender<bool>> = LazyLock::new(|| watch::Sender::new(true));

/// Returns when no agent would name a dead node.
pub(crate) async fn until_agent_is_away() {
    // The sender is static.
    let _ = IS_AGENT_AWAY.subscribe().wait_for(|is| *is).await.map(drop);
}

/// Follows the agent's questions, for ever.
pub(crate) async fn follow_agent() {
    loop {
        sleep(BEAT_EVERY).await;
        let is_away = UNASKED_BEATS.fetch_add(1, Ordering::Relaxed) >= UNASKED_BEATS_MAX;
        IS_AGENT_AWAY.send_if_modified(|known| std::mem::replace(known, is_away) != is_away);
    }
}

/// Starts a heartbeat on each worker.
pub(crate) fn watch(workers: &[Handle]) -> Heartbeats {
    watch_within(workers, STUCK_AFTER)
}

fn watch_within(workers: &[Handle], stuck_after: Duration) -> Heartbeats {
    let heartbeats = Heartbeats::new(stuck_after);
    for runtime in workers {
        runtime.spawn(beat(heartbeats.watch("a worker thread")));
    }
    heartbeats
}

async fn beat(heartbeat: Heartbeat) {
    loop {
        sleep(BEAT_EVERY).await;
        heartbeat.beat();
    }
}

/// Beats for the main thread, for ever. While a loop is stuck, `--check-ready` fails and systemd's watchdog gets nothing.
pub(crate) async fn report(heartbeats: Heartbeats, startup: Startup) {
    let main = heartbeats.watch("the main thread");
    let mut unready = None;
    loop {
        main.beat();
        match heartbeats.check(Instant::now()) {
            Ok(()) => {
                if unready.take().is_some() {
                    info!("all threads run again");
                }
                notify_watchdog();
            }
            Err(stuck) if unready.is_none() => {
                error!(
                    stuck,
                    "connections hang; systemd or the kubelet restarts the proxy if this lasts"
                );
                unready = Some(startup.token("a stuck worker thread"));
            }
            Err(_) => {}
        }
        sleep(BEAT_EVERY).await;
    }
}

/// Answers the agent once this proxy owns the listeners. Only the owner holds SYNs, so it stands for all proxies of the node.
pub(crate) async fn answer_as_owner(
    path: PathBuf,
    sockets: Sockets,
    heartbeats: Heartbeats,
) -> anyhow::Result<()> {
    sockets.until_owner().await;
    answer(&path, heartbeats).with_context(|| format!("cannot listen on {}", path.display()))
}

/// Writes the stuck loops to each connection. A thread of its own does that, so load does not delay the answer.
fn answer(path: &Path, heartbeats: Heartbeats) -> io::Result<()> {
    // The earlier owner has left one.
    let _ = std::fs::remove_file(path);
    let listener = UnixListener::bind(path)?;
    let serve = move || {
        for stream in listener.incoming() {
            let Ok(mut stream) = stream else {
                // The process is out of file descriptors.
                std::thread::park_timeout(BEAT_EVERY);
                continue;
            };
            UNASKED_BEATS.store(0, Ordering::Relaxed);
            if let Err(stuck) = heartbeats.check(Instant::now()) {
                // The agent may have ended.
                let _ = stream.write_all(stuck.as_bytes());
            }
        }
    };
    let thread = std::thread::Builder::new().name("liveness".to_owned());
    thread.spawn(serve).map(drop)
}

#[cfg(test)]
mod tests {
    use std::num::NonZeroUsize;

    use clustermesh_process::permits::Permits;
    use clustermesh_process::readiness::pending;

    use super::*;
    use crate::workers::Workers;

    #[tokio::test]
    async fn a_stuck_worker_fails_both_probes_until_it_runs_again_however_busy() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("live.sock");
        let workers = Workers::start(NonZeroUsize::MIN, Permits::new(1, 1)).unwrap();
        let (heartbeats, startup) = (
            watch_within(workers.runtimes(), 2 * BEAT_EVERY),
            Startup::new(),
        );
        answer(&path, heartbeats.clone()).unwrap();
        tokio::spawn(report(heartbeats, startup.clone()));
        let until = async |is_stuck: bool| {
            let found = async {
                while pending(&path).await.unwrap().contains("a worker thread") != is_stuck
                    || startup.is_ready() == is_stuck
                {
                    sleep(BEAT_EVERY / 10).await;
                }
            };
            let found = tokio::time::timeout(Duration::from_secs(60), found);
            found.await.unwrap();
        };
        let (release, blocked) = std::sync::mpsc::channel::<()>();
        workers.next().spawn(async move { blocked.recv() });
        until(true).await;
        let mut load = tokio::task::JoinSet::<()>::new();
        for _ in 0..1_000 {
            let spin = async {
                loop {
                    tokio::task::yield_now().await;
                }
            };
            load.spawn_on(spin, workers.next());
        }
        drop(release);
        until(false).await;
    }
}

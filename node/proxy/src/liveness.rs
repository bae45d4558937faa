//! Shows the agent, the kubelet and systemd whether the proxy's event loops run.
//!
//! The kernel goes on accepting and acknowledging for a process that hangs, so no client can tell. A loop that waits for events is
//! healthy, so it sleeps on. Any other gets a task, and is stuck if that does not run.

use std::io::{self, Write as _};
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use clustermesh_process::notify::notify_watchdog;
use clustermesh_process::{Heartbeats, Startup};
use socket2::SockRef;
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::watch;
use tokio::time::sleep;
use tracing::{error, info};

use crate::handover::Sockets;

/// Far below the unit's `WatchdogSec`.
const REPORT_EVERY: Duration = Duration::from_secs(5);
const ACCEPT_ERROR_PAUSE: Duration = Duration::from_millis(500);
/// A busy loop is late by one turn of its tasks, and the main one by one change of the configuration. Both take far less.
const STUCK_AFTER: Duration = Duration::from_secs(10);
/// The agent asks twice a second. After so long without a question it is down, or hangs.
const UNASKED_MAX: Duration = Duration::from_millis(1_250);

static IS_AGENT_AWAY: LazyLock<watch::Sender<bool>> = LazyLock::new(|| watch::Sender::new(true));

/// Returns when no agent would name a dead node.
pub(crate) async fn until_agent_is_away() {
    // The sender is static.
    let _ = IS_AGENT_AWAY.subscribe().wait_for(|is| *is).await.map(drop);
}

/// The event loop of one thread.
#[derive(Clone)]
pub(crate) struct Loop {
    name: &'static str,
    pub runtime: Handle,
    is_parked: Arc<AtomicBool>,
    is_asked: Arc<AtomicBool>,
}

impl Loop {
    /// The thread must run the returned runtime.
    pub(crate) fn new(name: &'static str) -> io::Result<(Self, Runtime)> {
        let is_parked = Arc::new(AtomicBool::new(false));
        let note = |parks: bool| {
            let is_parked = Arc::clone(&is_parked);
            move || is_parked.store(parks, Ordering::Relaxed)
        };
        let runtime = Builder::new_current_thread()
            .enable_all()
            .on_thread_park(note(true))
            .on_thread_unpark(note(false))
            .build()?;
        let this = Self {
            name,
            runtime: runtime.handle().clone(),
            is_parked,
            is_asked: Arc::default(),
        };
        Ok((this, runtime))
    }
}

/// All loops of the process. Clones share them.
#[derive(Clone)]
pub(crate) struct Loops {
    all: Arc<[Loop]>,
    unanswered: Heartbeats,
}

impl Loops {
    pub(crate) fn new(main: Loop, workers: &[Loop]) -> Self {
        Self {
            all: workers.iter().cloned().chain([main]).collect(),
            unanswered: Heartbeats::new(STUCK_AFTER),
        }
    }

    /// Asks the busy loops, and names those that have left an earlier question unanswered for too long.
    fn check(&self) -> Result<(), String> {
        for each in &*self.all {
            if !each.is_parked.load(Ordering::Relaxed)
                && !each.is_asked.swap(true, Ordering::Relaxed)
            {
                let (question, is_asked) =
                    (self.unanswered.watch(each.name), Arc::clone(&each.is_asked));
                each.runtime.spawn(async move {
                    drop(question);
                    is_asked.store(false, Ordering::Relaxed);
                });
            }
        }
        self.unanswered.check(Instant::now())
    }
}

/// Runs for ever. While a loop is stuck, `--check-ready` fails and systemd's watchdog gets nothing.
pub(crate) async fn report(loops: Loops, startup: Startup) {
    let mut unready = None;
    loop {
        match loops.check() {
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
        sleep(REPORT_EVERY).await;
    }
}

/// Answers the agent once this proxy owns the listeners. Only the owner holds SYNs, so it stands for all proxies of the node.
pub(crate) async fn answer_as_owner(
    path: PathBuf,
    sockets: Sockets,
    loops: Loops,
) -> anyhow::Result<()> {
    sockets.until_owner().await;
    answer(&path, loops, IS_AGENT_AWAY.clone())
        .with_context(|| format!("cannot listen on {}", path.display()))
}

/// Writes the stuck loops to each connection. A thread of its own does that, so load does not delay the answer.
fn answer(path: &Path, loops: Loops, away: watch::Sender<bool>) -> io::Result<()> {
    // The earlier owner has left one.
    let _ = std::fs::remove_file(path);
    let listener = UnixListener::bind(path)?;
    let serve = move || {
        for stream in listener.incoming() {
            let is_away = stream.is_err();
            if away.send_if_modified(|known| std::mem::replace(known, is_away) != is_away) {
                // The timeout also holds for `accept`. The call fails only for a bad argument.
                let _ =
                    SockRef::from(&listener).set_read_timeout((!is_away).then_some(UNASKED_MAX));
            }
            let mut stream = match stream {
                Ok(stream) => stream,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => continue,
                Err(_) => {
                    // The process is out of file descriptors.
                    std::thread::park_timeout(ACCEPT_ERROR_PAUSE);
                    continue;
                }
            };
            if let Err(stuck) = loops.check() {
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
        let loops = Loops {
            all: workers.loops().into(),
            unanswered: Heartbeats::new(Duration::from_secs(1)),
        };
        let startup = Startup::new();
        let (away, mut is_away) = watch::channel(true);
        answer(&path, loops.clone(), away).unwrap();
        tokio::spawn(report(loops, startup.clone()));
        let until = async |is_stuck: bool| {
            let found = async {
                while pending(&path).await.unwrap().contains("a worker thread") != is_stuck
                    || startup.is_ready() == is_stuck
                {
                    sleep(Duration::from_millis(50)).await;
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
        assert!(is_away.has_changed().unwrap());
        let away = tokio::time::timeout(Duration::from_secs(60), is_away.wait_for(|is| *is));
        assert!(away.await.is_ok());
    }

    #[test]
    fn a_check_leaves_a_sleeping_loop_alone() {
        let workers = Workers::start(NonZeroUsize::MIN, Permits::new(1, 1)).unwrap();
        let (worker, _never_run) = Loop::new("the main thread").unwrap();
        let loops = Loops::new(worker.clone(), workers.loops());
        for is_parked in [true, false] {
            worker.is_parked.store(is_parked, Ordering::Relaxed);
            loops.check().unwrap();
            assert_eq!(
                worker.runtime.metrics().num_alive_tasks(),
                usize::from(!is_parked)
            );
        }
        let began = Instant::now();
        while !workers.loops()[0].is_parked.load(Ordering::Relaxed) {
            assert!(began.elapsed() < Duration::from_secs(60));
            std::thread::yield_now();
        }
    }
}

//! `clustermesh-runtime` reports the processes of a node's pods, and enforces TracingPolicies in the kernel.
//!
//! The agent feeds it pods and policies. It loads nothing before the first of them arrive. Its eBPF programs and maps are
//! pinned, so enforcement goes on while it restarts, and records wait in the ring buffer.

mod bpf;
mod cgroups;
mod containers;
mod datapath;
mod discovery;
mod epoll;
mod hold;
mod journal;
mod policies;
mod probes;
mod requests;
mod service;
mod state;
#[cfg(test)]
mod tests;
mod tracer;

use std::fs::{self, File};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use clap::Parser;
use clustermesh_api::runtime::{
    API_SOCKET, FEED_SOCKET, Item, LOCAL_POLICIES_FILE, NEXT_EVENT_FILE, PINS_DIR,
};
use clustermesh_process::feed::{self, Change};
use clustermesh_process::notify::feed_watchdog;
use clustermesh_process::{
    Listener, LogFormat, ReadyToken, Startup, inspect, logging, memory, notify_ready, readiness,
    shutdown_signal,
};
use tokio::net::UnixListener;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Interval, MissedTickBehavior};
use tracing::info;

use cgroups::Hierarchy;
use datapath::{Datapath, Ring};
use journal::Journal;
use service::Shared;
use state::State;
use tracer::Tracer;

/// Interval of reports, of announcements of losses, and of searches for missing cgroups.
const TICK: Duration = Duration::from_secs(1);
/// Limit of records between two turns of the clients.
const RECORDS_AT_ONCE_MAX: usize = 64;
/// Limit of such batches between two turns of the feed. A full ring buffer has fewer.
const BATCHES_AT_ONCE_MAX: usize = 256;
/// Interval in which the ring buffer is polled. Large batches save system calls and cache misses.
const POLL: Duration = Duration::from_millis(100);
/// Limit of connections to the socket. Further clients wait in the backlog.
const CONNECTIONS_MAX: usize = 64;

/// Reports the processes of this node's pods, and enforces TracingPolicies. The agent needs `[runtime] enabled = true`.
#[derive(Parser)]
#[command(name = "clustermesh-runtime", version = clustermesh_process::release::description())]
struct Arguments {
    /// The agent's `run_dir`. Tetragon's API is served there, at tetragon.sock
    #[arg(long, value_name = "DIR", default_value = "/run/clustermesh")]
    run_dir: PathBuf,
    /// The agent's `bpffs`
    #[arg(long, value_name = "DIR", default_value = "/sys/fs/bpf")]
    bpffs: PathBuf,
    /// The host's cgroups, of either version. Only processes below this directory are traced
    #[arg(long, value_name = "DIR", default_value = "/sys/fs/cgroup")]
    cgroup: PathBuf,
    /// The host's /run, where containerd and CRI-O keep the names and images of containers
    #[arg(long, value_name = "DIR", default_value = "/run")]
    host_run: PathBuf,
    /// Link this path to the socket and write tetragon-info.json beside it, unless Tetragon runs. `tetra` looks in /var/run/tetragon
    #[arg(long, value_name = "FILE")]
    link: Option<PathBuf>,
    /// Answer `clustermesh-kubernetes check-ready` on this Unix socket
    #[arg(long, value_name = "PATH")]
    ready_socket: Option<PathBuf>,
    /// text or json
    #[arg(long, value_name = "FORMAT", default_value = "text")]
    log_format: String,
}

/// Runs the program with the arguments of this process.
#[tokio::main(flavor = "current_thread")]
pub async fn main() -> ExitCode {
    match run(&Arguments::parse()).await {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("clustermesh-runtime: {error:#}");
            ExitCode::FAILURE
        }
    }
}

async fn run(arguments: &Arguments) -> Result<()> {
    logging::init(arguments.log_format.parse::<LogFormat>()?)?;
    let run_dir = &arguments.run_dir;
    let object = || format!("directory {}", run_dir.display());
    fs::create_dir_all(run_dir).with_context(object)?;
    let lock = File::create(run_dir.join("runtime.lock")).with_context(object)?;
    let locked = lock.try_lock();
    locked.context("another clustermesh-runtime runs on this node")?;
    let _inspection = inspect::serve(run_dir, "runtime", inspect::flags::<Arguments>());
    let hierarchy = Hierarchy::at(&arguments.cgroup)?;
    let socket = std::path::absolute(run_dir.join(API_SOCKET))?;
    let listener = listen(&socket).with_context(|| format!("socket {}", socket.display()))?;
    if let Some(link) = &arguments.link {
        discovery::publish(&socket, link);
    }
    let journal = Journal::open(&run_dir.join(NEXT_EVENT_FILE)).with_context(object)?;
    let shared = Arc::new(Shared::new(journal));
    notify_ready()?;
    let startup = Startup::new();
    let unready = startup.token("the agent's pods and policies in the kernel");
    tokio::select! {
        ended = trace(arguments, hierarchy, Arc::clone(&shared), unready) => ended,
        failed = readiness::serve(arguments.ready_socket.clone(), startup) => Ok(failed?),
        () = feed_watchdog() => Ok(()),
        ended = service::serve(listener, shared) => ended,
        ended = shutdown_signal() => Ok(ended?),
    }
}

/// Makes a socket that only root may use. It gets its name only after its mode.
fn listen(path: &Path) -> std::io::Result<Listener<UnixListener>> {
    let begun = path.with_extension("new");
    let _ = fs::remove_file(&begun);
    let socket = UnixListener::bind(&begun)?;
    fs::set_permissions(&begun, fs::Permissions::from_mode(0o600))?;
    fs::rename(begun, path)?;
    Ok(Listener::queueing(
        "Tetragon's socket",
        socket,
        CONNECTIONS_MAX,
    ))
}

fn interval(period: Duration) -> Interval {
    let mut ticks = tokio::time::interval(period);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    ticks
}

/// Returns whether the ring buffer is empty afterwards.
async fn read_waiting(tracer: &mut Tracer, ring: &mut Ring) -> Result<bool> {
    for _ in 0..BATCHES_AT_ONCE_MAX {
        if tracer.read(ring, RECORDS_AT_ONCE_MAX)? < RECORDS_AT_ONCE_MAX {
            return Ok(true);
        }
        tokio::task::yield_now().await;
    }
    Ok(false)
}

/// Follows the agent and reads the ring buffer. Any error of the kernel ends the process, so that nothing is confirmed.
async fn trace(
    arguments: &Arguments,
    hierarchy: Hierarchy,
    shared: Arc<Shared>,
    unready: ReadyToken,
) -> Result<()> {
    let (reporter, reports) = mpsc::channel(4);
    let (changer, mut changes) = mpsc::channel(1);
    let socket = arguments.run_dir.join(FEED_SOCKET);
    let followed = feed::follow(&socket, None, reports, |change: Change<Item>| {
        let changer = changer.clone();
        async move {
            let (confirm, confirmed) = oneshot::channel::<()>();
            if changer.send((change, confirm)).await.is_err() || confirmed.await.is_err() {
                std::future::pending::<()>().await;
            }
        }
    });
    let traced = async {
        let (first, confirm) = changes.recv().await.context("the feed has ended")?;
        let (datapath, ring) = Datapath::open(&arguments.bpffs.join(PINS_DIR), &hierarchy)?;
        // The kernel's BTF has taken 20 MiB.
        memory::give_back();
        let mut ring = epoll::wait_for(ring)?;
        let tracer = Tracer::new(
            datapath,
            hierarchy,
            arguments.host_run.clone(),
            Arc::clone(&shared),
        )?;
        let mut state = State::new(tracer, arguments.run_dir.join(LOCAL_POLICIES_FILE));
        state.feed(first.entries)?;
        let mut calls = shared.accept_calls();
        drop(unready);
        info!("tracing the pods of this node");
        let _ = confirm.send(());
        let (mut ticks, mut polls) = (interval(TICK), interval(POLL));
        loop {
            tokio::select! {
                ready = ring.readable_mut() => {
                    let mut ready = ready?;
                    if read_waiting(&mut state.tracer, ready.get_inner_mut()).await? {
                        ready.clear_ready();
                    }
                    continue;
                }
                _ = polls.tick() => {
                    read_waiting(&mut state.tracer, ring.get_mut()).await?;
                    continue;
                }
                Some(call) = calls.recv() => {
                    // A connection's record precedes its first packet, so no flow can overtake it.
                    read_waiting(&mut state.tracer, ring.get_mut()).await?;
                    call(&mut state)?;
                    continue;
                }
                Some((change, confirm)) = changes.recv() => {
                    state.feed(change.entries)?;
                    let _ = confirm.send(());
                }
                _ = ticks.tick() => state.tracer.tick()?,
            }
            // The queue is full only while the agent is down, and the next tick repeats the report.
            let _ = reporter.try_send(state.tracer.report());
        }
    };
    tokio::select! {
        never = followed => never,
        ended = traced => ended,
    }
}

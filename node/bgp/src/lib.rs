//! The BGP speaker of a node. The agent tells it the sessions and their routes, and it keeps them while the agent is down.
//!
//! At SIGTERM it sends BFD AdminDown, and closes its connections without a NOTIFICATION.
//! Routers then keep the routes for its graceful restart.

mod bfd;
mod connection;
mod ready;
mod socket;
mod tcp_md5sig;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::Parser;
use clustermesh_api::bgp::{Neighbor, SOCKET, SessionReports};
use clustermesh_process::feed::{Change, follow};
use clustermesh_process::notify::feed_watchdog;
use clustermesh_process::{
    LogFormat, Startup, drain, inspect, logging, readiness, shutdown_signal,
};
use tokio::sync::{mpsc, watch};

/// The Clustermesh BGP speaker: announces this node's routes to the routers that BGPNeighbors name.
#[derive(Parser)]
#[command(name = "clustermesh-bgp", version = clustermesh_process::release::description())]
struct Arguments {
    /// The agent's `run_dir`.
    #[arg(long, value_name = "DIR", default_value = "/run/clustermesh")]
    run_dir: PathBuf,
    /// Answer `clustermesh-kubernetes check-ready` on this Unix socket.
    #[arg(long, value_name = "PATH")]
    ready_socket: Option<PathBuf>,
}

/// Runs the program with the arguments of this process.
pub fn main() -> ExitCode {
    match run(Arguments::parse()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("clustermesh-bgp: {error:#}");
            ExitCode::FAILURE
        }
    }
}

#[tokio::main(flavor = "current_thread")]
async fn run(arguments: Arguments) -> anyhow::Result<()> {
    logging::init(LogFormat::Text)?;
    let _inspection = inspect::serve(
        &arguments.run_dir.join("bgp"),
        "bgp",
        inspect::flags::<Arguments>(),
    );
    let (_trigger, tasks) = drain();
    let (reports, mut reported) = watch::channel(SessionReports::new());
    let (events, queue) = mpsc::channel(1);
    // Each event has all sessions, so only the newest one waits for an agent that is down.
    tasks.spawn("reports", async move {
        while reported.changed().await.is_ok() {
            let Ok(place) = events.reserve().await else {
                return;
            };
            place.send(reported.borrow_and_update().clone());
        }
    });
    let (socket, startup) = (arguments.run_dir.join(SOCKET), Startup::new());
    let mut unconfigured = Some(startup.token("the agent's neighbors"));
    tasks.spawn(
        "ready",
        readiness::serve(arguments.ready_socket, startup.clone()),
    );
    tasks.spawn("watchdog", feed_watchdog());
    let neighbors = watch::Sender::new(0);
    let mut sessions: BTreeMap<String, watch::Sender<Neighbor>> = BTreeMap::new();
    let apply = |change: Change<Neighbor>| {
        sessions.retain(|name, _| change.entries.contains_key(name));
        reports.send_modify(|all| all.retain(|name, _| sessions.contains_key(name)));
        for (name, entry) in change
            .entries
            .iter()
            .filter(|(name, _)| change.changed.contains(*name))
        {
            if let Some(session) = sessions.get(name) {
                session.send_replace(entry.value.clone());
            } else {
                let (sender, neighbor) = watch::channel(entry.value.clone());
                tasks.spawn_finite(
                    "session",
                    connection::run(name.clone(), neighbor, reports.clone()),
                );
                sessions.insert(name.clone(), sender);
            }
        }
        neighbors.send_replace(sessions.len());
        if let Some(_unconfigured) = unconfigured.take() {
            let unready = startup.token("the BGP sessions; see `clustermesh bgp status`");
            let established = ready::wait(neighbors.subscribe(), reports.subscribe());
            tasks.spawn_finite("first-sessions", async move {
                established.await;
                drop(unready);
            });
        }
        std::future::ready(())
    };
    tokio::select! {
        never = follow(&socket, None, queue, apply) => never,
        failure = tasks.failed() => Err(failure.into()),
        signal = shutdown_signal() => Ok(signal?),
    }
}

//! The command line of `clustermesh-proxy`, and its main loop.

use std::net::SocketAddr;
use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use clap::Parser;
use clustermesh_process::feed::{self, Change};
use clustermesh_process::permits::Permits;
use clustermesh_process::{
    AdminPages, AdminServer, DrainEnd, LogFormat, ReadyToken, Startup, drain, logging,
    notify_ready, raise_file_limit, shutdown_signal,
};
use clustermesh_proxy_core::feed::{Item, SOCKET_NAME};
use tokio::sync::{mpsc, oneshot};
use tracing::{info, warn};

use crate::Context;
use crate::gateway::Gateways;
use crate::policy::Enforcer;
use crate::telemetry::Events;
use crate::workers::Workers;

/// Time that open requests get after SIGTERM. New connections wait meanwhile, so it is short.
const DRAIN_DEADLINE: Duration = Duration::from_secs(5);
const REPAIR_EVERY: Duration = Duration::from_secs(5);
/// Limit of worker threads, unless `--threads` is given.
const THREADS_BY_DEFAULT_MAX: usize = 8;

/// The node's HTTP proxy. It enforces the HTTP rules of network policies, and gets its configuration from the node agent.
#[derive(Parser)]
#[command(name = "clustermesh-proxy", version)]
struct Arguments {
    /// The agent's `run_dir`.
    #[arg(long, value_name = "DIR", default_value = "/run/clustermesh")]
    run_dir: PathBuf,
    /// Worker threads [default: one for each processor, at most 8]
    #[arg(long, value_name = "NUMBER")]
    threads: Option<NonZeroUsize>,
    /// Limit of client connections, for HTTP rules and for gateways each. Further ones are closed at once.
    #[arg(long, value_name = "NUMBER", default_value_t = 16_384)]
    connections_max: usize,
    /// The same limit for one client address.
    #[arg(long, value_name = "NUMBER", default_value_t = 2_048)]
    client_connections_max: usize,
    /// Serve `/readyz` here. The proxy is ready when it has the agent's configuration. Its metrics are among the agent's.
    #[arg(long, value_name = "ADDRESS:PORT")]
    admin: Option<SocketAddr>,
    /// `text` or `json`.
    #[arg(long, value_name = "FORMAT", default_value = "text")]
    log_format: String,
}

/// Runs the program with the arguments of this process.
#[must_use]
pub fn main() -> ExitCode {
    match run(Arguments::parse()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("clustermesh-proxy: {error:#}");
            ExitCode::FAILURE
        }
    }
}

#[tokio::main(flavor = "current_thread")]
async fn run(arguments: Arguments) -> anyhow::Result<()> {
    logging::init(arguments.log_format.parse::<LogFormat>()?)?;
    raise_file_limit()?;
    let processors = std::thread::available_parallelism().map_or(1, NonZeroUsize::get);
    let threads = arguments
        .threads
        .or(NonZeroUsize::new(processors.min(THREADS_BY_DEFAULT_MAX)));
    let permits = || Permits::new(arguments.connections_max, arguments.client_connections_max);
    let (trigger, ending) = drain();
    let startup = Startup::new();
    let unconfigured = startup.token("configuration from the agent");
    if let Some(address) = arguments.admin {
        let pages = AdminPages::new(Arc::default(), startup, Arc::new(|| Ok(())));
        let admin = AdminServer::bind(address, pages).await;
        let admin = admin.with_context(|| format!("--admin {address}"))?;
        ending.spawn("admin", admin.serve(DrainEnd::of(&ending)));
    }
    let (events, queued) = Events::new();
    ending.spawn("faults", events.clone().report_faults());
    let (changes, changed) = mpsc::channel(1);
    let socket = arguments.run_dir.join(SOCKET_NAME);
    // It outlasts the main loop, so that the agent hears of the last requests.
    ending.spawn("feed", async move {
        let apply = |change| {
            let changes = changes.clone();
            async move {
                let (confirm, confirmed) = oneshot::channel();
                // A proxy that is ending confirms nothing.
                if changes.send((change, confirm)).await.is_err() || confirmed.await.is_err() {
                    std::future::pending::<()>().await;
                }
            }
        };
        feed::follow(&socket, queued, apply).await;
    });
    let context = Context {
        workers: Workers::start(threads.unwrap_or(NonZeroUsize::MIN), permits())?,
        events,
        drain: ending,
    };
    if let Err(error) = notify_ready() {
        warn!(%error, "cannot notify the service manager (systemd) that the proxy is ready");
    }
    tokio::select! {
        () = apply_changes(context, permits(), changed, unconfigured) => {}
        failed = trigger.failed() => return Err(failed.into()),
        signal = shutdown_signal() => signal?,
    }
    trigger.drain(DRAIN_DEADLINE).await;
    info!("stopped; connections under HTTP rules are dropped until a proxy runs again");
    Ok(())
}

/// Gives each change to the users of the proxy. Dropping the future closes their listeners.
async fn apply_changes(
    context: Context,
    gateway_permits: Permits,
    mut changes: mpsc::Receiver<(Change<Item>, oneshot::Sender<()>)>,
    unconfigured: ReadyToken,
) {
    let mut unconfigured = Some(unconfigured);
    // Anybody can fill the limit of a gateway. That must not stop the connections between pods.
    let mut gateways = Gateways::new(Context {
        workers: context.workers.clone().with_permits(gateway_permits),
        ..context.clone()
    });
    let mut enforcer = Enforcer::new(context);
    loop {
        match tokio::time::timeout(REPAIR_EVERY, changes.recv()).await {
            Ok(Some((change, confirm))) => {
                gateways.apply(&change);
                enforcer.apply(&change.entries).await;
                drop(unconfigured.take());
                // The agent may have gone meanwhile.
                let _ = confirm.send(());
            }
            Ok(None) => return,
            Err(_) => enforcer.repair().await,
        }
    }
}

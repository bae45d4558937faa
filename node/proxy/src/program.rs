//! The command line of `clustermesh-proxy`, and its main loop.

use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::Context as _;
use clap::Parser;
use clustermesh_process::feed::{self, Change, Packing};
use clustermesh_process::permits::Permits;
use clustermesh_process::{
    DrainTrigger, LogFormat, ReadyToken, Startup, Tasks, drain, inspect, logging, notify_ready,
    raise_file_limit, shutdown_signal,
};
use clustermesh_proxy_core::feed::{
    Batch, DIRECTORY_NAME, Item, LIVENESS_SOCKET_NAME, SOCKET_NAME,
};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{sleep, timeout};
use tracing::{info, warn};

use crate::gateway::{Gateways, ServiceRoutes};
use crate::handover::Sockets;
use crate::http::Ending;
use crate::limits::{Limits, Shares};
use crate::liveness::{Loop, Loops};
use crate::mtls::Mtls;
use crate::policy::Enforcer;
use crate::telemetry::{Events, Fault};
use crate::workers::Workers;
use crate::{Context, health, liveness, service};

/// Time that open requests get without a successor. New connections fail meanwhile, so it is short.
const ALONE_DRAIN_DEADLINE: Duration = Duration::from_secs(5);
const OPEN_POLLED_EVERY: Duration = Duration::from_millis(50);
/// Time for the last events to reach the agent.
const LAST_EVENTS_WITHIN: Duration = Duration::from_millis(100);
/// Another program may hold the port of a gateway.
const BIND_EVERY: Duration = Duration::from_secs(1);
/// Without a fault or an event, repairs are [rarer](Enforcer::until_in_doubt).
const REPAIR_EVERY: Duration = Duration::from_secs(5);
/// Limit of worker threads, unless `--threads` is given.
const THREADS_BY_DEFAULT_MAX: usize = 8;

/// The node's HTTP proxy. It enforces the HTTP rules of network policies, and gets its configuration from the node agent.
#[derive(Parser)]
#[command(name = "clustermesh-proxy", version = clustermesh_process::release::description())]
struct Arguments {
    /// The agent's `run_dir`.
    #[arg(long, value_name = "DIR", default_value = "/run/clustermesh")]
    run_dir: PathBuf,
    /// Worker threads [default: one for each processor, at most 8]
    #[arg(long, value_name = "NUMBER")]
    threads: Option<NonZeroUsize>,
    /// Limit of client connections, for HTTP rules and for gateways each. Further ones are closed at once. Concurrent
    /// requests have the same limit.
    #[arg(long, value_name = "NUMBER", default_value_t = 16_384)]
    connections_max: usize,
    /// The same limits for one client address.
    #[arg(long, value_name = "NUMBER", default_value_t = 2_048)]
    client_connections_max: usize,
    /// The same limits for the pods of one identity. Behind gateways, the limit of concurrent requests for one Service.
    #[arg(long, value_name = "NUMBER", default_value_t = 4_096)]
    workload_connections_max: usize,
    /// Time that open connections get after another proxy has taken over. Unused HTTP/1.1 connections end within 60 seconds.
    #[arg(long, value_name = "SECONDS", default_value_t = 90)]
    drain_seconds: u32,
    /// After SIGTERM, go on serving for at most this time, until another proxy has taken over.
    #[arg(long, value_name = "SECONDS", default_value_t = 0)]
    await_successor_seconds: u32,
    /// Listen on this Unix socket once the proxy has its configuration and its listeners. Its metrics are among the agent's.
    #[arg(long, value_name = "PATH")]
    ready_socket: Option<PathBuf>,
    /// Only check that a proxy answers on this `--ready-socket`.
    #[arg(long, value_name = "PATH", exclusive = true)]
    check_ready: Option<PathBuf>,
    /// Under HTTP rules, send a path as it is, `%2F` and `//` too, if the rules allow every way to read it.
    #[arg(long)]
    keep_paths: bool,
    /// `text` or `json`.
    #[arg(long, value_name = "FORMAT", default_value = "text")]
    log_format: String,
}

/// Runs the program with the arguments of this process.
pub fn main() -> ExitCode {
    let arguments = Arguments::parse();
    let started = Loop::new("the main thread").context("cannot start an event loop");
    match started.and_then(|(main, runtime)| runtime.block_on(run(arguments, main))) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("clustermesh-proxy: {error:#}");
            ExitCode::FAILURE
        }
    }
}

async fn run(arguments: Arguments, main: Loop) -> anyhow::Result<()> {
    if let Some(path) = &arguments.check_ready {
        let fault = clustermesh_process::readiness::pending(path)
            .await
            .context("the proxy is not ready; check its log, and that the agent runs")?;
        anyhow::ensure!(fault.is_empty(), "the proxy has {fault}; restart it");
        return Ok(());
    }
    logging::init(arguments.log_format.parse::<LogFormat>()?)?;
    raise_file_limit()?;
    let processors = std::thread::available_parallelism().map_or(1, NonZeroUsize::get);
    let threads = arguments
        .threads
        .or(NonZeroUsize::new(processors.min(THREADS_BY_DEFAULT_MAX)));
    let shares = Shares {
        all: arguments.connections_max,
        client: arguments.client_connections_max,
        workload: arguments.workload_connections_max,
    };
    // Anybody can fill the limits of a gateway. That must not stop the connections between pods.
    let permits = [(); 2].map(|()| Permits::new(shares.all, shares.client));
    let (trigger, ending) = drain();
    let startup = Startup::new();
    let unready = startup.token("configuration and listeners");
    if let Some(path) = arguments.ready_socket.clone() {
        ending.spawn("ready", service::show_ready(path, startup.clone()));
    }
    let (events, queued) = Events::new();
    ending.spawn("faults", events.clone().report_faults());
    let (changes, changed) = mpsc::channel(1);
    let socket = arguments.run_dir.join(SOCKET_NAME);
    let (process, urgent) = (Tasks::clone(&ending), events.urgent());
    ending.spawn("feed", async move {
        let apply = |change| {
            let changes = changes.clone();
            async move {
                let (confirm, confirmed) = oneshot::channel();
                if changes.send((change, confirm)).await.is_err() || confirmed.await.is_err() {
                    std::future::pending::<()>().await;
                }
            }
        };
        let packing = Packing {
            pack: Batch::pack,
            urgent,
        };
        feed::follow_packing(&socket, Some(&process), queued, Some(packing), apply).await;
    });
    let context = Context {
        workers: Workers::start(threads.unwrap_or(NonZeroUsize::MIN), permits[0].clone())?,
        events,
        limits: Limits::new(shares, shares.workload),
        sockets: Sockets::share(&arguments.run_dir, &ending)?,
        ending: Ending {
            tasks: Tasks::clone(&ending),
            has_successor: Arc::default(),
        },
    };
    let loops = Loops::new(main, context.workers.loops());
    ending.spawn("liveness", liveness::report(loops.clone(), startup));
    let directory = arguments.run_dir.join(DIRECTORY_NAME);
    let path = directory.join(LIVENESS_SOCKET_NAME);
    let answer = liveness::answer_as_owner(path, context.sockets.clone(), loops);
    ending.spawn_finite("liveness-socket", answer);
    let _inspection = inspect::serve(
        &arguments.run_dir.join("proxy"),
        "proxy",
        inspect::flags::<Arguments>(),
    );
    let gateways = Gateways::new(Context {
        workers: context.workers.clone().with_permits(permits[1].clone()),
        // One port often serves all Ingresses, so its share is larger than a workload's.
        limits: Limits::new(shares, shares.all.div_ceil(2)),
        ..context.clone()
    });
    let open = move || permits.iter().map(Permits::taken).sum::<usize>();
    let (still_open, sockets) = (open.clone(), context.sockets.clone());
    context.ending.tasks.spawn("connections", async move {
        let _holds_the_drain = ending;
        sockets.until_ended().await;
        while still_open() > 0 {
            sleep(OPEN_POLLED_EVERY).await;
        }
    });
    let hangups = signal(SignalKind::hangup())?;
    if let Err(error) = notify_ready() {
        warn!(%error, "cannot notify the service manager (systemd) that the proxy is ready");
    }
    let life = async {
        tokio::select! {
            failed = trigger.failed() => return Err(failed.into()),
            signal = shutdown_signal() => signal?,
            () = service::until_replaced(hangups, &context.sockets) => {}
        }
        end(&arguments, &context, trigger, open).await;
        Ok(())
    };
    // Changes are applied during the drain too, because open connections must follow the rules.
    tokio::select! {
        () = apply_changes(context.clone(), gateways, changed, unready, &arguments) => {
            anyhow::bail!("the task that follows the agent has ended; this is a bug, please report it")
        }
        ended = life => ended,
    }
}

/// Leaves new connections to a successor, and waits for the open ones.
async fn end(
    arguments: &Arguments,
    context: &Context,
    trigger: DrainTrigger,
    open: impl Fn() -> usize,
) {
    let patience = Duration::from_secs(arguments.await_successor_seconds.into());
    let shared = timeout(patience, context.sockets.until_shared()).await;
    let has_successor = &context.ending.has_successor;
    has_successor.store(shared.is_ok(), Ordering::Relaxed);
    let deadline = if shared.is_ok() {
        info!(open = open(), "another proxy takes the new connections");
        Duration::from_secs(arguments.drain_seconds.into())
    } else {
        warn!("no other proxy takes over; new connections fail until one runs");
        ALONE_DRAIN_DEADLINE
    };
    if !trigger.drain(deadline).await {
        warn!(
            count = open(),
            "closing the connections that are still open"
        );
        (0..open()).for_each(|_| Fault::CutByDrain.count());
    }
    let report = async {
        context.events.send_faults().await;
        std::future::pending::<()>().await;
    };
    let _ = timeout(LAST_EVENTS_WITHIN, report).await;
    info!("stopped");
}

/// Gives each change to the users of the proxy, and keeps their listeners.
async fn apply_changes(
    context: Context,
    mut gateways: Gateways,
    mut changes: mpsc::Receiver<(Change<Item>, oneshot::Sender<()>)>,
    unready: ReadyToken,
    arguments: &Arguments,
) {
    let (mut unready, mut is_configured, mut pause) = (Some(unready), false, REPAIR_EVERY);
    let sockets = context.sockets.clone();
    let mut sockets_changed = sockets.changes();
    let events = context.events.clone();
    health::report_to(events.clone());
    let routes = ServiceRoutes::default();
    let mtls = Mtls::default();
    let mut enforcer = Enforcer::new(
        context,
        routes.clone(),
        mtls.clone(),
        &arguments.run_dir,
        arguments.keep_paths,
    );
    loop {
        let repair_is_due = async {
            sleep(pause).await;
            if pause == REPAIR_EVERY {
                enforcer.until_in_doubt().await;
            }
        };
        let change = tokio::select! {
            change = changes.recv() => match change {
                None => return,
                change => change,
            },
            () = sockets_changed() => None,
            () = repair_is_due => None,
        };
        if let Some((change, _)) = &change {
            events.apply(change);
            health::apply(change);
            gateways.apply(change);
            routes.apply(change);
            mtls.apply(change);
            enforcer.apply(&change.entries);
            is_configured = true;
        }
        // Before that, it would close the listeners that it has inherited.
        if is_configured {
            pause = match gateways.repair() {
                true => REPAIR_EVERY,
                false => BIND_EVERY,
            };
            let has_sockets = sockets.has_role();
            enforcer.repair().await;
            if has_sockets && unready.take().is_some() {
                sockets.note_serving();
            }
        }
        if let Some((_, confirm)) = change {
            // The agent may have gone meanwhile.
            let _ = confirm.send(());
        }
    }
}

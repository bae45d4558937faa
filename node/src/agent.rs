//! Puts the agent together: takes over what the kernel holds, starts the tasks, and ends them.
//!
//! `features` lists the features, `handles` opens them, and `tasks` starts them. `main_loop` keeps the eBPF programs, addresses
//! and routes in step with the host's network. Every task has a name and is supervised: if one panics or ends early, the
//! agent exits with an error.
//!
//! Tasks reach the model only through the [reconciler](crate::contract::reconciler). The endpoints' lock is held during a whole
//! CNI call.
//!
//! In [reduced mode](crate::kernel::reduced) the maps are tables of this process, and routes carry the packets. All tasks stay
//! the same.

pub mod boot;
mod changes;
mod features;
mod handles;
mod local_api;
mod main_loop;
pub mod program;
mod program_settings;
mod tasks;

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context;
use clustermesh_process::{
    AdminPages, AdminServer, DrainEnd, HealthCheck, Heartbeats, Startup, dial, drain, inspect,
    notify_ready, notify_stopping,
};
use prometheus_client::registry::Registry;
use tracing::{info, warn};

use crate::base::config::Config;
use crate::base::privileges;
use crate::base::root_socket::listen_for_root;
use crate::egress;
use crate::kernel::{options, reduced};
use crate::settings::SettingsFeature;
use crate::settings::restart::{self, Restart};
pub use features::{FEATURES, config_help, load_config, parse_config};
use handles::Handles;
use main_loop::MainLoop;

/// A loop that shows no sign of life for this long is stuck.
const SILENCE_MAX: Duration = Duration::from_secs(60);
/// The first step of the start, as `/readyz` names it.
const KERNEL_STEP: &str = "the eBPF programs";
/// Time limit for all tasks to end.
const DRAIN_DEADLINE: Duration = Duration::from_secs(5);

/// Runs until SIGTERM or SIGINT. Programs, maps and interfaces stay as they are, so traffic continues.
/// On a machine, it replaces this process when the cluster's shared settings change.
///
/// # Errors
/// Returns an error that names the object and the remedy if the agent cannot start.
pub async fn run(config: Config) -> anyhow::Result<()> {
    let state_dir = config.state_dir.clone();
    run_once(config)
        .await
        .map_err(|error| restart::after(error, &state_dir))
}

async fn run_once(config: Config) -> anyhow::Result<()> {
    if reduced::is_expected(&config) {
        reduced::check(&config)?;
    } else {
        privileges::require()?;
    }
    options::check();
    if config.machine.is_some() {
        dial::mark_connections(egress::CONTROL_MARK);
    }
    dial::use_proxy(config.server.proxy());
    let mut registry = Registry::default();
    let admin = config.admin;
    let opening = Box::pin(Handles::open(config, &mut registry));
    let handles = AdminServer::during(admin, KERNEL_STEP, opening).await?;
    let config = &handles.node.config;
    let cached_facts = handles.node.files.facts()?;
    // The state directory is locked, so an existing socket belongs to no running agent.
    let api = listen_for_root("the agent's socket", &config.socket())?;
    let _inspection = serve_inspection(&handles);
    let startup = handles.node.signals.startup.clone();
    let heartbeats = Heartbeats::new(SILENCE_MAX);
    let admin = bind_admin(config, registry, &startup, &heartbeats).await?;
    let (trigger, ending) = drain();
    let attaching = startup.token(KERNEL_STEP);
    ending.spawn("admin", admin.serve(DrainEnd::of(&ending)));
    let mut main_loop = MainLoop::new(handles.clone(), heartbeats, &startup).await?;
    if let Some(facts) = cached_facts {
        main_loop.take_facts(facts.clone(), &ending).await?;
        handles.node.signals.facts.send_replace(Some(facts));
    }
    drop(attaching);
    tasks::start(&handles, api, &ending)?;
    for feature in handles.node.features.all() {
        feature.wait_started().await;
    }
    // Units that wait for this one want to call the plugin. From here on ADD and DEL get answers, even without a
    // server. `/readyz` says whether the records are in the kernel.
    if let Err(error) = notify_ready() {
        warn!(%error, "cannot notify the service manager (systemd) that the agent is ready");
    }
    let settings = handles.node.features.get::<SettingsFeature>()?;
    let ended = tokio::select! {
        ended = main_loop.follow(&ending) => ended,
        () = settings.restart.notified() => Err(Restart.into()),
    };
    drop(ending);
    drop(main_loop);
    if let Err(error) = notify_stopping() {
        warn!(%error, "cannot notify the service manager (systemd) that the agent is stopping");
    }
    if !trigger.drain(DRAIN_DEADLINE).await {
        warn!("some tasks did not end in time");
    }
    handles.node.files.flush();
    info!("stopped; programs and maps stay, traffic goes on");
    ended
}

/// Answers `clustermesh config` and `log-level`. Labels and endpoints change while the agent runs.
fn serve_inspection(handles: &Handles) -> Option<inspect::Socket> {
    let (config, signals) = (Arc::clone(&handles.node.config), &handles.node.signals);
    let (labels, endpoints) = (
        signals.labels.subscribe(),
        signals.server_endpoints.subscribe(),
    );
    let effective = move || {
        let mut now = Config::clone(&config);
        now.labels = labels.borrow().clone().unwrap_or(now.labels);
        now.server.endpoints = endpoints.borrow().clone().unwrap_or(now.server.endpoints);
        now.into_shown()
    };
    inspect::serve_with(&handles.node.config.run_dir, "agent", Box::new(effective))
}

/// Opens the listener for metrics and health. The agent is healthy while none of its loops is stuck.
async fn bind_admin(
    config: &Config,
    registry: Registry,
    startup: &Startup,
    heartbeats: &Heartbeats,
) -> anyhow::Result<AdminServer> {
    let alive: HealthCheck = {
        let heartbeats = heartbeats.clone();
        Arc::new(move || heartbeats.check(Instant::now()))
    };
    let pages = AdminPages::new(Arc::new(registry), startup.clone(), Arc::clone(&alive))
        .with_liveness(alive);
    AdminServer::bind(config.admin, pages)
        .await
        .with_context(|| format!("admin address {}", config.admin))
}

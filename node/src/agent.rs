//! Puts the agent together: takes over what the kernel holds, starts the tasks, and ends them.
//!
//! This is the only module that knows all others. `agent::handles` opens the parts that tasks share, and `agent::tasks` gives
//! each task the [node](crate::contract::node::Node), which has them. Most tasks use three of its parts. The
//! [reconciler](crate::contract::reconciler::Reconciler) owns the model, writes it into the maps and reports changes. The
//! [signals](crate::contract::signals::Signals) hold the newest facts about this node, each written by one task. The
//! [files](StateFiles) outlive the process.
//!
//! | task | module | follows | writes |
//! |---|---|---|---|
//! | main loop | `agent::machine` | underlay, the server's facts about this node, pod CIDRs, encryption devices | attachments, the settings map, the host's addresses and routes |
//! | records | `records::stream` | the agents' stream | the model; which store the kernel's entries come from |
//! | session | `session` | endpoints, readiness, applied revisions, keys | to the server; its facts about this node |
//! | servers' addresses | `servers` | the configuration's file | the client of all connections to the server |
//! | ports of pods | `readiness` | endpoints, services | readiness; the model: which pods have ended |
//! | dead nodes | `reachability` | nodes | the model: whose backends are left out |
//! | ended pods elsewhere | `absent` | backends on other nodes, while the server is away | the model: which of them have no pod |
//! | backends that refuse | `refusals` | failed connections to services | the model: which backends are left out |
//! | lost UDP sockets | `connected` | backends of UDP services, dead nodes | ends sockets of pods and of the machine |
//! | paths to nodes | `paths` | nodes | the model: path MTU of each node |
//! | keys and devices | `encryption::task` | nodes, underlay | WireGuard devices, key files; the model: what the devices know |
//! | relays | `relay` | the devices' counters of peers | endpoints of peers without a direct way |
//! | masquerading | `masquerade` | pod CIDRs, underlay, nodes | the netfilter table `clustermesh` |
//! | names | `dns` | services, other nodes | answers to pods; the netfilter table `clustermesh_names`; orders for the stand-by resolver |
//! | policies for this node | `host_policies` | policies, nodes | the netfilter table `clustermesh_host` |
//! | gateways in use | `egress::probes` | egress policies, pods | the model: which gateways are silent; connections through them |
//! | a machine's own way out | `egress::own` | egress policies that select the machine | the netfilter table `clustermesh_own_egress`, a route |
//! | addresses of outgoing connections | `egress::outwards` | the duty as a gateway, devices | the map of sources |
//! | log of outgoing connections | `egress::log` | notices of netfilter and of the programs | the log of egress gateways |
//! | right to shared addresses | `egress::lease` | answers of servers and nodes | whether this gateway may have them |
//! | copies of connections | `egress::copies` | egress policies, tracked connections | those that the next gateway continues |
//! | egress gateway | `egress`, `clustermesh-egress-gw` | egress policies that name this node | the netfilter table `clustermesh_egress` |
//! | connections from outside | `balance` | services, their backend lists, ports of pods, underlay | the maps of node ports and external addresses |
//! | strict mode | `strict_mode` | prefixes in the records | the mesh map and its file |
//! | queued DELs | `endpoints::del_queue` | a folder that the plugin writes | the same as CNI DEL |
//! | local API | `local_api` | the plugin, local commands | CNI ADD and DEL: endpoints and interfaces, their maps and file |
//! | flow records | `flows`, while there are listeners | the programs' ring | the settings map: whether programs write records |
//! | flows with names | `hubble`, if it is enabled | flow records, endpoints | the history that Hubble's clients read |
//!
//! A task that changes the model calls the reconciler. It writes nodes, node addresses, ipcache, frontends and backends
//! in one round. The task of the records repeats a round that could not finish. The model's lock is held during a
//! round's map calls, the endpoints' lock during a whole CNI call, all others for short computations.
//!
//! On a machine whose kernel takes no programs, the maps are tables of this process, and routes carry the packets
//! ([`crate::kernel::reduced`]). All tasks stay the same.
//!
//! Threads: a tokio runtime for the tasks, and one short-lived thread per visit to a pod's namespace.

mod handles;
mod local_api;
mod main_loop;
mod program_settings;
mod tasks;

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context;
use clustermesh_process::{
    AdminPages, AdminServer, DrainEnd, HealthCheck, Heartbeats, Startup, dial, drain,
    install_crypto_provider, notify_ready, notify_stopping,
};
use prometheus_client::registry::Registry;
use tracing::{info, warn};

use crate::agent::local_api::LocalApi;
use crate::base::config::Config;
use crate::base::privileges;
use crate::base::state::StateFiles;
use crate::egress;
use crate::kernel::reduced;
use handles::{Handles, Kernel};
use main_loop::MainLoop;

/// A loop that shows no sign of life for this long is stuck.
const SILENCE_MAX: Duration = Duration::from_secs(60);
/// Time for which the start of a machine waits for its egress policies.
const OWN_EGRESS_WAIT: Duration = Duration::from_secs(10);
/// Time limit for all tasks to end.
const DRAIN_DEADLINE: Duration = Duration::from_secs(5);

/// Runs until SIGTERM or SIGINT. Programs, maps and interfaces stay as they are, so traffic continues.
///
/// # Errors
/// Returns an error that names the object and the remedy if the agent cannot start.
pub async fn run(config: Config) -> anyhow::Result<()> {
    if reduced::is_expected(&config) {
        reduced::check(&config)?;
    } else {
        privileges::require()?;
    }
    install_crypto_provider();
    if config.machine.is_some() {
        dial::mark_connections(egress::CONTROL_MARK);
    }
    let config = Arc::new(config);
    let files = Arc::new(StateFiles::open(&config.state_dir)?);
    let kernel = Kernel::open(&config).await?;
    let mut registry = Registry::default();
    let layout_changed = kernel.layout_changed;
    let handles = Handles::open(Arc::clone(&config), files, kernel, &mut registry)?;
    let cached_facts = handles.node.files.facts()?;
    let api = LocalApi::bind(&config.socket())?;
    let startup = Startup::new();
    let heartbeats = Heartbeats::new(SILENCE_MAX);
    let admin = bind_admin(&config, registry, &startup, &heartbeats).await?;
    let (trigger, ending) = drain();
    let pair = handles.ensure_devices().await?;
    let mut machine =
        MainLoop::new(handles.clone(), pair, heartbeats, &startup, layout_changed).await?;
    if let Some(facts) = cached_facts {
        machine.take_facts(facts.clone(), &ending).await?;
        handles.node.signals.facts.send_replace(Some(facts));
    }
    tokio::spawn(admin.serve(DrainEnd::of(&ending)));
    let workloads = Arc::clone(&handles.workloads);
    let mut has_own_egress = handles.node.signals.has_own_egress.subscribe();
    tasks::start(handles, api, &ending)?;
    if config.machine.is_some() {
        // Units that wait for this one must not leave under the machine's own address. The task logs what fails.
        let kept = has_own_egress.wait_for(|is_kept| *is_kept);
        let _ = tokio::time::timeout(OWN_EGRESS_WAIT, kept).await;
    }
    // Units that wait for this one want to call the plugin. From here on ADD and DEL get answers, even without a
    // server. `/readyz` says whether the records are in the kernel.
    if let Err(error) = notify_ready() {
        warn!(%error, "cannot notify the service manager (systemd) that the agent is ready");
    }
    let ended = machine.follow(&ending).await;
    drop(ending);
    drop(machine);
    if let Err(error) = notify_stopping() {
        warn!(%error, "cannot notify the service manager (systemd) that the agent is stopping");
    }
    if !trigger.drain(DRAIN_DEADLINE).await {
        warn!("some tasks did not end in time");
    }
    if let Err(error) = workloads.store() {
        warn!(%error, "cannot store the workloads; a start without the server would use an older list");
    }
    info!("stopped; programs and maps stay, traffic goes on");
    ended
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

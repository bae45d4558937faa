//! The process that probes the paths to the nodes of relayed peers and within the cluster, and carries datagrams to and from relays.
//!
//! WireGuard knows nothing of relays: a relayed node's endpoint is an *alias*, a loopback address of the forwarder.
//! The forwarder chooses paths, and the agent gives the devices their endpoints. It has no WireGuard key, and outlives the agent.
//!
//! On Kubernetes, a new forwarder starts beside the old one. Servers send to a node's newest stream, and devices answer where they
//! last heard a peer, so traffic moves over by itself. The new one is ready once it has its paths, and the old one then ends.
//! In a VM's upgrade, the old one gets SIGUSR1 instead, and first carries the traffic that has not moved yet.

mod dialler;
pub mod feed;
mod ipv6_checksum;
mod network;
mod node_relay;
mod raw;
mod table;

use std::collections::BTreeMap;
use std::fs::File;
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use clustermesh_client::{ClientConfig, TlsPaths};
use clustermesh_process::budget::Budget;
use clustermesh_process::feed::{Change, follow};
use clustermesh_process::inspect;
use clustermesh_process::{
    LogFormat, Startup, TaskGroup, Tasks, dial, drain, logging, readiness, shutdown_signal,
};
use clustermesh_rpc::v1::RelayMessage;
use nix::net::if_::if_nametoindex;
use parking_lot::Mutex;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{Notify, mpsc};
use tokio::time::{MissedTickBehavior, interval, sleep};
use tonic::Status;
use tracing::{info, warn};

use crate::hop::Hop;
use crate::stream::{Incoming, Queue, receive};
use crate::udp::{BATCH_BYTES, Socket};
use dialler::Dialler;
use feed::{Event, Item, LOCK, SETTINGS, SOCKET, Settings};
use network::{Network, Stream};
use node_relay::NodeRelay;
use raw::Raw;
use table::{Role, Table};

const TICK: Duration = Duration::from_millis(50);
/// Memory for datagrams that wait for servers. Each peer gets a share of it.
const QUEUED_BYTES_MAX: usize = 64 << 20;
const QUEUED_EVENTS_MAX: usize = 1_024;
/// A forwarder that the agent has started ends after so long without a relayed peer or a WireGuard device.
const NEEDLESS_SECONDS_MAX: u32 = 5;
/// A successor is ready after so long even without all paths, because some nodes may be down.
const SEARCH_SECONDS_MAX: u32 = 10;
/// A draining forwarder ends after so long without traffic. Its successor reports all paths every second.
const QUIET_SECONDS: u32 = 3;
const DRAIN_SECONDS_MAX: u32 = 15;

type Shared = Arc<Mutex<Table>>;

/// The forwarder's command line.
#[derive(Clone, Debug, clap::Args, serde::Serialize)]
#[serde(rename_all = "kebab-case")]
pub struct Arguments {
    /// The agent's `run_dir`.
    #[arg(long, value_name = "DIR", default_value = "/run/clustermesh")]
    run_dir: PathBuf,
    /// Answer `clustermesh-kubernetes check-ready` on this Unix socket.
    #[arg(long, value_name = "PATH")]
    ready_socket: Option<PathBuf>,
    /// The agent has started this process, so it ends by itself.
    #[arg(long, hide = true)]
    pub detached: bool,
}

/// Runs the process.
///
/// # Errors
/// Another forwarder runs, or a socket cannot be opened.
#[tokio::main(flavor = "current_thread")]
pub async fn run(arguments: Arguments) -> Result<()> {
    logging::init(LogFormat::Text)?;
    let socket = arguments.run_dir.join(SOCKET);
    let path = arguments.run_dir.join(LOCK);
    let lock = File::create(&path).with_context(|| path.display().to_string())?;
    let mut has_predecessor = lock.try_lock().is_err();
    ensure!(
        !has_predecessor || arguments.ready_socket.is_some(),
        "another forwarder is running"
    );
    let (directory, configuration) = (
        arguments.run_dir.join("forwarder"),
        inspect::to_value(&arguments),
    );
    let serve_inspection = || inspect::serve(&directory, "forwarder", configuration.clone());
    // The agent finds the forwarder by this socket, so a successor that may still fail must leave it alone.
    let mut inspection = (!has_predecessor).then(serve_inspection);
    let ((_trigger, tasks), startup) = (drain(), Startup::new());
    let mut unconfigured = Some(startup.token("the agent's settings"));
    let mut pathless = has_predecessor.then(|| startup.token("paths to the nodes of peers"));
    let mut searched_seconds = 0;
    tasks.spawn("ready", readiness::serve(arguments.ready_socket, startup));
    let (events, queued) = mpsc::channel(QUEUED_EVENTS_MAX);
    let (changes, mut changed) = mpsc::channel::<Change<Item>>(1);
    let followed = follow(&socket, None, queued, |change| {
        let sent = changes.send(change);
        async { drop(sent.await) }
    });
    let (mut drain_signal, mut drained_seconds) =
        (signal(SignalKind::user_defined1())?, None::<u32>);
    let (mut followed, mut signal) = (Box::pin(followed), Box::pin(shutdown_signal()));
    let (mut running, mut needless_seconds) = (None::<Running>, 0);
    let mut seconds = interval(Duration::from_secs(1));
    // After a pause of the host, the missed ticks would keep the forwarder busy, and count as seconds without a device.
    seconds.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        if let Some(running) = &running {
            running.table.lock().role = match drained_seconds {
                Some(_) => Role::Predecessor,
                None if has_predecessor => Role::Successor,
                None => Role::Sole,
            };
        }
        tokio::select! {
            never = &mut followed => never,
            failure = tasks.failed() => return Err(failure.into()),
            signal = &mut signal => return Ok(signal?),
            _ = drain_signal.recv(), if arguments.detached => {
                drained_seconds.get_or_insert(0);
            }
            Some(change) = changed.recv() => {
                if arguments.detached && change.first && !std::env::current_exe()?.exists() {
                    info!("the forwarder's program was replaced; the agent starts the new one");
                    return Ok(());
                }
                running = apply(running.take(), &change, &events, &tasks)?;
                drop(unconfigured.take());
            }
            _ = seconds.tick(), if arguments.detached || has_predecessor => {
                if let Some(drained) = &mut drained_seconds {
                    *drained += 1;
                    let quiet = Duration::from_secs(QUIET_SECONDS.into());
                    let is_quiet = running.as_ref().is_none_or(|running| running.table.lock().idle_for() >= quiet);
                    if (is_quiet && *drained >= QUIET_SECONDS) || *drained >= DRAIN_SECONDS_MAX {
                        return Ok(());
                    }
                }
                if has_predecessor {
                    has_predecessor = lock.try_lock().is_err();
                    searched_seconds += u32::from(unconfigured.is_none());
                    // The predecessor hears no relayed answers any more, and has told the agent so.
                    let has_paths = running.as_ref().is_some_and(|running| running.table.lock().report_again());
                    if has_paths || !has_predecessor || searched_seconds > SEARCH_SECONDS_MAX {
                        inspection.get_or_insert_with(serve_inspection);
                        drop(pathless.take());
                    }
                    continue;
                }
                let is_needed = running.as_ref().is_some_and(Running::has_device);
                needless_seconds = if is_needed { 0 } else { needless_seconds + 1 };
                if needless_seconds > NEEDLESS_SECONDS_MAX {
                    return Ok(());
                }
            }
        }
    }
}

fn apply(
    running: Option<Running>,
    change: &Change<Item>,
    events: &mpsc::Sender<Event>,
    tasks: &Tasks,
) -> Result<Option<Running>> {
    let item = |key: &str| change.entries.get(key).map(|entry| &entry.value);
    let Some(Item::Settings(settings)) = item(SETTINGS) else {
        return Ok(None);
    };
    let kept = running.filter(|running| {
        let used = &running.table.lock().network.settings;
        used.ports == settings.ports && used.node_relays == settings.node_relays
    });
    let (mut running, keys): (_, Vec<&String>) = match kept {
        Some(running) => (running, change.changed.iter().collect()),
        None => {
            let new = Running::start(settings, events.clone(), tasks)?;
            (new, change.entries.keys().collect())
        }
    };
    dial::use_proxy(settings.proxy.clone());
    running.connect(settings, tasks);
    let mut table = running.table.lock();
    table.network.settings = settings.clone();
    for key in keys {
        match item(key) {
            Some(Item::Device(device)) => table.set(key, Some(device)),
            _ => table.set(key, None),
        }
    }
    drop(table);
    Ok(Some(running))
}

/// The sockets and tasks. They exist only while a peer or a node may need a relay.
struct Running {
    table: Shared,
    budget: Budget,
    servers: BTreeMap<(Vec<String>, bool), (ClientConfig, TaskGroup)>,
    _tasks: TaskGroup,
}

impl Running {
    fn start(settings: &Settings, events: mpsc::Sender<Event>, tasks: &Tasks) -> Result<Self> {
        dial::mark_connections(settings.control_mark);
        let raw = [false, true].map(|is_v6| {
            let opened = Raw::open(is_v6, settings.ports, settings.mark).inspect_err(|error| {
                warn!(%error, is_v6, "cannot probe direct paths of this address family; using relays");
            });
            opened.ok().map(Arc::new)
        });
        let loopback = Socket::bind((Ipv4Addr::UNSPECIFIED, 0).into(), Some("lo"));
        let loopback = Arc::new(loopback.context("the forwarder's loopback socket")?);
        let network = Network::new(settings.clone(), raw.clone());
        let table = Arc::new(Mutex::new(Table::new(network, Arc::clone(&loopback))?));
        let mut group = tasks.group();
        for raw in raw.into_iter().flatten() {
            group.spawn("probes", read_network(raw, Arc::clone(&table)));
        }
        group.spawn("devices", read_devices(loopback, Arc::clone(&table)));
        group.spawn("paths", tick(events, Arc::clone(&table)));
        let budget = Budget::new(QUEUED_BYTES_MAX);
        for (number, (node, address)) in settings.node_relays.clone().into_iter().enumerate() {
            table
                .lock()
                .network
                .node_relays
                .push(NodeRelay::new(&budget));
            group.spawn(
                "node-relay",
                node_relay::keep(Arc::clone(&table), number, node, address),
            );
        }
        Ok(Self {
            table,
            budget,
            servers: BTreeMap::new(),
            _tasks: group,
        })
    }

    fn has_device(&self) -> bool {
        let names = self.table.lock().network.settings.interfaces.clone();
        names.iter().any(|of| if_nametoindex(of.as_str()).is_ok())
    }

    /// Keeps a stream to each replica, because a peer's link, or another VM's stream, may end at any of them.
    fn connect(&mut self, settings: &Settings, tasks: &Tasks) {
        let mut before = std::mem::take(&mut self.servers);
        let is_entry_point = settings.is_entry_point;
        let urls_of_one = if is_entry_point { usize::MAX } else { 1 };
        for urls in settings.servers.chunks(urls_of_one) {
            let files = settings.tls.clone();
            let config = ClientConfig {
                endpoints: urls.to_vec(),
                tls: files.map(|[ca, cert, key]| TlsPaths { ca, cert, key }.into()),
                server_name: settings.server_name.clone(),
            };
            let key = (urls.to_vec(), is_entry_point);
            let known = before.remove(&key).filter(|(used, _)| *used == config);
            let server = known.unwrap_or_else(|| {
                let dialler = Dialler {
                    config: config.clone(),
                    table: Arc::clone(&self.table),
                    budget: self.budget.clone(),
                    tasks: tasks.clone(),
                };
                if !is_entry_point {
                    return (config, dialler.stream(None).task);
                }
                let mut group = tasks.group();
                group.spawn("relay-streams", dialler.reach_all_replicas());
                (config, group)
            });
            self.servers.insert(key, server);
        }
    }
}

async fn read_network(raw: Arc<Raw>, table: Shared) {
    let mut buffer = vec![0; BATCH_BYTES];
    loop {
        if let Some((from, port, datagram)) = raw.receive(&mut buffer).await {
            table.lock().take_from_network(from, port, datagram);
        }
    }
}

async fn read_devices(loopback: Arc<Socket>, table: Shared) {
    loopback
        .serve(|batch| table.lock().take_from_device(batch))
        .await;
}

async fn tick(events: mpsc::Sender<Event>, table: Shared) {
    let alarm = Arc::new(Notify::new());
    loop {
        let asleep = table.lock().fall_asleep(&alarm);
        tokio::select! {
            () = sleep(asleep.unwrap_or(TICK)) => {}
            // The pause limits the rate of ticks.
            () = alarm.notified(), if asleep.is_some() => sleep(TICK).await,
        }
        table.lock().tick(&events);
    }
}

/// A stream that is in the table until this is dropped.
struct Open(Shared, u64);

impl Drop for Open {
    fn drop(&mut self) {
        let mut table = self.0.lock();
        table.network.streams.remove(&self.1);
        table.network.streams_changed.notify_one();
        table.renew_paths();
    }
}

async fn read_channels(table: &Shared, number: u64, url: &str) -> ! {
    let (socket, flow) = match Socket::towards(url).await {
        Ok((socket, flow)) => (Arc::new(socket), flow),
        Err(error) => {
            warn!(url, %error, "no UDP socket for this server; relaying by its stream");
            std::future::pending::<!>().await
        }
    };
    let udp = Some((Arc::clone(&socket), flow));
    table
        .lock()
        .network
        .streams
        .entry(number)
        .and_modify(|open| open.hop.udp = udp);
    let mut buffer = vec![0; BATCH_BYTES];
    loop {
        let batch = socket.receive(&mut buffer).await;
        let mut table = table.lock();
        let stream = table.network.streams.get_mut(&number);
        let stream = stream.filter(|_| batch.flow.remote == flow.remote);
        let batches = stream.map(|open| open.take_udp(batch));
        for restored in batches.unwrap_or_default() {
            table.take_from_relay(number, restored);
        }
    }
}

async fn serve(table: Shared, url: String, queue: Queue, incoming: Incoming) -> Status {
    // Its order among the streams is random, so that nodes spread over equally fast replicas.
    let (number, stream) = (rand::random::<u64>(), Stream::new(Hop::new(queue)));
    table.lock().network.streams.insert(number, stream);
    let _open = Open(Arc::clone(&table), number);
    let take = |message: RelayMessage| {
        let (mut table, has_links) = (table.lock(), message.links.is_some());
        let stream = table.network.streams.get_mut(&number);
        if let Some(batch) = stream.and_then(|open| open.take(message)) {
            table.take_from_relay(number, batch);
        }
        if has_links {
            table.network.streams_changed.notify_one();
            table.renew_paths();
        }
    };
    let heartbeat = || -> Result<(), Status> {
        table.lock().heartbeat(number);
        Ok(())
    };
    tokio::select! {
        status = receive(incoming, take, heartbeat) => status,
        never = read_channels(&table, number, &url) => never,
    }
}

//! Paths to the nodes of peers with `relay`, between nodes and VMs that come by the entry point, and in a cluster with `relay.servers`.
//! The forwarder, a process of its own, probes and chooses them.
//! This task starts and feeds it, replaces it if it hangs, and gives the devices the chosen endpoints.

pub(super) mod hung;
mod route;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::SocketAddr;
use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant, SystemTime};

use anyhow::Context as _;
use clustermesh_conditions::catalogue::wireguard::{
    ENTRY_POINT_HIDES_REPLICAS, FORWARDER_DOWN, RELAY_PATHS_FAIL, RELAY_UNREACHABLE,
    WIREGUARD_BLOCKED,
};
use clustermesh_ebpf::abi::{CONTROL_MARK, WIREGUARD_MARK};
use clustermesh_encryption::close_range::close_inherited;
use clustermesh_encryption_core::key::PublicKey;
use clustermesh_encryption_core::message::TRANSPORT_OVERHEAD_BYTES;
use clustermesh_node_core::encryption::trickle::Trickle;
use clustermesh_node_core::encryption::unanswered::{Unanswered, is_traffic};
use clustermesh_node_core::health::reachability::NodeName;
use clustermesh_process::clock::since_epoch;
use clustermesh_process::feed::{Entries, Feed};
use clustermesh_process::{Drain, Stopwatch};
use clustermesh_relay::forwarder::feed::{
    Chosen, Device, Event, Item, Keys, SETTINGS, SOCKET, Settings,
};
use clustermesh_relay::forwarder::{self, Arguments};
use futures_util::FutureExt as _;
use tokio::process::{Child, Command};
use tokio::sync::Notify;
use tracing::debug;

use super::EncryptionFeature;
use super::devices::{DEVICE_NAMES, Encryption};
use super::peers::has_session;
use super::report::{RelayablePeer, is_relayed};
use crate::base::program::own_file;
use crate::base::root_socket::listen_for_root;
use crate::base::ticks;
use crate::contract::node::Node;

const POLL_EVERY: Duration = Duration::from_secs(1);
/// A running forwarder finds a new agent within this time.
const RECONNECTS_WITHIN: Duration = Duration::from_secs(1);
/// After so many polls without a report, the forwarder counts as hung.
const SILENT_POLLS_MAX: u32 = 5;
/// After so many it is killed. Polls stand still while the machine or this agent does, which a clock would not.
const HUNG_POLLS_MAX: u32 = 15;
/// A pair of devices counts as busy for so long after its last datagram.
const BUSY_FOR: Duration = Duration::from_secs(3);
/// The routes to all peers are checked after this time for each of them, within [`ROUTE_PAUSES`].
const ROUTE_PAUSE_PER_PEER: Duration = Duration::from_millis(100);
const ROUTE_PAUSES: [Duration; 2] = [Duration::from_secs(1), Duration::from_secs(30)];
const NO_FORWARDER: &str =
    "the forwarder is not running, or hangs, so relayed peers and VMs have no paths";

/// Runs this process as the forwarder. Call it before any file is open.
///
/// # Errors
/// As [`forwarder::run`].
pub fn forward(arguments: Arguments) -> anyhow::Result<()> {
    if arguments.detached {
        close_inherited().context("files of the agent")?;
        nix::unistd::setsid().context("setsid")?;
    }
    forwarder::run(arguments)
}

/// Names the relayed peers to which this node does not encrypt.
pub(super) fn plaintext_warning(node: &Node) -> Option<String> {
    let settings = node.config.encryption.for_model();
    let mut peers = node.signals.relayed_peers.borrow().clone()?;
    peers.retain(|peer| !settings.covers(peer, false));
    (!peers.is_empty()).then(|| {
        format!(
            "traffic to {} is not encrypted, so it cannot use the relay: check encryption.mode and [encryption.clusters]",
            peers.join(", ")
        )
    })
}

pub(super) fn start(feature: Arc<EncryptionFeature>, drain: &Drain) -> anyhow::Result<()> {
    let socket = feature.node.config.run_dir.join(SOCKET);
    let listener = listen_for_root("the forwarder's socket", &socket)?;
    let (feed, moved) = (Feed::default(), Arc::new(Notify::new()));
    let silent_polls = Arc::new(AtomicU32::new(0));
    let task = Task {
        silent_polls: Arc::clone(&silent_polls),
        feature: Arc::clone(&feature),
        feed: feed.clone(),
        known: HashMap::new(),
        clock: Stopwatch::start(),
        child: None,
        start_at: Instant::now() + RECONNECTS_WITHIN,
    };
    let (run, ending) = (task.run(Arc::clone(&moved)), drain.clone());
    let serve = feed.serve(listener, move |event| {
        silent_polls.store(0, Ordering::Relaxed);
        take(&feature, &moved, event);
    });
    drain.spawn("paths", async move {
        tokio::select! {
            () = ending.draining() => {}
            () = serve => {}
            () = run => {}
        }
    });
    Ok(())
}

fn take(feature: &EncryptionFeature, moved: &Notify, event: Event) {
    let (key, chosen) = match event {
        Event::Counted(counts) => return feature.relay_metrics.add(counts),
        Event::RelayFaults(faults) => {
            let raise = |(node, cause): (String, String)| {
                RELAY_UNREACHABLE.raise(format!("relay {node}"), cause)
            };
            return feature
                .findings
                .replace(RELAY_UNREACHABLE.code, faults.into_iter().map(raise));
        }
        Event::Replicas { reached, running } => {
            let cause = (reached < running)
                .then(|| format!("the entry point leads to only {reached} of {running} replicas"));
            return feature.findings.set(&ENTRY_POINT_HIDES_REPLICAS, cause);
        }
        Event::Path(key, chosen) => (PublicKey::from_base64(&key), chosen),
    };
    let (Some(devices), Ok(key)) = (&feature.devices, key) else {
        return;
    };
    let paths = &mut devices.lock().report.paths;
    let before = paths
        .remove(&key)
        .map(|path| (path.endpoint, path.is_narrow));
    if let Some(chosen) = chosen {
        if before != Some((chosen.endpoint, chosen.is_narrow)) {
            debug!(%key, ?chosen, "a peer's node has a new path");
            moved.notify_one();
        }
        paths.insert(key, chosen);
    }
}

fn is_on_loopback(peer: &RelayablePeer) -> bool {
    peer.status.endpoint.as_ref().is_some_and(is_relayed)
}

/// A device of a peer's node.
struct Known {
    node: NodeName,
    /// The epoch of the own key that `keys` are of.
    own_epoch: u32,
    keys: Keys,
    bytes: (u64, u64),
    busy_until: Instant,
    /// Its node is neither in use nor in doubt.
    is_resting: bool,
    trickle: Trickle,
    unanswered: Unanswered,
    /// The device can send to its endpoint, and the time of the next check.
    has_route: (bool, Instant),
}

struct Task {
    silent_polls: Arc<AtomicU32>,
    feature: Arc<EncryptionFeature>,
    feed: Feed<Item>,
    known: HashMap<PublicKey, Known>,
    clock: Stopwatch,
    child: Option<Child>,
    start_at: Instant,
}

impl Task {
    async fn run(mut self, moved: Arc<Notify>) {
        let mut relayed = self.feature.node.signals.relayed_peers.subscribe();
        let mut own = self.feature.signals.has_relayed_nodes.subscribe();
        let mut active = self.feature.node.signals.active_nodes.subscribe();
        let mut polls = ticks::every(POLL_EVERY);
        let mut is_idle = false;
        loop {
            tokio::select! {
                () = polls.tick(), if !is_idle => {
                    self.silent_polls.fetch_add(1, Ordering::Relaxed);
                }
                () = moved.notified() => {}
                Ok(()) = active.changed(), if !is_idle => {
                    // A poll is soon enough for the start of a rest.
                    if !self.has_ended_rest() {
                        continue;
                    }
                }
                Ok(()) = own.changed() => {}
                Ok(()) = relayed.changed() => {
                    self.feature.node.inputs.report_again();
                }
            }
            let clusters = relayed.borrow().clone();
            let passed = tokio::task::block_in_place(|| self.pass(clusters));
            is_idle = matches!(passed, Ok(true));
            self.feature.findings.note(
                &RELAY_PATHS_FAIL,
                &passed,
                "cannot choose paths to the nodes of peers",
            );
        }
    }

    fn has_ended_rest(&self) -> bool {
        let active = self.feature.node.signals.active_nodes.borrow();
        let mut resting = self.known.values().filter(|known| known.is_resting);
        resting.any(|known| active.as_ref().is_some_and(|of| of.contains(&known.node)))
    }

    /// Returns true if there is nothing to do until the relayed peers or nodes change.
    fn pass(&mut self, clusters: Option<Vec<String>>) -> anyhow::Result<bool> {
        let Some(devices) = self.feature.devices.clone() else {
            self.feed.publish(Entries::new()).now_or_never();
            return Ok(true);
        };
        let report = devices.report();
        // Until then, a running forwarder keeps what the last agent gave it.
        let Some(clusters) = clusters.filter(|_| report.is_listed) else {
            // One without settings sends no reports.
            self.silent_polls.store(0, Ordering::Relaxed);
            return Ok(false);
        };
        let uses_servers = !clusters.is_empty() || report.census.relayed > 0;
        let settings = self.settings(uses_servers);
        let has_node_relays = !settings.node_relays.is_empty();
        let is_idle = !uses_servers && !has_node_relays;
        let (peers, others): (Vec<_>, Vec<_>) =
            report.relayable_peers().into_iter().partition(|peer| {
                peer.is_relayed
                    || (has_node_relays && self.uses_node_relays(peer))
                    || clusters.iter().any(|name| **name == *peer.cluster)
            });
        let mut entries = self.entries(&devices, &peers);
        if !is_idle {
            entries.insert(SETTINGS.to_owned(), Item::Settings(settings).into());
        }
        // Endpoints must not wait for the confirmation.
        self.feed.publish(entries).now_or_never();
        let is_served = *self.feed.serving().borrow();
        let is_silent = self.silent_polls.load(Ordering::Relaxed) > SILENT_POLLS_MAX;
        if is_silent || !has_node_relays {
            self.feature.findings.set(&RELAY_UNREACHABLE, None);
        }
        if is_silent || is_idle {
            self.feature.findings.set(&ENTRY_POINT_HIDES_REPLICAS, None);
        }
        let lacks_forwarder = (!is_served || is_silent) && !is_idle;
        self.feature.findings.set(
            &FORWARDER_DOWN,
            lacks_forwarder.then(|| NO_FORWARDER.to_owned()),
        );
        let paths = {
            let report = &mut devices.lock().report;
            report.paths.retain(|key, _| self.known.contains_key(key));
            (report.relayed, report.lacks_forwarder) = (clusters, lacks_forwarder);
            report.paths.clone()
        };
        let filtered = peers
            .iter()
            .filter(|peer| paths.get(&peer.key).is_some_and(|path| path.is_filtered));
        let filtered =
            BTreeSet::from_iter(filtered.map(|peer| format!("{}/{}", peer.cluster, peer.node)));
        self.feature.findings.set(
            &WIREGUARD_BLOCKED,
            super::conditions::filtered(&Vec::from_iter(filtered)),
        );
        let narrow: BTreeSet<NodeName> = peers
            .iter()
            .filter(|peer| paths.get(&peer.key).is_some_and(|path| path.is_narrow))
            .map(|peer| NodeName {
                cluster: Box::from(&*peer.cluster),
                node: Box::from(&*peer.node),
            })
            .collect();
        let published = &self.feature.node.signals.narrow_paths;
        if *published.borrow() != narrow {
            published.send_replace(narrow);
        }
        for peer in &peers {
            let wanted = self.endpoint_for(peer, paths.get(&peer.key), is_silent);
            if let Some(wanted) = wanted.filter(|wanted| peer.status.endpoint != Some(*wanted)) {
                devices.send_to(&peer.key, wanted)?;
            }
        }
        // An earlier setting may have left them on a relay.
        let mut is_clean = true;
        for peer in others {
            if let Some(direct) = peer.direct.filter(|_| is_on_loopback(&peer)) {
                devices.send_to(&peer.key, direct)?;
                is_clean = false;
            }
        }
        if is_idle {
            self.silent_polls.store(0, Ordering::Relaxed);
        } else {
            self.end_hung_forwarder()?;
        }
        if !is_served && !is_idle {
            self.start_forwarder()?;
        }
        Ok(is_idle && is_clean && !self.has_child())
    }

    /// Whether the peer's relays are those of `relay.servers`, if there are any.
    fn uses_node_relays(&self, peer: &RelayablePeer) -> bool {
        !peer.is_relayed && *peer.cluster == *self.feature.node.config.cluster
    }

    /// Returns `None` if the device may stay where it has last heard the peer. `is_silent` says that the forwarder is.
    fn endpoint_for(
        &self,
        peer: &RelayablePeer,
        chosen: Option<&Chosen>,
        is_silent: bool,
    ) -> Option<SocketAddr> {
        if !self.uses_node_relays(peer) {
            return Some(chosen?.endpoint);
        }
        // Most of these pairs have a direct path, which must not depend on the forwarder.
        if is_silent {
            return peer.direct.filter(|_| is_on_loopback(peer));
        }
        let (chosen, known) = (chosen?, self.known.get(&peer.key)?);
        let has_session = has_session(&peer.status, since_epoch(SystemTime::now()));
        let is_stalled = known
            .unanswered
            .is_stalled(known.bytes, has_session, known.has_route.0);
        // A port on loopback may be that of an earlier agent or forwarder.
        let must_move = is_on_loopback(peer) || is_stalled;
        (!chosen.kind.is_empty() || must_move).then_some(chosen.endpoint)
    }

    fn entries(&mut self, devices: &Encryption, peers: &[RelayablePeer]) -> Entries<Item> {
        let (own_devices, now) = (devices.devices(), Instant::now());
        let (mut before, mut entries) = (std::mem::take(&mut self.known), Entries::new());
        let model = self.feature.node.reconciler.snapshot();
        let route_pause = ROUTE_PAUSE_PER_PEER * u32::try_from(peers.len()).unwrap_or(u32::MAX);
        let route_pause = route_pause.clamp(ROUTE_PAUSES[0], ROUTE_PAUSES[1]);
        for peer in peers {
            let Some(own) = own_devices
                .iter()
                .find(|own| own.key.epoch == peer.own_epoch)
            else {
                continue;
            };
            let bytes = (peer.status.rx_bytes, peer.status.tx_bytes);
            let known = before.remove(&peer.key);
            let known = known.filter(|known| known.own_epoch == peer.own_epoch);
            let mut known = known.unwrap_or_else(|| Known {
                node: NodeName::new(&peer.cluster, &peer.node),
                own_epoch: peer.own_epoch,
                keys: Keys::agree(own.key.private.bytes(), &peer.key.0),
                bytes,
                busy_until: now,
                is_resting: false,
                trickle: Trickle::default(),
                unanswered: Unanswered::default(),
                has_route: (true, now),
            });
            let uses_node_relays = self.uses_node_relays(peer);
            if now >= known.has_route.1 {
                let has_route =
                    is_on_loopback(peer) || peer.status.endpoint.is_some_and(route::has_route);
                known.has_route = (has_route, now + route_pause);
                // The forwarder leaves a path only after probes, and those follow traffic, which no counter shows now.
                let may_have_path = bytes.0 > 0 || !(peer.is_relayed || uses_node_relays);
                if !has_route && may_have_path && peer.status.endpoint.is_some() {
                    known.busy_until = now + BUSY_FOR;
                }
            }
            let signals = &self.feature.node.signals;
            let is_resting = signals.is_resting(&peer.cluster, &peer.node);
            // The path may have failed during the rest, and the counters show traffic only later.
            if std::mem::replace(&mut known.is_resting, is_resting) && !is_resting {
                known.busy_until = now + BUSY_FOR;
            }
            if known.bytes != bytes {
                let is_dead = model
                    .as_ref()
                    .is_some_and(|model| model.is_dead_node(&peer.cluster, &peer.node));
                known
                    .unanswered
                    .note(known.bytes, bytes, is_dead, self.clock.now_ms());
                let is_exceeded =
                    known
                        .trickle
                        .is_exceeded(known.bytes, bytes, self.clock.now_ms());
                // A node behind NAT sends keepalives to all members, which must start no search.
                if is_exceeded || (!is_resting && is_traffic(known.bytes, bytes)) {
                    known.busy_until = now + BUSY_FOR;
                }
                known.bytes = bytes;
            }
            let device = Device {
                cluster: peer.cluster.to_string(),
                node: peer.node.to_string(),
                port: peer.port,
                own_port: own.port,
                keys: known.keys.clone(),
                direct: peer.direct,
                is_busy: now < known.busy_until,
                is_resting: is_resting && now >= known.busy_until,
                unanswered_bytes: known.unanswered.bytes(),
                is_on_demand: peer.is_relayed,
                uses_node_relays,
            };
            entries.insert(peer.key.to_string(), Item::Device(device).into());
            self.known.insert(peer.key, known);
        }
        entries
    }

    fn settings(&self, uses_servers: bool) -> Settings {
        let (config, signals) = (&self.feature.node.config, &self.feature.node.signals);
        let (client, port) = (config.client(), config.encryption.port);
        let moved = signals.server_endpoints.borrow().clone();
        let mtu = signals.underlay.borrow().wireguard_mtu as usize;
        let model = self.feature.node.reconciler.snapshot();
        let is_entry_point = model.is_some_and(|model| model.is_relayed());
        Settings {
            cluster: config.cluster.clone(),
            node_relays: if is_entry_point {
                BTreeMap::new()
            } else {
                config.relay.servers.clone()
            },
            servers: if uses_servers {
                moved.unwrap_or(client.endpoints)
            } else {
                Vec::new()
            },
            is_entry_point,
            server_name: client.server_name,
            proxy: config.server.proxy(),
            tls: config.tls_files().map(|tls| [tls.ca, tls.cert, tls.key]),
            interfaces: DEVICE_NAMES.map(str::to_owned).into(),
            ports: [port, port.saturating_add(1)],
            mark: WIREGUARD_MARK,
            control_mark: config.machine.as_ref().map_or(0, |_| CONTROL_MARK),
            probe_bytes: mtu + TRANSPORT_OVERHEAD_BYTES,
            can_narrow: config.path_probe_seconds != 0,
            // Only TCP to the servers stays outside node encryption and a VM's policies.
            has_channels: !config.encryption.nodes && config.machine.is_none(),
            public_address: config.encryption.public_address.parse().ok(),
        }
    }

    fn has_child(&mut self) -> bool {
        self.child
            .take_if(|child| !matches!(child.try_wait(), Ok(None)));
        self.child.is_some()
    }

    /// A later pass starts the next one. The kubelet replaces a forwarder that has a pod of its own.
    fn end_hung_forwarder(&mut self) -> anyhow::Result<()> {
        let config = &self.feature.node.config;
        if !config.encryption.start_forwarder
            || self.silent_polls.load(Ordering::Relaxed) <= HUNG_POLLS_MAX
        {
            return Ok(());
        }
        // The successor gets time to start, and counts as missing until it reports.
        self.silent_polls
            .store(SILENT_POLLS_MAX + 1, Ordering::Relaxed);
        let killed = hung::kill_forwarder(&config.run_dir);
        if let Some(child) = &mut self.child {
            // It may hang before it has a socket. An error means that it has ended.
            let _ = child.start_kill();
        }
        killed.context("cannot end the hung forwarder")
    }

    fn start_forwarder(&mut self) -> anyhow::Result<()> {
        let is_due = !self.has_child() && Instant::now() >= self.start_at;
        let config = &self.feature.node.config;
        if is_due && config.encryption.start_forwarder {
            let mut command = Command::new(own_file());
            command
                .args(["forwarder", "--detached", "--run-dir"])
                .arg(&config.run_dir);
            let started = command.stdin(Stdio::null()).stdout(Stdio::null()).spawn();
            self.child = Some(started.context("cannot start the forwarder")?);
        }
        Ok(())
    }
}

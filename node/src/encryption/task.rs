//! Keeps keys and devices in step with the records, in rounds. A failed step is tried again in the next round.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use clustermesh_conditions::catalogue::wireguard::{
    ENCRYPTION_CLUSTER_UNKNOWN, HOST_TRAFFIC_DROPPED, KEY_ROTATION_OVERDUE, NEXT_KEY_UNANSWERED,
    NO_HANDSHAKE, STRICT_MODE_INCOMPLETE, WIREGUARD_FAILS,
};
use clustermesh_encryption::{Backend, DeviceError};
use clustermesh_encryption_core::key::PublicKey;
use clustermesh_node_core::encryption::census::Census;
use clustermesh_node_core::encryption::lockout::{Lockouts, Restarts};
use clustermesh_node_core::health::reachability::SMALL_MESH_NODES_MAX;
use clustermesh_node_core::records::WireguardKey;
use clustermesh_node_core::{Observation, Protection, Snapshot, WireguardPeer};
use clustermesh_process::clock::Stopwatch;
use clustermesh_process::{Drain, memory};
use clustermesh_rpc::v1::EncryptionReport;
use nix::net::if_::if_nametoindex;
use tracing::{info, warn};

use super::change::KeyChange;
use super::devices::{Encryption, OpenDevice, SILENT_MAX, name_of};
use super::nat_endpoints::NatEndpoints;
use super::{EncryptionFeature, conditions, link, peers};
use crate::base::ticks;
use crate::contract::inputs::Input;

/// Interval of rounds while a node is in use or anything changes, and while neither is the case.
const POLL_EVERY: Duration = Duration::from_secs(1);
const QUIET_POLL_EVERY: Duration = Duration::from_secs(5);
/// The same while a pair goes on in clear until its first handshake. A rebooted node refuses clear text at once.
const HANDSHAKE_POLL_EVERY: Duration = Duration::from_millis(50);
/// After that handshake, the other end has so long to see it too. Then its clear text is refused.
const SWITCH_TIME: Duration = Duration::from_secs(3);
/// A large mesh spends one part in so many of its time on reading the devices: the kernel's can only list all peers.
const POLL_SHARE: u32 = 300;
/// The same while keys change, or relays depend on the readings.
const BUSY_POLL_SHARE: u32 = 10;
const POLL_PAUSE_MAX: Duration = Duration::from_secs(60);
/// Interval at which a small mesh compares the kernel's devices with the records. Network managers may change them.
const COMPARE_EVERY: Duration = Duration::from_secs(4);
/// Time limit for the eBPF programs of a new device. After it the device gets its peers in any case.
const PROGRAMS_WAIT: Duration = Duration::from_secs(2);
/// A round trip that has changed by a millisecond and a tenth causes a report, at most this often.
const ROUND_TRIPS_EVERY: Duration = Duration::from_secs(15);
/// Changes of records within this time are handled together.
const GATHER: Duration = Duration::from_millis(10);
/// Time from a large batch of changes until free memory goes back to the system. That walks the whole heap, and a rotation
/// brings many batches.
const GIVE_BACK_AFTER: Duration = Duration::from_secs(10);

/// Keeps the devices in step with the records until the drain.
pub async fn run(
    feature: Arc<EncryptionFeature>,
    encryption: Arc<Encryption>,
    mut input: Input,
    drain: Drain,
) {
    let mut underlay = feature.node.signals.underlay.subscribe();
    let mut active = feature.node.signals.active_nodes.subscribe();
    let mut polls = ticks::after_changes(POLL_EVERY).with_backstop(QUIET_POLL_EVERY);
    let changed = feature.signals.changed.clone();
    let mut task = Task {
        change: KeyChange::new(feature.node.clone(), Arc::clone(&encryption), changed),
        nat_endpoints: NatEndpoints::read(&feature.node.config.state_dir),
        feature,
        encryption,
        seen: None,
        watched: Vec::new(),
        is_large: false,
        poll_at: Instant::now(),
        give_back_at: None,
        configured: None,
        compared_at: Instant::now(),
        has_failed: false,
        reported: EncryptionReport::default(),
        reported_at: Instant::now(),
        silent: None,
        awaits_handshake: false,
        waited_at: BTreeMap::new(),
        lockouts: Lockouts::default(),
        restarts: Restarts::default(),
        clock: Stopwatch::start(),
    };
    loop {
        let is_tick = tokio::select! {
            () = polls.tick() => true,
            () = tokio::time::sleep(HANDSHAKE_POLL_EVERY), if task.awaits_handshake && !task.has_failed => true,
            () = input.changed() => {
                tokio::time::sleep(GATHER).await;
                false
            }
            Ok(()) = underlay.changed() => true,
            Ok(()) = active.changed() => {
                polls.stay_awake_if(task.needs_readings());
                continue;
            }
            () = drain.draining() => return,
        };
        let checks = is_tick || task.seen.is_none() || task.has_failed;
        let ended = task.round(&mut input, checks).await;
        task.note_fault(ended);
        if checks {
            task.find_conditions();
            task.report_to_server();
        }
        polls.stay_awake_if(task.needs_readings());
    }
}

/// The only task that changes the devices, apart from the endpoints that `paths` chooses.
struct Task {
    feature: Arc<EncryptionFeature>,
    encryption: Arc<Encryption>,
    /// Peers that the devices were last given, and whether all records were known then. A large mesh has `seen` in their place.
    configured: Option<(Vec<WireguardPeer>, bool)>,
    compared_at: Instant,
    seen: Option<Snapshot>,
    /// The clusters whose nodes may use a relay.
    watched: Vec<String>,
    is_large: bool,
    poll_at: Instant,
    give_back_at: Option<Instant>,
    change: KeyChange,
    nat_endpoints: NatEndpoints,
    lockouts: Lockouts,
    restarts: Restarts,
    clock: Stopwatch,
    has_failed: bool,
    reported: EncryptionReport,
    reported_at: Instant,
    /// Slot of a device that gives no answer, and since when.
    silent: Option<(usize, Instant)>,
    awaits_handshake: bool,
    /// The last time at which each peer has awaited its first handshake, within [`SWITCH_TIME`].
    waited_at: BTreeMap<WireguardKey, Instant>,
}

impl Task {
    /// Returns whether the devices must be read often. The slow probes of resting nodes call for no readings.
    fn needs_readings(&self) -> bool {
        let signals = &self.feature.node.signals;
        let active = signals.active_nodes.borrow();
        let is_used = active.as_ref().is_none_or(|active| !active.is_empty());
        drop(active);
        is_used
            || self.has_failed
            || !*signals.connected.borrow()
            || self.encryption.ifindexes().len() > 1
            || self.restarts.has_suspects()
            || !self.waited_at.is_empty()
    }

    /// Notes the peers that go on in clear until their first handshake.
    fn note_waiting(&mut self, peers: &[WireguardPeer]) {
        let waiting = peers
            .iter()
            .filter(|peer| peer.is_held_open && peer.protection == Protection::Clear);
        self.awaits_handshake = waiting.clone().next().is_some();
        let now = Instant::now();
        self.waited_at
            .extend(waiting.map(|peer| (peer.key.key, now)));
    }

    fn note_fault(&mut self, outcome: anyhow::Result<()>) {
        self.has_failed = outcome.is_err();
        let cause = outcome.err().map(|error| format!("{error:#}"));
        self.feature.findings.set(&WIREGUARD_FAILS, cause);
    }

    /// While records are being listed, the conditions about them stay as they are.
    fn find_conditions(&self) {
        let findings = &self.feature.findings;
        let settings = &self.feature.node.config.encryption;
        let ports = [settings.port, settings.port.saturating_add(1)];
        let unanswered = self.encryption.lock().report.unanswered(Instant::now());
        let unreached = conditions::unreached(self.change.unreached(), ports);
        let unguarded = conditions::unguarded(&self.feature.signals.unguarded.borrow());
        findings.set(&NO_HANDSHAKE, conditions::unanswered(&unanswered, ports));
        findings.set(&NEXT_KEY_UNANSWERED, unreached);
        findings.set(
            &KEY_ROTATION_OVERDUE,
            conditions::overdue(self.change.overdue()),
        );
        findings.set(&STRICT_MODE_INCOMPLETE, unguarded);
        self.feature.node.reconciler.read(|model| {
            let names = settings.clusters.keys();
            let unknown = names.filter(|name| model.has_cluster(name) == Some(false));
            let unknown: Vec<String> = unknown.cloned().collect();
            findings.set(
                &ENCRYPTION_CLUSTER_UNKNOWN,
                conditions::unknown_clusters(&unknown),
            );
            let is_refused = settings.strict && settings.nodes;
            let in_clear = is_refused.then(|| model.hosts_in_clear());
            let in_clear = conditions::hosts_in_clear(&in_clear.unwrap_or_default());
            findings.set(&HOST_TRAFFIC_DROPPED, in_clear);
        });
    }

    /// Makes the session report how packets travel, if that has changed.
    fn report_to_server(&mut self) {
        let node = &self.feature.node;
        let round_trips = node.signals.round_trips.borrow().clone();
        self.encryption.lock().report.round_trips = round_trips;
        let report = self.encryption.report();
        let relayed = i64::try_from(report.relayed_devices()).unwrap_or(i64::MAX);
        self.feature.relay_metrics.peers.set(relayed);
        let mut summary = report.summary(&node.config.cluster);
        let is_due = self.reported_at.elapsed() >= ROUND_TRIPS_EVERY;
        for (path, before) in summary.paths.iter_mut().zip(&self.reported.paths) {
            let (new, old) = (path.round_trip_micros, before.round_trip_micros);
            if old != 0 && !(is_due && new.abs_diff(old) > 1_000 + old / 10) {
                path.round_trip_micros = old;
            }
        }
        // A large mesh counts only the nodes with a session, and those change all the time.
        if self.is_large && !is_due {
            summary.paths.clone_from(&self.reported.paths);
        }
        if summary != self.reported {
            (self.reported, self.reported_at) =
                (report.summary(&node.config.cluster), Instant::now());
            self.feature.node.inputs.report_again();
        }
    }

    /// Without `checks`, it only passes on changed peers.
    async fn round(&mut self, input: &mut Input, checks: bool) -> anyhow::Result<()> {
        let pass = input.begin();
        let polls = checks
            && (!self.is_large || self.restarts.has_suspects() || Instant::now() >= self.poll_at);
        if checks {
            self.revive(polls || self.has_failed).await?;
        }
        let now = self.feature.node.reconciler.read(Snapshot::clone);
        tokio::task::block_in_place(|| self.follow(now.as_ref(), polls))?;
        // The peers are in the devices, and the maps lead there. A key rotation may take days, so the revision does not
        // wait for it.
        if now.is_some() && !self.feature.node.reconciler.has_missed() {
            input.finish(pass);
        }
        if !checks {
            return Ok(());
        }
        if let Ok(age_ms) = self.change.key_age_ms() {
            let metric = &self.feature.device_metrics.key_age_seconds;
            metric.set(i64::try_from(age_ms / 1_000).unwrap_or(i64::MAX));
        }
        let is_settled = self.configured.as_ref().map(|(_, is_settled)| *is_settled);
        let ended = self.change.step(is_settled, self.is_large).await;
        if self.change.take_changed() {
            (self.configured, self.seen) = (None, None);
        }
        ended
    }

    /// Gives the devices their peers, tells the model the devices' state, and makes the kernel follow.
    fn follow(&mut self, now: Option<&Snapshot>, polls: bool) -> anyhow::Result<()> {
        self.awaits_handshake = false;
        let handled = match now {
            Some(now) => self.give_peers(now)?,
            None => {
                // While keys change, each node is two peers.
                self.is_large |= self.encryption.state().peers.len() > 2 * SMALL_MESH_NODES_MAX;
                (self.is_large && (self.configured.is_some() || !polls)).then_some(0)
            }
        };
        let has_relayed = self.encryption.lock().report.census.relayed > 0;
        let signal = &self.feature.signals.has_relayed_nodes;
        signal.send_if_modified(|held| std::mem::replace(held, has_relayed) != has_relayed);
        if polls || handled.is_none() {
            self.poll(now, handled.is_none())?;
        }
        self.waited_at.retain(|_, at| at.elapsed() < SWITCH_TIME);
        let mut state = self.encryption.state();
        state.switching = self.waited_at.keys().copied().collect();
        self.feature
            .node
            .reconciler
            .observe(Observation::Wireguard(state));
        // After an error, or during a listing, it is `None`. The next round with records then compares everything.
        self.seen = now.filter(|_| self.is_large).cloned();
        if handled.is_some_and(|count| count > SMALL_MESH_NODES_MAX) && self.give_back_at.is_none()
        {
            self.give_back_at = Some(Instant::now() + GIVE_BACK_AFTER);
        }
        let due = self.give_back_at.take_if(|at| *at <= Instant::now());
        if due.is_some() || (self.is_large && handled.is_none()) {
            memory::give_back();
        }
        Ok(())
    }

    /// Returns the number of changed peers; `None` if it has compared all.
    fn give_peers(&mut self, now: &Snapshot) -> anyhow::Result<Option<usize>> {
        let feature = Arc::clone(&self.feature);
        let (config, is_settled) = (&feature.node.config, now.is_trusted());
        let mut watched = feature
            .node
            .signals
            .relayed_peers
            .borrow()
            .clone()
            .unwrap_or_default();
        let watches_own =
            !config.relay.servers.is_empty() || *feature.signals.has_relayed_nodes.borrow();
        watched.extend(watches_own.then(|| config.cluster.clone()));
        let seen = self
            .seen
            .take()
            .filter(|seen| seen.is_trusted() == is_settled && self.watched == watched);
        if let Some([old, new]) = seen.and_then(|seen| now.wireguard_nodes_since(&seen)) {
            self.encryption
                .change_peers(&old.peers, &new.peers, is_settled)?;
            self.encryption
                .note_restarts(&mut self.restarts, Some(&old.peers), &new.peers);
            let census = &mut self.encryption.lock().report.census;
            census.count(&old, &config.cluster, false);
            census.count(&new, &config.cluster, true);
            return Ok(Some(new.peers.len()));
        }
        if self.is_large || now.is_large_mesh() {
            self.configured = None;
        }
        (self.is_large, self.watched) = (now.is_large_mesh(), watched);
        let (nodes, mut census) = (now.wireguard_nodes(), Census::default());
        self.note_waiting(&nodes.peers);
        self.configure(&nodes.peers, is_settled)?;
        self.encryption
            .note_restarts(&mut self.restarts, None, &nodes.peers);
        census.count(&nodes, &config.cluster, true);
        let report = &mut self.encryption.lock().report;
        report.census = census;
        if !self.is_large {
            report.set_nodes(nodes);
        }
        Ok(None)
    }

    /// Reads the devices into the report and the metrics.
    fn poll(&mut self, now: Option<&Snapshot>, is_whole: bool) -> anyhow::Result<()> {
        let (begun, large) = (Instant::now(), now.filter(|_| self.is_large));
        let is_watched = |key: &PublicKey| {
            large.is_none_or(|now| {
                self.watched
                    .iter()
                    .any(|cluster| now.holders_of(&key.0).any(|(of, _)| of == cluster))
            })
        };
        self.encryption.poll(is_whole, is_watched)?;
        let is_busy = (is_whole && now.is_some())
            || !self.watched.is_empty()
            || self.encryption.ifindexes().len() > 1;
        self.poll_at = begun
            + POLL_PAUSE_MAX
                .min(begun.elapsed() * if is_busy { BUSY_POLL_SHARE } else { POLL_SHARE });
        {
            let report = &mut self.encryption.lock().report;
            if let Some(now) = large {
                let peers = report
                    .devices
                    .iter()
                    .flat_map(|device| &device.status.peers);
                report.set_nodes(now.wireguard_nodes_with(peers.map(|(key, _)| key.0)));
            } else {
                report.read_sent(&self.feature.node.maps)?;
            }
            report.publish(&self.feature.device_metrics, !self.is_large);
            let is_settled = matches!(self.configured, Some((_, true)));
            self.nat_endpoints.note(report, is_settled);
        }
        self.nat_endpoints.save();
        if large.is_some() {
            self.encryption.greet_next()?;
        }
        let ended = self.encryption.end_lockouts(
            &mut self.lockouts,
            &mut self.restarts,
            self.clock.now_ms(),
        );
        // A peer may be missing now.
        ended.inspect_err(|_| self.configured = None)?;
        Ok(())
    }

    fn configure(&mut self, wanted: &[WireguardPeer], is_settled: bool) -> anyhow::Result<()> {
        let is_same = self.configured.as_ref().is_some_and(|(peers, settled)| {
            *settled == is_settled && peers::are_same_to_a_device(peers, wanted)
        });
        let is_kernel = self.encryption.backend == Backend::Kernel;
        if is_same && !(is_kernel && self.compared_at.elapsed() >= COMPARE_EVERY) {
            return Ok(());
        }
        self.compared_at = Instant::now();
        let steps =
            self.encryption
                .configure(wanted, &self.nat_endpoints, is_settled, self.is_large)?;
        if steps > 0 {
            info!(
                steps,
                peers = wanted.len(),
                "peers of the WireGuard devices changed"
            );
        }
        if is_same {
            return Ok(());
        }
        self.feature.device_metrics.clear_peers();
        self.configured = Some((
            if self.is_large {
                Vec::new()
            } else {
                wanted.to_vec()
            },
            is_settled,
        ));
        Ok(())
    }

    /// Restarts devices that have ended, and those that have been silent for too long. Only a call that `asks` notices silence.
    async fn revive(&mut self, asks: bool) -> anyhow::Result<()> {
        for open in self.encryption.devices() {
            let slot = open.key.slot;
            let answer = asks.then(|| tokio::task::block_in_place(|| open.device.recent_status()));
            match answer.transpose() {
                Err(error @ DeviceError::Silent { .. }) => {
                    let since = match self.silent {
                        Some((silent, since)) if silent == slot => since,
                        _ => Instant::now(),
                    };
                    self.silent = Some((slot, since));
                    if since.elapsed() < SILENT_MAX {
                        return Err(error.into());
                    }
                    self.encryption.end_silent(slot)?;
                }
                Ok(_) if if_nametoindex(open.device.name()) == Ok(open.ifindex) => {
                    self.silent = self.silent.filter(|(silent, _)| *silent != slot);
                    self.keep_up(&open).await?;
                    continue;
                }
                _ => {}
            }
            self.replace(&open).await?;
            self.silent = None;
        }
        Ok(())
    }

    /// Sets an interface up again if another program has set it down, or if its MTU must change.
    async fn keep_up(&self, open: &OpenDevice) -> anyhow::Result<()> {
        let (handle, device) = (&self.encryption.netlink, open.device.name());
        let mtu = self.feature.node.signals.underlay.borrow().wireguard_mtu;
        let has_calico = self.encryption.has_calico;
        if !link::is_ready(handle, device, mtu, has_calico).await? {
            link::set_up(handle, device, mtu, has_calico).await?;
            info!(
                device,
                mtu, "the WireGuard device's interface is set up again"
            );
        }
        Ok(())
    }

    async fn replace(&mut self, ended: &Arc<OpenDevice>) -> anyhow::Result<()> {
        // This is logged only once, not with each attempt.
        if !self.has_failed {
            warn!(
                device = name_of(ended.key.slot),
                "the WireGuard device has ended, starting it again"
            );
        }
        let mtu = self.feature.node.signals.underlay.borrow().wireguard_mtu;
        let open = self.encryption.open(ended.key.clone(), mtu).await?;
        {
            let mut inner = self.encryption.lock();
            let mut places = inner.devices.iter_mut();
            if let Some(place) = places.find(|held| held.key == ended.key) {
                *place = Arc::new(open);
            }
            inner.given.clear();
        }
        (self.configured, self.seen) = (None, None);
        // The programs learn of the device first, because peers answer as soon as the device knows them.
        let _ = tokio::time::timeout(PROGRAMS_WAIT, self.feature.signals.until_attached()).await;
        Ok(())
    }
}

//! Keeps keys and devices in step with the records, in rounds. A failed step is tried again in the next round.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use clustermesh_api::v1::EncryptionReport;
use clustermesh_encryption::DeviceError;
use clustermesh_node_core::{Observation, WireguardPeer};
use clustermesh_process::{Drain, LastFault};
use nix::net::if_::if_nametoindex;
use tracing::{error, info, warn};

use super::change::KeyChange;
use super::devices::{Encryption, OpenDevice, SILENT_MAX, name_of};
use super::warnings::{self, Kind, Warnings};
use super::{EncryptionFeature, link, peers};
use crate::base::ticks;
use crate::contract::inputs::Input;

/// Interval of rounds when no record changes.
const POLL_EVERY: Duration = Duration::from_secs(1);
/// Time limit for the eBPF programs of a new device. After it the device gets its peers in any case.
const PROGRAMS_WAIT: Duration = Duration::from_secs(2);
/// A round trip that has changed by a millisecond and a tenth causes a report, at most this often.
const ROUND_TRIPS_EVERY: Duration = Duration::from_secs(15);
/// Changes of records within this time are handled together.
const GATHER: Duration = Duration::from_millis(10);

/// Keeps the devices in step with the records until the drain.
pub async fn run(
    feature: Arc<EncryptionFeature>,
    encryption: Arc<Encryption>,
    mut input: Input,
    drain: Drain,
) {
    let mut underlay = feature.node.signals.underlay.subscribe();
    let mut polls = ticks::every(POLL_EVERY);
    let changed = feature.signals.changed.clone();
    let mut task = Task {
        change: KeyChange::new(feature.node.clone(), Arc::clone(&encryption), changed),
        feature,
        encryption,
        configured: None,
        last_fault: LastFault::default(),
        reported: EncryptionReport::default(),
        reported_at: Instant::now(),
        silent: None,
        warnings: Warnings::default(),
    };
    loop {
        tokio::select! {
            () = polls.tick() => {}
            () = input.changed() => tokio::time::sleep(GATHER).await,
            Ok(()) = underlay.changed() => {}
            () = drain.draining() => return,
        }
        let ended = task.round(&mut input).await;
        task.note_fault(ended);
        task.note_warnings();
        task.report_to_server();
    }
}

/// The only task that changes the devices, apart from the endpoints that `relay` and `paths` choose.
struct Task {
    feature: Arc<EncryptionFeature>,
    encryption: Arc<Encryption>,
    /// Peers that the devices were last given, and whether all records were known then.
    configured: Option<(Vec<WireguardPeer>, bool)>,
    change: KeyChange,
    last_fault: LastFault,
    reported: EncryptionReport,
    reported_at: Instant,
    /// Slot of a device that gives no answer, and since when.
    silent: Option<(usize, Instant)>,
    warnings: Warnings,
}

impl Task {
    /// Reports the outcome of the last round in metric, status and log. Each fault is logged once.
    fn note_fault(&mut self, outcome: anyhow::Result<()>) {
        let metric = &self.feature.faults.encryption_fault;
        metric.set(i64::from(outcome.is_err()));
        match outcome {
            Ok(()) if self.last_fault.clear() => {
                info!("the WireGuard devices are as they should be again");
            }
            Err(error) if self.last_fault.raise(&error) => error!(
                fault = self.last_fault.current(),
                "the WireGuard devices are not as they should be, trying again"
            ),
            _ => return,
        }
        let fault = self.last_fault.current().unwrap_or_default();
        self.encryption.lock().report.fault = fault.to_owned();
    }

    /// Reports warnings for the operator in metric, status and log. While records are being listed, warnings about them
    /// stay as they are.
    fn note_warnings(&mut self) {
        let settings = &self.feature.node.config.encryption;
        let ports = [settings.port, settings.port.saturating_add(1)];
        let unanswered = self.encryption.lock().report.unanswered(Instant::now());
        let unreached = warnings::unreached(self.change.unreached(), ports);
        let unguarded = warnings::unguarded(&self.feature.signals.unguarded.borrow());
        let mut found = vec![
            (Kind::Unanswered, warnings::unanswered(&unanswered, ports)),
            (Kind::Unreached, unreached),
            (Kind::Unguarded, unguarded),
        ];
        self.feature.node.reconciler.read(|model| {
            let names = settings.clusters.keys();
            let unknown = names.filter(|name| model.has_cluster(name) == Some(false));
            let unknown: Vec<String> = unknown.cloned().collect();
            found.push((Kind::UnknownClusters, warnings::unknown_clusters(&unknown)));
            let is_refused = settings.strict && settings.nodes;
            let in_clear = is_refused.then(|| model.hosts_in_clear());
            let in_clear = warnings::hosts_in_clear(&in_clear.unwrap_or_default());
            found.push((Kind::HostsInClear, in_clear));
        });
        for (kind, text) in found {
            if let Some(warning) = self.warnings.set(kind, text, Instant::now()) {
                warn!("{warning}");
            }
        }
        let texts = self.warnings.texts();
        let metric = &self.feature.faults.encryption_warnings;
        metric.set(i64::try_from(texts.len()).unwrap_or(i64::MAX));
        self.encryption.lock().report.warnings = texts;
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
        if summary != self.reported {
            (self.reported, self.reported_at) =
                (report.summary(&node.config.cluster), Instant::now());
            self.feature.node.inputs.report_again();
        }
    }

    async fn round(&mut self, input: &mut Input) -> anyhow::Result<()> {
        let pass = input.begin();
        self.revive().await?;
        let wanted = self.feature.node.reconciler.read(|model| {
            let without = model.nodes_without_key();
            (model.wireguard_peers(), without, model.is_trusted())
        });
        let is_listed = wanted.is_some();
        tokio::task::block_in_place(|| {
            if let Some((wanted, without, is_settled)) = wanted {
                self.configure(&wanted, is_settled)?;
                self.encryption.lock().report.set_nodes(wanted, without);
            }
            self.publish_state()
        })?;
        // The peers are in the devices, and the maps lead there. A key rotation may take days, so the revision does not
        // wait for it.
        if is_listed && !self.feature.node.reconciler.has_missed() {
            input.finish(pass);
        }
        let ended = self.change.step(self.configured.as_ref()).await;
        if self.change.take_changed() {
            self.configured = None;
        }
        ended
    }

    /// Tells the model the present state of the devices, and makes the kernel follow.
    fn publish_state(&self) -> anyhow::Result<()> {
        self.encryption.poll()?;
        self.read_sent()?;
        let state = self.encryption.state();
        self.encryption
            .report()
            .publish(&self.feature.device_metrics);
        self.feature
            .node
            .reconciler
            .observe(Observation::Wireguard(state));
        Ok(())
    }

    /// Reads the kernel's counters of bytes sent to each node.
    fn read_sent(&self) -> anyhow::Result<()> {
        let indexes = self.encryption.report().node_indexes();
        let mut sent = HashMap::with_capacity(indexes.len());
        for index in indexes {
            sent.insert(index, self.feature.node.maps.sent_to(index)?);
        }
        self.encryption.lock().report.set_sent(sent);
        Ok(())
    }

    fn configure(&mut self, wanted: &[WireguardPeer], is_settled: bool) -> anyhow::Result<()> {
        let is_same = self.configured.as_ref().is_some_and(|(peers, settled)| {
            *settled == is_settled && peers::are_same_to_a_device(peers, wanted)
        });
        if is_same {
            return Ok(());
        }
        let steps = self.encryption.configure(wanted, is_settled)?;
        if steps > 0 {
            info!(
                steps,
                peers = wanted.len(),
                "peers of the WireGuard devices changed"
            );
        }
        self.feature.device_metrics.clear_peers();
        self.configured = Some((wanted.to_vec(), is_settled));
        Ok(())
    }

    /// Restarts devices that have ended, and those that have been silent for too long.
    async fn revive(&mut self) -> anyhow::Result<()> {
        for open in self.encryption.devices() {
            let slot = open.key.slot;
            let answer = tokio::task::block_in_place(|| open.device.status());
            match answer {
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
        if !link::is_ready(handle, device, mtu).await? {
            link::set_up(handle, device, mtu).await?;
            info!(
                device,
                mtu, "the WireGuard device's interface is set up again"
            );
        }
        Ok(())
    }

    async fn replace(&mut self, ended: &Arc<OpenDevice>) -> anyhow::Result<()> {
        // This is logged only once, not with each attempt.
        if self.last_fault.current().is_none() {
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
        self.configured = None;
        // The programs learn of the device first, because peers answer as soon as the device knows them.
        let _ = tokio::time::timeout(PROGRAMS_WAIT, self.feature.signals.until_attached()).await;
        Ok(())
    }
}

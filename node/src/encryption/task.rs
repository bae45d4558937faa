//! Keeps keys and devices in step with the records, in rounds. A failed step is tried again in the next round.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use clustermesh_api::v1::EncryptionReport;
use clustermesh_encryption::DeviceError;
use clustermesh_node_core::WireguardPeer;
use clustermesh_process::Drain;
use nix::net::if_::if_nametoindex;
use tracing::{error, info, warn};

use super::change::KeyChange;
use super::devices::{OpenDevice, SILENT_MAX, name_of};
use super::handles::Handles;
use super::warnings::{self, Kind, Warnings};
use super::{link, peers};
use crate::base::ticks;
use crate::contract::inputs::Topic;

/// Interval of rounds when no record changes.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// Time limit for the kernel programs of a new device. After it the device gets its peers in any case.
const PROGRAMS_WAIT: Duration = Duration::from_secs(2);
/// Changes of records within this time are handled together.
const GATHER: Duration = Duration::from_millis(10);

/// Keeps the devices in step with the records until the drain.
pub async fn run(handles: Handles, drain: Drain) {
    let mut changes = handles.node.inputs.subscribe(&[Topic::Nodes]);
    let mut underlay = handles.node.signals.underlay.subscribe();
    let mut looks = ticks::every(LOOK_EVERY);
    let mut task = Task {
        change: KeyChange::new(handles.clone()),
        handles,
        configured: None,
        last_fault: String::new(),
        told_server: EncryptionReport::default(),
        silent: None,
        warnings: Warnings::default(),
    };
    loop {
        tokio::select! {
            () = looks.tick() => {}
            Ok(()) = changes.changed() => tokio::time::sleep(GATHER).await,
            Ok(()) = underlay.changed() => {}
            () = drain.draining() => return,
        }
        changes.mark_unchanged();
        let ended = task.round().await;
        task.note_fault(ended.err().map(|error| format!("{error:#}")));
        task.note_warnings();
        task.tell_server();
    }
}

/// The only task that changes the devices, apart from endpoints of peers that [`crate::encryption::relay`] reaches.
struct Task {
    handles: Handles,
    /// Peers that the devices were last given, and whether all records were known then.
    configured: Option<(Vec<WireguardPeer>, bool)>,
    change: KeyChange,
    last_fault: String,
    told_server: EncryptionReport,
    /// Slot of a device that gives no answer, and since when.
    silent: Option<(usize, Instant)>,
    warnings: Warnings,
}

impl Task {
    /// Reports the outcome of the last round in metric, status and log. Each fault is logged once.
    fn note_fault(&mut self, fault: Option<String>) {
        let metric = &self.handles.faults.encryption_fault;
        metric.set(i64::from(fault.is_some()));
        let fault = fault.unwrap_or_default();
        if fault == self.last_fault {
            return;
        }
        if fault.is_empty() {
            info!("the WireGuard devices are as they should be again");
        } else {
            error!(
                fault,
                "the WireGuard devices are not as they should be, trying again"
            );
        }
        self.handles
            .encryption
            .lock()
            .report
            .fault
            .clone_from(&fault);
        self.last_fault = fault;
    }

    /// Reports warnings for the operator in metric, status and log. While records are being listed, warnings about them
    /// stay as they are.
    fn note_warnings(&mut self) {
        let settings = &self.handles.node.config.encryption;
        let ports = [settings.port, settings.port.saturating_add(1)];
        let unanswered = self
            .handles
            .encryption
            .lock()
            .report
            .unanswered(Instant::now());
        let mut found = vec![
            (Kind::Unanswered, warnings::unanswered(&unanswered, ports)),
            (
                Kind::Unreached,
                warnings::unreached(self.change.unreached(), ports),
            ),
            (
                Kind::Unguarded,
                warnings::unguarded(&self.handles.signals.unguarded.borrow()),
            ),
        ];
        {
            let model = self.handles.node.reconciler.model();
            if let Some(model) = model.as_ref().filter(|model| model.is_listed()) {
                let names = settings.clusters.keys();
                let unknown = names.filter(|name| model.has_cluster(name) == Some(false));
                let unknown: Vec<String> = unknown.cloned().collect();
                let is_refused = settings.strict && settings.nodes;
                let in_clear = is_refused.then(|| model.hosts_in_clear());
                found.extend([
                    (Kind::UnknownClusters, warnings::unknown_clusters(&unknown)),
                    (
                        Kind::HostsInClear,
                        warnings::hosts_in_clear(&in_clear.unwrap_or_default()),
                    ),
                ]);
            }
        }
        for (kind, text) in found {
            if let Some(warning) = self.warnings.set(kind, text, Instant::now()) {
                warn!("{warning}");
            }
        }
        let texts = self.warnings.texts();
        let metric = &self.handles.faults.encryption_warnings;
        metric.set(i64::try_from(texts.len()).unwrap_or(i64::MAX));
        self.handles.encryption.lock().report.warnings = texts;
    }

    /// Makes the session report how packets travel, if that has changed.
    fn tell_server(&mut self) {
        let summary = self.handles.encryption.report().summary();
        if summary != self.told_server {
            self.told_server = summary;
            self.handles.node.inputs.report_again();
        }
    }

    async fn round(&mut self) -> anyhow::Result<()> {
        self.revive().await?;
        let wanted = {
            let model = self.handles.node.reconciler.model();
            let listed = model.as_ref().filter(|model| model.is_listed());
            listed.map(|model| {
                let without = model.nodes_without_key();
                (model.wireguard_peers(), without, model.is_trusted())
            })
        };
        tokio::task::block_in_place(|| {
            if let Some((wanted, without, is_settled)) = wanted {
                self.configure(&wanted, is_settled)?;
                self.handles
                    .encryption
                    .lock()
                    .report
                    .set_nodes(wanted, without);
            }
            self.publish_state()
        })?;
        let ended = self.change.step(self.configured.as_ref()).await;
        if self.change.take_news() {
            self.configured = None;
        }
        ended
    }

    /// Tells the model the present state of the devices, and makes the kernel follow.
    fn publish_state(&self) -> anyhow::Result<()> {
        self.handles.encryption.look()?;
        self.look_at_sent()?;
        let state = self.handles.encryption.state();
        self.handles
            .encryption
            .report()
            .publish(&self.handles.metrics);
        let is_news = match self.handles.node.reconciler.model().as_mut() {
            Some(model) if *model.wireguard() != state => {
                model.set_wireguard(state);
                model.is_listed()
            }
            _ => false,
        };
        if is_news {
            // The task that follows the records retries what fails.
            self.handles.node.reconciler.round();
        }
        Ok(())
    }

    /// Reads the kernel's counters of bytes sent to each node.
    fn look_at_sent(&self) -> anyhow::Result<()> {
        let indexes = self.handles.encryption.report().node_indexes();
        let mut sent = HashMap::with_capacity(indexes.len());
        for index in indexes {
            sent.insert(index, self.handles.node.maps.sent_to(index)?);
        }
        self.handles.encryption.lock().report.set_sent(sent);
        Ok(())
    }

    fn configure(&mut self, wanted: &[WireguardPeer], is_settled: bool) -> anyhow::Result<()> {
        let is_same = self.configured.as_ref().is_some_and(|(peers, settled)| {
            *settled == is_settled && peers::are_same_to_a_device(peers, wanted)
        });
        if is_same {
            return Ok(());
        }
        let steps = self.handles.encryption.configure(wanted, is_settled)?;
        if steps > 0 {
            info!(
                steps,
                peers = wanted.len(),
                "peers of the WireGuard devices changed"
            );
        }
        self.handles.metrics.clear_peers();
        self.configured = Some((wanted.to_vec(), is_settled));
        Ok(())
    }

    /// Restarts devices that have ended, and those that have been silent for too long.
    async fn revive(&mut self) -> anyhow::Result<()> {
        for open in self.handles.encryption.devices() {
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
                    self.handles.encryption.end_silent(slot)?;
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
        let (handle, device) = (&self.handles.netlink, open.device.name());
        let mtu = self.handles.node.signals.underlay.borrow().wireguard_mtu;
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
        if self.last_fault.is_empty() {
            warn!(
                device = name_of(ended.key.slot),
                "the WireGuard device has ended, starting it again"
            );
        }
        let underlay = self.handles.node.signals.underlay.borrow().clone();
        let open = self
            .handles
            .encryption
            .open(ended.key.clone(), &underlay, &self.handles.netlink)
            .await?;
        {
            let mut inner = self.handles.encryption.lock();
            let mut places = inner.devices.iter_mut();
            if let Some(place) = places.find(|held| held.key == ended.key) {
                *place = Arc::new(open);
            }
            inner.told.clear();
        }
        self.configured = None;
        // The programs learn of the device first, because peers answer as soon as the device knows them.
        let mut known = self.handles.signals.attached.subscribe();
        self.handles.signals.changed.send_replace(());
        let _ = tokio::time::timeout(PROGRAMS_WAIT, known.changed()).await;
        Ok(())
    }
}

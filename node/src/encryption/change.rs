//! Carries out the decisions of [`clustermesh_node_core::encryption::rotation`]. It opens a second device for the next key, and
//! removes the first one at the end.

use std::collections::HashMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use clustermesh_ebpf::abi::NODE_ENCRYPTED;
use clustermesh_encryption_core::control::PeerStatus;
use clustermesh_encryption_core::key::PublicKey;
use clustermesh_node_core::WireguardPeer;
use clustermesh_node_core::encryption::census::SPREAD_MS;
use clustermesh_node_core::encryption::laggards::{Laggards, lagging};
use clustermesh_node_core::encryption::pairing::partner;
use clustermesh_node_core::encryption::rotation::{
    CHANGE_MS_MIN, Decision, EndStep, OVERDUE_MS, OwnKeys, PeerKeys, Remains, decide, end_step,
    holds_old_key, is_data, is_unreached,
};
use clustermesh_node_core::records::NodeKey;
use clustermesh_process::clock::millis;
use tokio::sync::watch;
use tracing::{info, warn};

use super::devices::{Encryption, Leaving, OpenDevice, name_of, remove_device};
use super::keys::{self, NEXT_KEY_FILE};
use crate::contract::node::Node;

/// Of a longer gap between two readings, only this much counts as silence. The host may have been paused, and have
/// received nothing for that reason.
const READING_GAP_MAX: Duration = Duration::from_secs(60);

/// Times of the change of keys that neither files nor devices record.
#[derive(Debug)]
struct Turn {
    /// Time at which the last change began or ended; `None` = no change in this run, so it was long ago.
    since: Option<Instant>,
    /// Start of this run.
    started: Instant,
    /// Time since which this run has seen the present key in use.
    key_since: Instant,
    /// Traffic from each peer of the present key's device.
    heard: HashMap<PublicKey, Heard>,
    /// The number of nodes without a next key, and since when it is the same.
    behind: (Option<u32>, Instant),
    /// At the last decision, some other node had only later epochs than this one.
    was_behind: bool,
    laggards: Laggards,
}

/// Traffic from one peer.
#[derive(Clone, Copy, Debug)]
struct Heard {
    bytes: u64,
    data: Option<u64>,
    looked: Instant,
    /// Time at which packets last came, or at which the peer was first seen.
    data_at: Instant,
    /// True once packets have come.
    has_spoken: bool,
}

impl Heard {
    fn new(status: &PeerStatus, now: Instant) -> Self {
        Self {
            bytes: status.rx_bytes,
            data: status.received_data,
            looked: now,
            data_at: now,
            has_spoken: false,
        }
    }

    /// Reads the counters again. If a device does not count packets, its bytes decide.
    fn look(&mut self, status: &PeerStatus, now: Instant) {
        let has_data = match (self.data, status.received_data) {
            (Some(before), Some(after)) => before != after,
            _ => match status.rx_bytes.checked_sub(self.bytes) {
                Some(bytes) => is_data(bytes, millis(now.duration_since(self.looked))),
                // The counter has started again from zero.
                None => true,
            },
        };
        self.data_at += now
            .duration_since(self.looked)
            .saturating_sub(READING_GAP_MAX);
        if has_data {
            self.data_at = now;
            self.has_spoken = true;
        }
        (self.bytes, self.data, self.looked) = (status.rx_bytes, status.received_data, now);
    }
}

impl Turn {
    /// State at the start of the agent.
    fn new() -> Self {
        Self {
            since: None,
            started: Instant::now(),
            key_since: Instant::now(),
            heard: HashMap::new(),
            behind: (None, Instant::now()),
            was_behind: false,
            laggards: Laggards::default(),
        }
    }

    /// Returns the age of the present key. The file's time may be wrong if a clock was set back. So the key is at least
    /// as old as the time for which this run has known it.
    fn key_age_ms(&self, of_file: Duration) -> u64 {
        millis(of_file.max(self.key_since.elapsed()))
    }

    /// Returns the time since the last change. A change that an earlier run began counts from this run's start. A new
    /// one need not wait.
    fn since_ms(&self, is_changing: bool) -> u64 {
        let since = match self.since {
            Some(since) => since.elapsed(),
            None if is_changing => self.started.elapsed(),
            None => Duration::from_millis(CHANGE_MS_MIN),
        };
        millis(since)
    }
}

impl Encryption {
    /// Makes the next key and its device. Without a device the key is deleted, because no other node has learnt it.
    async fn open_next(
        &self,
        state_dir: &Path,
        epoch: u32,
        slot: usize,
        mtu: u32,
    ) -> anyhow::Result<OpenDevice> {
        let path = state_dir.join(NEXT_KEY_FILE);
        let key = tokio::task::block_in_place(|| keys::make(&path, epoch, slot))?;
        let opened = self.open_patiently(key, mtu).await;
        if opened.is_err() {
            tokio::task::block_in_place(|| keys::remove(&path))?;
        }
        opened
    }
}

/// Changes this node's keys, step by step.
pub(super) struct KeyChange {
    node: Node,
    encryption: Arc<Encryption>,
    /// Notifies the main loop of added and removed devices.
    changed: watch::Sender<()>,
    turn: Turn,
    /// True if devices have changed since the last call of [`Self::take_changed`].
    has_changed: bool,
    /// Nodes for which the change waits because the next key's device does not reach them.
    unreached: Vec<String>,
    overdue: Vec<String>,
}

impl KeyChange {
    /// State at the start of the agent.
    pub(super) fn new(node: Node, encryption: Arc<Encryption>, changed: watch::Sender<()>) -> Self {
        Self {
            node,
            encryption,
            changed,
            turn: Turn::new(),
            has_changed: false,
            unreached: Vec::new(),
            overdue: Vec::new(),
        }
    }

    /// Returns the nodes that cannot be reached under the next key, sorted.
    pub(super) fn unreached(&self) -> &[String] {
        &self.unreached
    }

    /// Returns the clusters and nodes that have kept the old key in use for too long.
    pub(super) fn overdue(&self) -> &[String] {
        &self.overdue
    }

    /// Returns the age of the present key.
    pub(super) fn key_age_ms(&self) -> Result<u64, keys::KeyFileError> {
        Ok(self
            .turn
            .key_age_ms(keys::age(&self.node.config.state_dir)?))
    }

    /// Returns true once after devices were added or another one became the present one. They need their peers then.
    pub(super) fn take_changed(&mut self) -> bool {
        std::mem::take(&mut self.has_changed)
    }

    /// Checks whether keys must change, and does the next step. `is_settled` says whether all records were known when the
    /// devices last got their peers. It is `None` if the devices have changed since.
    pub(super) async fn step(
        &mut self,
        is_settled: Option<bool>,
        is_large: bool,
    ) -> anyhow::Result<()> {
        self.unreached.clear();
        self.overdue.clear();
        // Programs of an earlier build know only the earlier devices, and their maps say to which of them they send.
        if *self.node.signals.is_taking_over.borrow() {
            self.turn.since = Some(Instant::now());
            return Ok(());
        }
        self.open_kept().await?;
        let leaving = self.encryption.lock().leaving;
        if let Some(leaving) = leaving {
            if !*self.node.signals.connected.borrow() {
                self.turn.since = Some(Instant::now());
            }
            let lingers = is_large && self.turn.since_ms(true) < SPREAD_MS;
            return self.end_change(leaving, lingers).await;
        }
        let Some(is_settled) = is_settled.filter(|_| !self.has_changed) else {
            return Ok(());
        };
        // Other nodes learn keys from the records. So without a session no change begins, and no node counts as silent.
        if !*self.node.signals.connected.borrow() {
            self.turn.since = Some(Instant::now());
            return Ok(());
        }
        let state_dir = self.node.config.state_dir.clone();
        let epochs = self.encryption.epochs();
        let (census, slot) = {
            let inner = self.encryption.lock();
            let slot = inner.devices.first().map_or(0, |open| open.key.slot);
            (inner.report.census.clone(), slot)
        };
        let Some(current) = epochs.first().copied() else {
            return Ok(());
        };
        let next = epochs.get(1).copied();
        let mut awaited = Vec::new();
        if let Some(next) = next {
            let clusters = census.awaited_clusters(current, next);
            awaited.extend(clusters.iter().map(|name| format!("cluster {name}")));
            awaited.extend(self.living_laggards(current, &clusters)?);
        }
        let own = OwnKeys {
            current,
            age_ms: self.key_age_ms()?,
            next,
            since_ms: self.turn.since_ms(next.is_some()),
            is_settled,
            awaits_laggards: !awaited.is_empty(),
            was_behind: self.turn.was_behind,
        };
        let named = self.peer_keys(&epochs);
        let names_of = |matches: fn(&OwnKeys, &PeerKeys) -> bool| {
            let found = named.iter().filter(|(_, peer)| matches(&own, peer));
            let mut names: Vec<String> = found.map(|(name, _)| name.clone()).collect();
            names.sort_unstable();
            names
        };
        self.unreached = names_of(is_unreached);
        if next.is_some() && own.since_ms >= OVERDUE_MS {
            let mut sending = names_of(|own, peer| holds_old_key(own, peer) || own.yields_to(peer));
            sending.retain(|name| !awaited.contains(name));
            self.overdue = [awaited, sending].concat();
        }
        let mut others: Vec<PeerKeys> = named.into_iter().map(|(_, peer)| peer).collect();
        if is_large {
            let behind = next.map(|epoch| census.behind(epoch));
            if self.turn.behind.0 != behind {
                self.turn.behind = (behind, Instant::now());
            }
            others = census.peer_keys(&own, others, millis(self.turn.behind.1.elapsed()));
        }
        self.turn.was_behind = others.iter().any(|peer| own.is_behind(peer));
        let every_ms = u64::from(self.node.config.encryption.rotate_hours) * 60 * 60 * 1_000;
        let is_asked = self.encryption.is_change_asked.load(Ordering::Relaxed);
        match decide(own, &others, every_ms, is_asked) {
            Decision::Wait => Ok(()),
            Decision::Begin { epoch } => self.begin(&state_dir, epoch, 1 - slot).await,
            Decision::Finish { left_behind } => {
                self.finish(left_behind);
                Ok(())
            }
        }
    }

    /// Names the nodes that have not joined the rotation, although their devices answer. Whole `clusters` are awaited anyway.
    fn living_laggards(
        &mut self,
        current: u32,
        clusters: &[String],
    ) -> anyhow::Result<Vec<String>> {
        let (Some(model), Some(present)) = (
            self.node.reconciler.snapshot(),
            self.encryption.devices().first().cloned(),
        ) else {
            return Ok(Vec::new());
        };
        let is_single = |peer: &WireguardPeer| clusters.iter().all(|name| **name != *peer.cluster);
        let laggards = &mut self.turn.laggards;
        if laggards.begins_round(millis(self.turn.started.elapsed())) {
            tokio::task::block_in_place(|| {
                let (peers, talking) = (model.wireguard_peers(), self.encryption.talking());
                let due = lagging(current, &peers)
                    .filter(|peer| !model.is_large_mesh() || is_single(peer))
                    .filter(|peer| {
                        laggards.note(peer.key.key, talking.contains(&PublicKey(peer.key.key)))
                    });
                self.encryption.greet(&present, due)
            })?;
        }
        let living = model.wireguard_nodes_with(laggards.living()).peers;
        let single = lagging(current, &living).filter(|peer| is_single(peer));
        Ok(single
            .map(|peer| format!("{}/{}", peer.cluster, peer.node))
            .collect())
    }

    /// Returns how far each other node has come, with its cluster and name, by the last reading of the devices.
    fn peer_keys(&mut self, epochs: &[u32]) -> Vec<(String, PeerKeys)> {
        let (report, talking) = (self.encryption.report(), self.encryption.talking());
        let now = Instant::now();
        let heard = &mut self.turn.heard;
        if let Some(device) = report.devices.first() {
            for (key, status) in &device.status.peers {
                let before = heard.entry(*key).or_insert_with(|| Heard::new(status, now));
                before.look(status, now);
            }
            let present: std::collections::HashSet<PublicKey> =
                device.status.peers.iter().map(|(key, _)| *key).collect();
            heard.retain(|key, _| present.contains(key));
        }
        let mut by_node: HashMap<(&str, &str), Vec<NodeKey>> = HashMap::new();
        for peer in &report.peers {
            let node = (&*peer.cluster, &*peer.node);
            by_node.entry(node).or_default().push(peer.key);
        }
        let own_cluster = &*self.node.config.cluster;
        by_node
            .iter()
            .filter_map(|((cluster, node), keys)| {
                let (oldest, newest) = PeerKeys::epochs_of(keys)?;
                let of = |epoch: u32| keys.iter().find(|key| key.epoch == epoch);
                let next = epochs
                    .get(1)
                    .and_then(|next| partner(*next, epochs, &[oldest, newest]));
                let has_answered = next.and_then(of).is_some_and(|key| {
                    let state = report.state.peers.get(&key.key);
                    state.is_some_and(|state| state.has_answered)
                });
                let asked = next
                    .and_then(of)
                    .and_then(|key| report.awaited(&PublicKey(key.key), now));
                // A node whose key the old device does not know cannot send to it.
                let heard = keys.iter().find_map(|key| heard.get(&PublicKey(key.key)));
                let silent_ms =
                    heard.map_or(u64::MAX, |heard| millis(now.duration_since(heard.data_at)));
                let keys = PeerKeys {
                    is_own: *cluster == own_cluster,
                    oldest,
                    newest,
                    has_answered,
                    silent_ms,
                    has_spoken: heard.is_some_and(|heard| heard.has_spoken),
                    asked_ms: asked.map_or(0, millis),
                    has_session: keys.iter().any(|key| talking.contains(&PublicKey(key.key))),
                };
                Some((format!("{cluster}/{node}"), keys))
            })
            .collect()
    }

    /// Opens the device of a next key for which an earlier attempt failed. No other step begins before it is open.
    async fn open_kept(&mut self) -> anyhow::Result<()> {
        let Some(key) = self.encryption.lock().unopened.clone() else {
            return Ok(());
        };
        let (epoch, slot) = (key.epoch, key.slot);
        let mtu = self.node.signals.underlay.borrow().wireguard_mtu;
        let open = self.encryption.open(key, mtu).await;
        let open = open.context("the device of the next key")?;
        self.encryption.lock().unopened = None;
        self.add_next(open, epoch, slot);
        Ok(())
    }

    async fn begin(&mut self, state_dir: &Path, epoch: u32, slot: usize) -> anyhow::Result<()> {
        let mtu = self.node.signals.underlay.borrow().wireguard_mtu;
        let open = self
            .encryption
            .open_next(state_dir, epoch, slot, mtu)
            .await?;
        self.encryption
            .is_change_asked
            .store(false, Ordering::Relaxed);
        self.add_next(open, epoch, slot);
        Ok(())
    }

    fn add_next(&mut self, open: OpenDevice, epoch: u32, slot: usize) {
        self.encryption.lock().devices.push(Arc::new(open));
        self.turn.since = Some(Instant::now());
        self.has_changed = true;
        info!(
            epoch,
            device = name_of(slot),
            "key rotation: the WireGuard device of the new key is ready"
        );
        // The programs learn of the device before the record is written, because other nodes send to it as soon as they
        // read the record.
        self.changed.send_replace(());
    }

    /// Makes the next key the present one for this run. [`Self::end_change`] removes what is left of the old one.
    fn finish(&mut self, left_behind: usize) {
        if left_behind > 0 {
            warn!(
                nodes = left_behind,
                "key rotation ends without some nodes, because they were silent. They reach this node again as soon \
                 as they have its record"
            );
        }
        let mut inner = self.encryption.lock();
        let old = inner.devices.remove(0);
        inner.leaving = Some(Leaving {
            slot: old.key.slot,
            ifindex: old.ifindex,
        });
        drop(inner);
        // Peers without epochs belong to the device that is now the present one.
        self.has_changed = true;
        self.turn.since = Some(Instant::now());
        self.turn.key_since = Instant::now();
        self.turn.heard.clear();
        self.turn.laggards = Laggards::default();
    }

    /// Continues the end of a change as far as possible, even one that an earlier run began. Before the call, a round
    /// has updated the devices and the kernel. While the old device `lingers`, it serves nodes that still have the old record.
    async fn end_change(&mut self, leaving: Leaving, lingers: bool) -> anyhow::Result<()> {
        let state_dir = self.node.config.state_dir.clone();
        let Some(present) = self.encryption.devices().first().cloned() else {
            return Ok(());
        };
        loop {
            let remains = Remains {
                is_sent_to: self.is_sent_to(leaving.ifindex),
                is_stored_as_next: keys::is_next(&state_dir, &present.key)?,
                has_device: self.encryption.lock().leaving.is_some(),
            };
            match end_step(remains) {
                // The next round, or the task that follows the records, redirects packets that still go there.
                None | Some(EndStep::Redirect) => return Ok(()),
                Some(EndStep::Promote) => {
                    tokio::task::block_in_place(|| keys::promote(&state_dir))?;
                    if lingers {
                        self.changed.send_replace(());
                    }
                }
                Some(EndStep::Remove) if lingers => return Ok(()),
                Some(EndStep::Remove) => {
                    let device = name_of(leaving.slot);
                    remove_device(&self.encryption.netlink, device).await?;
                    self.encryption.lock().leaving = None;
                    self.turn.since = Some(Instant::now());
                    let epoch = present.key.epoch;
                    info!(
                        epoch,
                        device, "key rotation finished; the old key is removed"
                    );
                    self.changed.send_replace(());
                }
            }
        }
    }

    /// Returns whether the kernel may send to this device. While that is unknown, it may.
    fn is_sent_to(&self, ifindex: u32) -> bool {
        self.node
            .reconciler
            .snapshot()
            .as_ref()
            .is_none_or(|model| {
                let mut nodes = model.actual().nodes.values();
                nodes.any(|node| node.flags & NODE_ENCRYPTED != 0 && node.egress_ifindex == ifindex)
            })
    }
}

#[cfg(test)]
mod tests;

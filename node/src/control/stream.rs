//! The agents' stream. It brings records and watermarks into the model, and resumes where it broke off.

use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail};
use clustermesh_api::etcd::mvcc::KeyValue;
use clustermesh_api::etcd::mvcc::event::EventType;
use clustermesh_api::keys::HEARTBEAT_KEY;
use clustermesh_api::v1::agent_watch_response::Message;
use clustermesh_api::v1::{AgentWatchRequest, AgentWatchResponse, Watermark};
use clustermesh_client::Client;
use clustermesh_node_core::decode::Decoder;
use clustermesh_node_core::policy::IDENTITY_ORPHAN;
use clustermesh_node_core::progress::Position;
use clustermesh_node_core::records::{ClusterName, WorkloadName};
use clustermesh_node_core::{ABSENCE_GRACE_MS, Model};
use clustermesh_process::{Drain, Heartbeat, LastFault, Stopwatch};
use futures_util::FutureExt as _;
use tracing::{info, warn};

use super::RECONNECT;
use super::workloads::Workloads;
use crate::base::metrics::label;
use crate::base::ticks;
use crate::contract::inputs::{Input, Topic};
use crate::contract::node::Node;
use crate::contract::reconciler::RETRY_AFTER;
use crate::endpoints::Endpoints;

/// Limit of messages that are handled before the maps are written.
const MESSAGES_PER_ROUND_MAX: usize = 256;
/// Time limit for the server's first message.
const ANSWER_WAIT: Duration = Duration::from_secs(10);
/// Interval at which a quiet stream shows that it is alive. It then also checks for incomplete rounds of other tasks.
const BEAT_EVERY: Duration = Duration::from_secs(5);
/// Shortest time between two writes of the known workloads to disk.
const WORKLOADS_STORED_EVERY: Duration = Duration::from_secs(1);

/// Follows the server's records.
pub struct Follower {
    node: Node,
    workloads: Arc<Workloads>,
    endpoints: Arc<Endpoints>,
    client: Client,
    decoder: Decoder,
    cluster: ClusterName,
    store_id: u64,
    revision: i64,
    /// The store's heartbeat record as of `revision`. The server recognises its own history by it.
    store_heartbeat: Option<KeyValue>,
    listing: bool,
    /// Id of the store that the kernel's entries are from, if it is known.
    held_store: Option<u64>,
    /// True if the kernel has entries, in maps of this layout or another.
    over_entries: bool,
    /// Clusters whose records the server copies, if it reports them.
    peers: Option<Vec<ClusterName>>,
    /// The server has left out addresses of pods in other clusters.
    lacks_remote_pods: bool,
    /// Outlives each stream, so that a change in its last moment is not missed.
    workload_changes: Input,
    /// True while pods may have identities that their workloads have no more.
    has_old_identities: bool,
    /// Time at which changed workloads are stored.
    store_due: Option<tokio::time::Instant>,
    heartbeat: Heartbeat,
    clock: Stopwatch,
}

impl Follower {
    /// Creates a follower that has read nothing yet. `over_entries`: the kernel has entries of an earlier run.
    pub fn new(
        node: Node,
        workloads: Arc<Workloads>,
        endpoints: Arc<Endpoints>,
        client: Client,
        decoder: Decoder,
        over_entries: bool,
        heartbeat: Heartbeat,
    ) -> anyhow::Result<Self> {
        Ok(Self {
            workload_changes: node.inputs.track("identities", &[Topic::Workloads]),
            has_old_identities: false,
            store_due: None,
            cluster: node.config.cluster.as_str().into(),
            held_store: node.files.store_id()?,
            node,
            workloads,
            endpoints,
            client,
            decoder,
            store_id: 0,
            revision: 0,
            store_heartbeat: None,
            listing: true,
            over_entries,
            peers: None,
            lacks_remote_pods: false,
            heartbeat,
            clock: Stopwatch::start(),
        })
    }

    /// Follows the records until the drain. A broken stream is opened again.
    pub async fn run(mut self, drain: Drain) {
        let (mut backoff, mut last) = (RECONNECT, LastFault::default());
        loop {
            self.heartbeat.beat();
            let before = self.revision;
            let ended = tokio::select! {
                ended = self.follow() => ended,
                () = drain.draining() => return,
            };
            self.node.signals.has_records.send_replace(false);
            if self.revision > before {
                backoff.reset();
                last.clear();
            }
            if let Err(error) = ended
                && last.raise(&error)
            {
                warn!(
                    error = last.current(),
                    "record stream broken, connecting again"
                );
            }
            if self.listing {
                // After a listing that broke off, nothing is known about the records that were not sent. So it starts
                // again.
                self.store_id = 0;
            }
            let reconnects = &self.node.metrics.reconnects;
            reconnects.get_or_create(&label("stream", "records")).inc();
            // Applies the last messages now, because the server may stay down for long.
            if !self.listing || self.node.reconciler.has_missed() {
                tokio::task::block_in_place(|| self.node.reconciler.round());
            }
            if !self.listing && self.workload_changes.has_changed() {
                self.follow_workloads().await;
            }
            self.store_workloads();
            tokio::select! {
                () = tokio::time::sleep(backoff.jittered_pause()) => {}
                () = drain.draining() => return,
            }
        }
    }

    /// Follows the records until the stream breaks, or until everything has to be listed.
    async fn follow(&mut self) -> anyhow::Result<()> {
        let resume = if self.store_id == 0 { 0 } else { self.revision };
        // In reduced mode, only complete knowledge shows whether policies close the machine.
        let is_reduced = self.node.signals.reduced.borrow().is_some();
        let remote_pods_max = match is_reduced || self.needs_remote_pods() {
            true => 0,
            false => self.node.config.remote_pods_max(),
        };
        let watch = self.client.watch_records(AgentWatchRequest {
            store_id: self.store_id,
            resume_after_revision: resume,
            remote_pods_max,
            lacks_remote_pods: self.lacks_remote_pods,
            takes_watermarks: true,
            heartbeat: self.store_heartbeat.clone(),
        });
        let mut stream = tokio::time::timeout(ANSWER_WAIT, watch)
            .await
            .context("the server does not answer the request for records")??;
        let mut beats = ticks::every(BEAT_EVERY);
        let mut retry = false;
        let mut policies = self.node.inputs.subscribe(&[Topic::Policies]);
        loop {
            if self.has_to_list_again() {
                return Ok(());
            }
            let first = tokio::select! {
                message = stream.next() => Some(message?.context("the server ended the stream")?),
                () = tokio::time::sleep(RETRY_AFTER), if retry => None,
                () = beats.tick(), if !retry => {
                    self.heartbeat.beat();
                    if !self.node.reconciler.has_missed() && !self.has_old_identities {
                        continue;
                    }
                    None
                }
                () = self.workload_changes.changed(), if !self.listing => {
                    self.follow_workloads().await;
                    continue;
                }
                // A new pod may have policies that need more records.
                Ok(()) = policies.changed() => continue,
                () = until(self.store_due) => {
                    self.store_workloads();
                    continue;
                }
            };
            self.heartbeat.beat();
            if first.is_none() && self.has_old_identities {
                self.workload_changes.retry();
            }
            if let Some(first) = first {
                self.handle(first)?;
                for _ in 1..MESSAGES_PER_ROUND_MAX {
                    match stream.next().now_or_never() {
                        Some(Ok(Some(message))) => self.handle(message)?,
                        Some(Ok(None)) => bail!("the server ended the stream"),
                        Some(Err(error)) => return Err(error.into()),
                        None => break,
                    }
                }
                self.node.signals.has_records.send_replace(!self.listing);
            }
            if !self.listing {
                retry = !tokio::task::block_in_place(|| self.round());
            }
        }
    }

    /// Returns whether the node needs all pods of other clusters, by the records and by the policies in the kernel.
    fn needs_remote_pods(&self) -> bool {
        let features = self.node.features.all();
        features.iter().any(|feature| feature.needs_remote_pods())
    }

    /// Returns whether the node needs pods of other clusters that the records leave out. The next stream then lists
    /// them.
    fn has_to_list_again(&mut self) -> bool {
        // Without a store, this stream lists everything already. Its first message has not come yet.
        let is_asked = self.listing || self.store_id == 0;
        let is_due = self.lacks_remote_pods && !is_asked && self.needs_remote_pods();
        if is_due {
            info!("policies need the addresses of all pods in other clusters; listing everything");
            self.store_id = 0;
        }
        is_due
    }

    /// Does one round of map calls. Returns false if another round is needed without a new message.
    fn round(&mut self) -> bool {
        let now_ms = self.clock.now_ms();
        if let Some(model) = self.node.reconciler.model().as_mut() {
            model.pass_time(now_ms);
            if model.kept_entries() > 0
                && let Some(peers) = &self.peers
            {
                model.peers_configured(peers);
            }
        }
        let complete = self.node.reconciler.round();
        let (kept, trusted) = match self.node.reconciler.model().as_ref() {
            Some(model) => (model.kept_entries(), model.is_trusted()),
            None => (0, false),
        };
        let metric = &self.node.metrics.kept_entries;
        let kept_before = metric.set(i64::try_from(kept).unwrap_or(i64::MAX));
        if kept > 0 && kept_before == 0 {
            warn!(
                entries = kept,
                store_id = format!("{:x}", self.store_id),
                "the server has a new store that does not list these kernel entries; keeping other clusters' until their copy is \
                 complete or they are removed from the server's configuration, and own ones for {} s",
                ABSENCE_GRACE_MS / 1000
            );
        }
        if complete && trusted && self.held_store != Some(self.store_id) {
            match self.node.files.store_store_id(self.store_id) {
                Ok(()) => {
                    self.held_store = Some(self.store_id);
                    self.over_entries = true;
                }
                Err(error) => {
                    warn!(%error, "cannot store the id of the server's store for the next start");
                }
            }
        }
        complete && (trusted || !self.distrusts())
    }

    /// Returns whether the kernel's entries are from another store than the server's.
    fn distrusts(&self) -> bool {
        self.over_entries && self.held_store != Some(self.store_id)
    }

    /// Stores the workloads, if they have changed since the last time.
    fn store_workloads(&mut self) {
        if self.store_due.take().is_some()
            && let Err(error) = tokio::task::block_in_place(|| self.workloads.store())
        {
            warn!(
                %error,
                "cannot store the workloads; a start without the server would use an older list"
            );
        }
    }

    /// Returns the pods without a Workload that have one of these identities. They would pass for other pods.
    fn orphans(&self, reused: &BTreeSet<u32>) -> HashSet<WorkloadName> {
        let pods = self.node.pods.borrow().clone();
        let pods = pods.iter().filter(|pod| reused.contains(&pod.identity));
        let mut orphans: HashSet<WorkloadName> = pods.map(|pod| pod.workload()).collect();
        orphans.retain(|name| self.workloads.state_of(name).is_none());
        for workload in &orphans {
            warn!(
                %workload,
                "the store has lost this pod's Workload and reused its identity; the pod is isolated until the Workload is applied again"
            );
        }
        orphans
    }

    /// Gives pods the identities that their workloads have now.
    async fn follow_workloads(&mut self) {
        let due = tokio::time::Instant::now() + WORKLOADS_STORED_EVERY;
        self.store_due.get_or_insert(due);
        let pass = self.workload_changes.begin();
        let reused = self
            .node
            .reconciler
            .read(|model| model.retained().reused().clone())
            .unwrap_or_default();
        let orphans = self.orphans(&reused);
        let state_of = |name: &WorkloadName| {
            let closed = orphans.contains(name).then_some((IDENTITY_ORPHAN, false));
            self.workloads.state_of(name).or(closed)
        };
        let refreshed = self.endpoints.refresh(state_of).await;
        if refreshed.is_ok() {
            if let Some(model) = self.node.reconciler.model().as_mut() {
                model.retained_mut().forget_reused(&reused);
            }
            self.workload_changes.finish(pass);
        }
        let has_failed_before = std::mem::replace(&mut self.has_old_identities, refreshed.is_err());
        if let Err(error) = refreshed
            && !has_failed_before
        {
            warn!(%error, "cannot update the identities of this node's pods; retrying");
        }
    }

    fn handle(&mut self, message: AgentWatchResponse) -> anyhow::Result<()> {
        let now_ms = self.clock.now_ms();
        let mut guard = self.node.reconciler.model();
        let Some(model) = guard.as_mut() else {
            bail!("internal error: records arrived before the agent was ready for them");
        };
        let mut take = |kv: &KeyValue, is_put: bool| {
            if kv.key == HEARTBEAT_KEY.as_bytes() {
                self.store_heartbeat = is_put.then(|| kv.clone());
            }
            match self
                .decoder
                .decode(&kv.key, is_put.then_some(&kv.value[..]))
            {
                Ok(change) => model.apply(change),
                Err(refusal) => model.refused().record(refusal),
            }
        };
        match message.message {
            Some(Message::Start(start)) => {
                if start.cluster != *self.cluster {
                    bail!(
                        "the server is of cluster {:?}, this node of {:?}: check server.endpoints",
                        start.cluster,
                        self.cluster
                    );
                }
                info!(
                    store_id = format!("{:x}", start.store_id),
                    full = start.full_listing,
                    lacks_remote_pods = start.lacks_remote_pods,
                    "following records"
                );
                self.store_id = start.store_id;
                let relayed = &self.node.signals.relayed_peers;
                relayed.send_replace(start.relayed_peers.clone());
                let names = start.peers.iter().map(|peer| peer.as_str().into());
                self.peers = start.peers_known.then(|| names.collect());
                let peers = self.peers.as_ref();
                model.set_configured_peers(peers.map(|peers| peers.iter().cloned().collect()));
                if start.rolled_back {
                    warn!(
                        "the server's store has lost changes, as after a disk rollback; treating it as a new store"
                    );
                    self.held_store = None;
                    // No store has the id 0.
                    if let Err(error) = self.node.files.store_store_id(0) {
                        warn!(%error, "cannot note the rollback; a restart would delete the entries that the store lacks");
                    }
                }
                if start.full_listing {
                    self.store_heartbeat = None;
                    model.begin_listing();
                    model.set_lacks_remote_pods(start.lacks_remote_pods);
                    self.lacks_remote_pods = start.lacks_remote_pods;
                    if self.over_entries && self.held_store != Some(start.store_id) {
                        model.distrust_absence(now_ms);
                    }
                    self.listing = true;
                    self.revision = 0;
                }
            }
            Some(Message::Listing(listing)) => {
                for kv in &listing.kvs {
                    take(kv, true);
                }
                if listing.last {
                    model.end_listing();
                    self.listing = false;
                    self.revision = listing.revision;
                }
            }
            Some(Message::Events(events)) => {
                for event in &events.events {
                    let Some(kv) = &event.kv else { continue };
                    take(kv, event.r#type() == EventType::Put);
                }
                self.revision = events.revision;
            }
            Some(Message::Progress(progress)) => self.revision = progress.revision,
            Some(Message::Watermark(watermark)) => take_watermark(model, watermark),
            Some(Message::Watermarks(all)) => {
                for watermark in all.watermarks {
                    take_watermark(model, watermark);
                }
            }
            None => {}
        }
        if !self.listing {
            let position = Position {
                store_id: self.store_id,
                revision: self.revision,
            };
            model.progress(&self.cluster, position);
        }
        Ok(())
    }
}

fn take_watermark(model: &mut Model, watermark: Watermark) {
    let position = Position {
        store_id: watermark.store_id,
        revision: watermark.revision,
    };
    model.progress(&watermark.cluster.into(), position);
}

async fn until(instant: Option<tokio::time::Instant>) {
    match instant {
        Some(instant) => tokio::time::sleep_until(instant).await,
        None => std::future::pending().await,
    }
}

//! The agents' stream. It brings records and watermarks into the model, and resumes where it broke off.
//!
//! If an attempt fails while the model has no complete listing, the cached records take its place. That is the same after a
//! reboot, after a restart, and after a listing that broke off.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail};
use clustermesh_api::etcd::mvcc::event::EventType;
use clustermesh_api::etcd::mvcc::{Event, KeyValue};
use clustermesh_api::keys::{AWAITED_NODES_KEY, HEARTBEAT_KEY};
use clustermesh_client::{AgentWatch, Client};
use clustermesh_conditions::catalogue::agent::RECORD_STREAM_BROKEN;
use clustermesh_node_core::decode::Decoder;
use clustermesh_node_core::progress::Position;
use clustermesh_node_core::records::ClusterName;
use clustermesh_node_core::{ABSENCE_GRACE_MS, Observation};
use clustermesh_peering::PeerChange;
use clustermesh_process::{Drain, Heartbeat, Stopwatch};
use clustermesh_rpc::v1::agent_watch_response::Message;
use clustermesh_rpc::v1::{AgentWatchRequest, AgentWatchResponse, Events, Watermark};
use futures_util::FutureExt as _;
use tokio::time::{Instant, timeout_at};
use tracing::{info, warn};

use super::delegate::Delegate;
use super::ledger::KeptLedger;
use super::record_cache::{self, RecordCache};
use super::retained::RetainedFile;
use super::selection::{self, Selection};
use super::{RECONNECT, reconnect_pause};
use crate::base::channels::send_if_new;
use crate::base::metrics::label;
use crate::base::ticks;
use crate::contract::inputs::Topic;
use crate::contract::node::Node;
use crate::contract::reconciler::RETRY_AFTER;

/// Limit of messages that are handled before the maps are written.
const MESSAGES_PER_ROUND_MAX: usize = 256;
/// Time limit for the server's first message.
const ANSWER_WAIT: Duration = Duration::from_secs(10);
/// The same while pods wait for the cached records.
const ANSWER_WAIT_WITH_CACHE: Duration = Duration::from_secs(2);
/// Interval at which a quiet stream shows that it is alive.
const BEAT_EVERY: Duration = Duration::from_secs(5);

/// Follows the server's records.
pub struct Follower {
    node: Node,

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

    selection: Selection,
    /// Keys whose records cannot be decoded.
    undecodable: HashSet<Vec<u8>>,
    cache: RecordCache,
    retained: Arc<RetainedFile>,
    ledger: KeptLedger,
    delegate: Delegate,
    /// The records have changes that came from peers, so the stream cannot resume.
    has_diverged: bool,
    /// True from the start, and from the start of each listing, until it is complete or the cache has been tried.
    may_replay: bool,
    /// Observations for the next round.
    pending: Vec<Observation>,
    heartbeat: Heartbeat,
    clock: Stopwatch,
}

impl Follower {
    /// Creates a follower that has read nothing yet. `over_entries`: the kernel has entries of an earlier run.
    pub fn new(
        node: Node,

        client: Client,
        decoder: Decoder,
        over_entries: bool,
        heartbeat: Heartbeat,
    ) -> anyhow::Result<Self> {
        Ok(Self {
            pending: Vec::new(),
            selection: Selection::new(node.clone()),
            cache: RecordCache::start(
                node.files.dir(),
                &node.config.run_dir,
                node.findings.clone(),
            )
            .context("cannot open the record cache")?,
            retained: Arc::new(RetainedFile::open(node.clone())?),
            may_replay: record_cache::exists(node.files.dir()),
            ledger: KeptLedger::load(&node.files),
            delegate: Delegate::new(node.clone()),
            has_diverged: false,
            undecodable: HashSet::new(),
            cluster: node.config.cluster.as_str().into(),
            held_store: node.files.store_id()?,
            node,

            client,
            decoder,
            store_id: 0,
            revision: 0,
            store_heartbeat: None,
            listing: true,
            over_entries,

            heartbeat,
            clock: Stopwatch::start(),
        })
    }

    /// Returns the task that holds the reported revision back until the disk has its changes. Rounds never wait for the disk.
    pub fn hold_revision_until_stored(&self) -> impl Future<Output = ()> + use<> {
        let topics = &[
            Topic::Policies,
            Topic::Egress,
            Topic::Tracing,
            Topic::Nodes,
            Topic::Workloads,
            Topic::Services,
            Topic::Routes,
        ];
        let mut input = self.node.inputs.track("state-files", topics);
        let (cache, retained) = (self.cache.flusher(), Arc::clone(&self.retained));
        async move {
            loop {
                input.changed().await;
                let pass = input.begin();
                retained.store_and_flush();
                cache.flush().await;
                input.finish(pass);
            }
        }
    }

    /// Follows the records until the drain. A broken stream is opened again.
    pub async fn run(mut self, drain: Drain) {
        let earlier = tokio::task::block_in_place(|| self.retained.earlier(&self.decoder));
        self.node.reconciler.observe(earlier);
        self.follow_until(&drain).await;
        self.cache.flusher().flush().await;
        self.node.files.flush();
    }

    async fn follow_until(&mut self, drain: &Drain) {
        let mut backoff = RECONNECT;
        loop {
            self.heartbeat.beat();
            let before = self.revision;
            let ended = tokio::select! {
                ended = self.follow() => Some(ended),
                () = drain.draining() => None,
            };
            // Another selection is no outage.
            if matches!(ended, Some(Ok(()))) && !self.listing {
                continue;
            }
            self.ledger.store(&self.node.files);
            let Some(ended) = ended else { return };
            if self.node.signals.has_records.send_replace(false)
                && let Err(error) = &ended
            {
                info!(
                    cause = format!("{error:#}"),
                    "the stream of records has ended; connecting"
                );
            }
            if self.revision > before {
                backoff.reset();
            }
            let has_failed = ended.is_err();
            let cause = ended
                .err()
                .map(|error| format!("the stream of records has broken: {error:#}"));
            self.node.findings.set(&RECORD_STREAM_BROKEN, cause);
            if has_failed
                && std::mem::take(&mut self.may_replay)
                && self.listing
                && let Err(error) = self.replay()
            {
                warn!(%error, "cannot use the cached records; waiting for the server");
            }
            if self.listing {
                // After a listing that broke off, nothing is known about the records that were not sent. So it starts
                // again.
                self.store_id = 0;
            }
            let reconnects = &self.node.metrics.reconnects;
            reconnects.get_or_create(&label("stream", "records")).inc();
            // Applies the last messages now, because the server may stay down for long.
            if !self.pending.is_empty() {
                self.send();
            }
            self.delegate.note_outage();
            let pause = tokio::time::sleep(reconnect_pause(&self.node, &mut backoff));
            tokio::select! {
                () = self.beside_peers(pause) => {}
                () = drain.draining() => return,
            }
        }
    }

    /// Waits without a stream. A VM meanwhile takes the records that it reads from peers.
    async fn beside_peers<T>(&mut self, wait: impl Future<Output = T>) -> T {
        let mut wait = std::pin::pin!(wait);
        loop {
            let (changes, watermark) = tokio::select! {
                outcome = &mut wait => return outcome,
                read = self.delegate.next() => read,
            };
            self.has_diverged |= !changes.is_empty();
            // The changes continue the cache.
            if self.listing
                && let Err(error) = self.replay()
            {
                warn!(%error, "cannot use the cached records; waiting for the server");
                continue;
            }
            // VMs get no secrets, and the removals of a peer must take full effect.
            self.pending.push(Observation::Provisional(false));
            self.take_changes(changes);
            // The cache has no watermarks, and without one the model removes nothing of that peer.
            self.pending.push(progress(watermark));
            self.send();
        }
    }

    /// Takes changes of peers' records that are not from the stream.
    fn take_changes(&mut self, changes: Vec<PeerChange>) {
        for PeerChange { key, value } in changes {
            let (decoder, undecodable) = (&self.decoder, &mut self.undecodable);
            decode(
                decoder,
                undecodable,
                &mut self.pending,
                &key,
                value.as_deref(),
            );
            let kind = value.as_ref().map_or(EventType::Delete, |_| EventType::Put);
            let kv = KeyValue {
                key,
                value: value.unwrap_or_default(),
                ..KeyValue::default()
            };
            let events = vec![Event {
                r#type: kind.into(),
                kv: Some(kv),
                prev_kv: None,
            }];
            // One by one, because the cache limits the size of a message.
            self.cache.note(&AgentWatchResponse {
                message: Some(Message::Events(Events {
                    events,
                    ..Events::default()
                })),
            });
        }
    }

    async fn open(&mut self, mut request: AgentWatchRequest) -> anyhow::Result<AgentWatch> {
        let wait = if self.may_replay {
            ANSWER_WAIT_WITH_CACHE
        } else {
            ANSWER_WAIT
        };
        let (client, deadline) = (self.client.clone(), Instant::now() + wait);
        // A replica without a leader copies no peer, so a VM must leave it.
        let has_leader = self.node.config.machine.is_some();
        let mut has_sent_ledger = false;
        loop {
            let watch = timeout_at(
                deadline,
                client.watch_records_while(request.clone(), has_leader),
            );
            let answer = self.beside_peers(watch).await;
            match answer.context("the server does not answer the request for records")? {
                Err(error) if error.wants_ledger() && !has_sent_ledger => {
                    has_sent_ledger = true;
                    request.ledger = Some(self.ledger.report(true));
                }
                answer => return Ok(answer?),
            }
        }
    }

    /// Follows the records until the stream breaks, or until it must be opened with another request.
    async fn follow(&mut self) -> anyhow::Result<()> {
        let (selection, may_resume) = self.selection.request().await;
        if !may_resume || self.has_diverged {
            self.store_id = 0;
        }
        let resumes = self.store_id != 0;
        let request = AgentWatchRequest {
            store_id: self.store_id,
            resume_after_revision: if self.store_id == 0 { 0 } else { self.revision },
            takes_watermarks: true,
            heartbeat: self.store_heartbeat.clone(),
            ledger: Some(self.ledger.report(false)),
            takes_packed: true,
            ..selection
        };
        let mut stream = self.open(request).await?;
        if resumes && self.has_diverged {
            return Ok(());
        }
        let mut beats = ticks::every(BEAT_EVERY);
        let mut retry = false;
        let mut trusted = self.node.reconciler.trusted.subscribe();
        let mut policies = self.node.inputs.subscribe(&[Topic::Policies]);
        loop {
            self.ledger.store_if_due(&self.node.files);
            if !self.listing && self.cache.needs_listing() {
                self.store_id = 0;
                return Ok(());
            }
            let expired = self.delegate.expire();
            if !expired.is_empty() {
                self.take_changes(expired);
                retry = !self.round();
            }
            // Without a store, the first message of a listing is still to come.
            if !self.listing && self.store_id != 0 && self.selection.is_outdated() {
                return Ok(());
            }
            let first = tokio::select! {
                message = stream.next() => Some(message?.context("the server ended the stream")?),
                () = tokio::time::sleep(RETRY_AFTER), if retry => None,
                () = beats.tick(), if !retry => {
                    self.heartbeat.beat();
                    continue;
                }
                Ok(()) = trusted.changed(), if self.store_id != 0 => None,
                // A new pod may have policies that need more records.
                Ok(()) = policies.changed() => continue,
            };
            self.heartbeat.beat();

            let has_message = first.is_some();
            let mut next = first;
            for count in 1..=MESSAGES_PER_ROUND_MAX {
                let Some(message) = next.take() else { break };
                if message
                    .message
                    .as_ref()
                    .is_some_and(|of| !self.selection.accept(of))
                {
                    return Ok(());
                }
                self.handle(message)?;
                if count < MESSAGES_PER_ROUND_MAX
                    && let Some(ready) = stream.next().now_or_never()
                {
                    next = Some(ready?.context("the server ended the stream")?);
                }
            }
            if !self.listing {
                retry = !self.round();
            }
            if has_message {
                self.node.signals.has_records.send_replace(!self.listing);
                self.node.findings.set(&RECORD_STREAM_BROKEN, None);
            }
        }
    }

    fn send(&mut self) {
        // Not every record has a topic.
        let is_record = |observation: &Observation| matches!(observation, Observation::Record(_));
        if self.pending.iter().any(is_record) {
            ticks::note_change();
        }
        self.node
            .reconciler
            .observe_all(std::mem::take(&mut self.pending));
    }

    /// Has the pending observations applied. Returns false if another round is needed without a new message.
    fn round(&mut self) -> bool {
        self.may_replay = false;
        self.pending.push(Observation::Time(self.clock.now_ms()));
        self.send();
        let kept = self
            .node
            .reconciler
            .read(|now| now.kept_entries())
            .unwrap_or(0);
        let trusted = *self.node.reconciler.trusted.borrow();
        let metric = &self.node.metrics.kept_entries;
        let kept_before = metric.set(i64::try_from(kept).unwrap_or(i64::MAX));
        if kept > 0 && kept_before == 0 {
            warn!(
                entries = kept,
                store_id = format!("{:x}", self.store_id),
                "the server has a new store that does not list these kernel entries; keeping other clusters' until their copy is \
                 complete or they are removed from the server's configuration, and own ones for up to {} s",
                ABSENCE_GRACE_MS / 1000
            );
        }
        if trusted && self.store_id != 0 && self.held_store != Some(self.store_id) {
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
        let awaits_time = self.node.reconciler.read(|now| now.has_pending_problems()) == Some(true);
        (trusted || !self.distrusts()) && !awaits_time
    }

    /// Returns whether the kernel's entries are from another store than the server's.
    fn distrusts(&self) -> bool {
        self.over_entries && self.held_store != Some(self.store_id)
    }

    /// Takes the cached records. The node is then like one that has lost its server while it ran.
    fn replay(&mut self) -> anyhow::Result<()> {
        let messages = tokio::task::block_in_place(|| self.cache.replay(self.over_entries))?;
        warn!("no server answers; using the records of the last run until one does");
        // The policies of these records are retained if the server comes back with a new store.
        let had_entries = std::mem::replace(&mut self.over_entries, true);
        for message in messages {
            self.heartbeat.beat();
            let is_start = matches!(message, Message::Start(_));
            self.apply(AgentWatchResponse {
                message: Some(message),
            })?;
            if is_start && had_entries {
                self.pending.push(Observation::Provisional(true));
            }
        }
        // The cache lacks secrets, so the stream cannot resume.
        self.store_id = 0;
        Ok(())
    }

    fn handle(&mut self, mut message: AgentWatchResponse) -> anyhow::Result<()> {
        if let Some(Message::Listing(listing)) = &mut message.message {
            listing
                .unpack()
                .context("cannot unpack the server's listing")?;
        }
        let mut begins_listing = false;
        if let Some(Message::Start(start)) = &message.message {
            self.has_diverged = false;
            begins_listing = start.full_listing;
        }
        let released = message
            .message
            .as_mut()
            .map(|message| self.delegate.filter(message));
        self.cache.note(&message);
        self.ledger.note(&message);
        self.apply(message)?;
        self.may_replay |= begins_listing;
        if begins_listing && self.distrusts() {
            // This listing replaces the cache, which is the only copy of the policies that the new store lacks.
            self.retained.store_and_flush();
        }
        if let Some(changes) = released.filter(|changes| !changes.is_empty()) {
            self.take_changes(changes);
        }
        Ok(())
    }

    fn apply(&mut self, message: AgentWatchResponse) -> anyhow::Result<()> {
        let now_ms = self.clock.now_ms();
        let (first, pending) = (self.pending.len(), &mut self.pending);
        let mut take = |kv: &KeyValue, is_put: bool| {
            if kv.key == HEARTBEAT_KEY.as_bytes() {
                // A clone would keep the whole message in memory.
                self.store_heartbeat = is_put.then(|| KeyValue {
                    key: kv.key.to_vec().into(),
                    value: kv.value.to_vec().into(),
                    ..*kv
                });
            }
            // A store that was rolled back keeps its id, so its record may be from before the loss.
            if is_put
                && kv.key == AWAITED_NODES_KEY.as_bytes()
                && self.held_store.is_some_and(|id| id != 0)
            {
                pending.extend(awaited_nodes(&kv.value, self.store_id));
            }
            let value = is_put.then_some(&kv.value[..]);
            decode(
                &self.decoder,
                &mut self.undecodable,
                pending,
                &kv.key,
                value,
            );
        };
        let remote_pods = message
            .message
            .as_ref()
            .and_then(selection::of_message)
            .map(Observation::RemotePods);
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
                send_if_new(relayed, Some(start.relayed_peers.clone()));
                let names = start.peers.iter().map(|peer| peer.as_str().into());
                pending.push(Observation::Peers(
                    start.peers_known.then(|| names.collect()),
                ));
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
                    self.undecodable.clear();
                    pending.push(Observation::ListingBegins);
                    pending.extend(remote_pods);
                    if self.over_entries && self.held_store != Some(start.store_id) {
                        pending.push(Observation::NewStore(now_ms));
                        if !start.rolled_back
                            && self.ledger.report(false).store_id == start.store_id
                        {
                            pending.push(Observation::SameHistory);
                        }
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
                    pending.push(Observation::ListingEnds);
                    self.listing = false;
                    self.revision = listing.revision;
                }
            }
            Some(Message::Events(events)) => {
                for event in &events.events {
                    let Some(kv) = &event.kv else { continue };
                    take(kv, event.r#type() == EventType::Put);
                }
                // The model tells by the new selection which deleted pods have ended.
                pending.splice(first..first, remote_pods);
                self.revision = events.revision;
            }
            Some(Message::Progress(progress)) => self.revision = progress.revision,
            Some(Message::Watermarks(all)) => {
                for watermark in all.watermarks {
                    pending.push(progress(watermark));
                }
            }
            None => {}
        }
        if !self.listing {
            let position = Position {
                store_id: self.store_id,
                revision: self.revision,
            };
            pending.push(Observation::Progress(self.cluster.clone(), position));
        } else {
            // The owner takes a listing in parts, so that it is in memory only once.
            self.send();
        }
        Ok(())
    }
}

/// Adds the observations for one record; no value means that it was deleted.
fn decode(
    decoder: &Decoder,
    undecodable: &mut HashSet<Vec<u8>>,
    pending: &mut Vec<Observation>,
    key: &[u8],
    value: Option<&[u8]>,
) {
    match decoder.decode(key, value) {
        Ok(change) => pending.push(Observation::Record(change)),
        Err(refusal) if value.is_some() => {
            undecodable.insert(key.to_vec());
            pending.push(Observation::Refused(key.to_vec(), Some(refusal)));
            return;
        }
        Err(_) => {}
    }
    pending.extend(
        undecodable
            .take(key)
            .map(|key| Observation::Refused(key, None)),
    );
}

/// Returns `None` for a record that the store has inherited from another one.
fn awaited_nodes(value: &[u8], store_id: u64) -> Option<Observation> {
    let mut words = str::from_utf8(value).ok()?.split_whitespace();
    (words.next()? == store_id.to_string())
        .then(|| Observation::AwaitedNodes(words.map(str::to_owned).collect()))
}

fn progress(watermark: Watermark) -> Observation {
    let position = Position {
        store_id: watermark.store_id,
        revision: watermark.revision,
    };
    Observation::Progress(watermark.cluster.into(), position)
}

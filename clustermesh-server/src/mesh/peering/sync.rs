//! One connection to a peer: its configuration, its listings at one revision, then its events.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use clustermesh_api::etcd::rpc::{RangeRequest, WatchCreateRequest, WatchResponse};
use clustermesh_api::keys::{HEARTBEAT_KEY, Kind, SYNCED_PREFIX};
use clustermesh_api::records::EndpointSlicesExportMode;
use clustermesh_client::{Client, WatchStream};
use clustermesh_core::limits::VERSION_OVERHEAD_BYTES;
use clustermesh_decisions::peering::aliases::Need;
use clustermesh_decisions::peering::{
    ConfigRefused, Ingested, PeerChange, PeerCopyState, StoreShare, aliases, copied_config, pins,
};
use clustermesh_decisions::{Reader, Txn, prefix_end};
use clustermesh_rpc::v1::peer_status::State;
use futures_util::FutureExt;
use tokio::time::Instant;
use tonic::Code;
use tracing::{info, warn};

use super::accept::{accept, narrowed, retire_copy};
use super::batch::{Batch, WATCH_CANARIES, WATCH_CONFIG, WATCH_HEARTBEAT, WATCH_RECORDS};
use super::error::LinkError;
use super::history;
use super::imports;
use super::listing::{self, range_of};
use super::refusals::{Named, RefusalLog};
use super::status::config_key;
use super::switch;
use super::timing::{Listings, Timing};
use super::writer::Writer;
use super::{Shared, Terms};
use crate::mesh::reader::LiveReader;
use crate::metrics::{ClusterLabels, ClusterReasonLabels};

/// Shortest time between listings that are repeated because a range became free.
const RELIST_INTERVAL: Duration = Duration::from_secs(30);

/// A listing that the peer's compactions overtake is taken up again so often before the link is given up.
const MAX_LISTING_ATTEMPTS: usize = 8;

/// Limits on what one peer can cause, over all its connections.
#[derive(Debug, Default)]
pub(super) struct Limits {
    refusals: RefusalLog,
    listings: Listings,
}

/// A connection in which the peer's configuration was accepted.
pub(super) struct CopySession<'a> {
    shared: &'a Shared,
    name: &'a str,
    client: Client,
    copy: &'a mut PeerCopyState,
    limits: &'a mut Limits,
    writer: Writer<'a>,
    /// The peer's configuration, as far as it concerns this cluster.
    config: Bytes,
    /// Its copy was last written under these.
    terms: Arc<Terms>,
    /// While the copy lacks records that the peer's present mode needs, agents go by this one.
    earlier_mode: Option<EndpointSlicesExportMode>,
    store_id: u64,
    listed: Option<Instant>,
    /// The needs for which there was no room, and when.
    unmet: Option<(BTreeSet<Need>, Instant)>,
}

/// Why a watch ended without an error.
enum Next {
    /// List everything again.
    Relist,
}

impl<'a> CopySession<'a> {
    /// Reads and judges the configuration, and takes up the copy that is there.
    pub(super) async fn begin(
        shared: &'a Shared,
        term: u64,
        name: &'a str,
        client: Client,
        copy: &'a mut Option<PeerCopyState>,
        limits: &'a mut Limits,
    ) -> Result<Self, LinkError> {
        let response = client
            .range(RangeRequest {
                key: config_key(name).into(),
                ..RangeRequest::default()
            })
            .await
            .map_err(|error| match error.code() {
                Some(Code::PermissionDenied) => ConfigRefused::Denied(name.to_owned()).into(),
                _ => LinkError::from(error),
            })?;
        let header = response.header.unwrap_or_default();
        let store_id = header.cluster_id;
        if store_id == 0 {
            return Err(LinkError::Protocol(
                "the peer's answers carry no cluster id".to_owned(),
            ));
        }
        let config = response.kvs.into_iter().next();
        let config = config.map(|kv| narrowed(shared, kv.value));
        let peer = accept(shared, name, config.as_deref(), BTreeSet::new()).await?;
        let config = config.unwrap_or_default();
        let warning = peer.warning().unwrap_or_default();
        let mut is_new = false;
        shared.statuses.update(name, |status| {
            status.set_state(State::Syncing);
            status.cluster_id = peer.cluster_id;
            aliases::report(&peer, status);
            is_new = status.warning != warning;
            status.warning.clone_from(&warning);
        });
        if is_new && !warning.is_empty() {
            warn!(peer = name, "{warning}");
        }
        let is_rewritten = retire_copy(shared, &peer).await?;
        let mut writer = Writer::new(shared, name).await?;
        if writer.store_id() == store_id
            && (header.revision < writer.revision()
                || !history::continues(&shared.store, name, &client, writer.revision()).await?)
        {
            // Its changes may have revisions that the copy has passed already.
            warn!(
                peer = name,
                revision = header.revision,
                copied = writer.revision(),
                "the peer's store was rolled back, or has compacted the history that was copied; copying all its records again"
            );
            writer.begin(store_id, header.revision);
        }
        if is_rewritten {
            writer.begin(store_id, header.revision);
        }
        if shared.store.leading_term() != Some(term) {
            // Another replica may have copied on before the cursor was read.
            *copy = None;
        }
        let owners = shared.owners.lock().await;
        let kept = copy
            .take()
            .filter(|of| *of.peer() == peer && !of.is_outdated(&owners));
        drop(owners);
        let state = match kept {
            Some(state) => state,
            None => {
                let (state, changes) = shared
                    .judge(|owners, reader| PeerCopyState::restore(peer, owners, reader))
                    .await;
                writer.write(changes).await?;
                state.with_quota(shared.quota)
            }
        };
        Ok(Self {
            shared,
            name,
            client,
            copy: copy.insert(state),
            limits,
            writer,
            earlier_mode: switch::earlier_mode(&shared.store, name, &config),
            config,
            terms: shared.terms(),
            store_id,
            listed: None,
            unmet: None,
        })
    }

    /// Copies until something breaks.
    pub(super) async fn run(&mut self, synced: &mut bool) -> Result<!, LinkError> {
        // An earlier release may have made the copy.
        if self.copy.pins().lack_nodes() {
            let prefix = Kind::Nodes.cache_prefix(self.name);
            let copied = LiveReader(&self.shared.store).list(prefix.as_bytes());
            self.pin(&Vec::from_iter(copied.iter().map(|kv| &kv.value)))
                .await?;
        }
        let mut resume = self.writer.is_synced()
            && self.writer.store_id() == self.store_id
            && self.earlier_mode.is_none()
            && !self.copy.lacks_allowed();
        loop {
            if resume {
                // Canaries are not part of the records' revision order: they are always read afresh.
                self.canaries(0).await?;
                let changes = vec![self.own_config()?];
                self.writer.write(changes).await?;
                info!(
                    peer = self.name,
                    revision = self.writer.revision(),
                    "peer copy resumes"
                );
            } else {
                self.list().await?;
            }
            let Next::Relist = self.watch(synced).await?;
            resume = false;
        }
    }

    /// Stores the ranges in which the peer is first seen. Call it before these node records are judged.
    async fn pin(&mut self, nodes: &[&Bytes]) -> Result<(), LinkError> {
        let Some(pins) = self
            .copy
            .pins()
            .completed(&self.config, nodes.iter().copied())
        else {
            return Ok(());
        };
        let mut txn = Txn::new();
        txn.put(pins::key(self.name), pins.encode());
        self.shared.store.txn_planned(txn.into_request()).await?;
        self.copy.set_pins(pins);
        Ok(())
    }

    fn own_config(&self) -> Result<PeerChange, LinkError> {
        Ok(PeerChange {
            key: config_key(self.name).into(),
            value: Some(copied_config(
                self.copy.peer(),
                &switch::in_mode(&self.config, self.earlier_mode.as_ref()),
                |cluster| self.terms.may_evacuate(self.name, cluster),
            )?),
        })
    }

    /// Reads the canaries, at `revision` or (0) now; the revision at which they were read.
    async fn canaries(&mut self, revision: i64) -> Result<i64, LinkError> {
        let prefix = format!("{SYNCED_PREFIX}{}/", self.name);
        let listing = listing::collect(self.client.list(range_of(&prefix, revision))).await?;
        self.check_store(listing.store_id)?;
        let events: Vec<_> = listing
            .kvs
            .into_iter()
            .map(|kv| (kv.key, Some(kv.value)))
            .collect();
        let mut owners = self.shared.owners.lock().await;
        self.copy.begin_canaries();
        let outcome = self.copy.ingest(&mut owners, &events);
        drop(owners);
        self.log_refused(&outcome);
        Ok(listing.revision)
    }

    /// A complete listing at one revision; Raft writes what differs.
    async fn list(&mut self) -> Result<(), LinkError> {
        self.shared
            .statuses
            .update(self.name, |status| status.set_state(State::Syncing));
        let pause = self.limits.listings.pause(Instant::now());
        if !pause.is_zero() {
            warn!(
                peer = self.name,
                seconds = pause.as_secs(),
                "the peer makes this server copy all its records again and again; waiting before the next copy"
            );
            tokio::time::sleep(pause).await;
        }
        self.listed = Some(Instant::now());
        // A copy that equals a revision of this store spares reading what did not change since.
        let mut equal: BTreeMap<Kind, i64> = BTreeMap::new();
        if self.writer.is_synced() && self.writer.store_id() == self.store_id {
            let revision = self.writer.revision();
            // An earlier leader may have copied only some backends of a service, and does not say of which.
            let has_parts = !self.copy.refused_known();
            let is_whole =
                |kind: &Kind| !has_parts || !matches!(kind, Kind::Services | Kind::EndpointSlices);
            let kinds = Kind::ALL.into_iter().filter(is_whole);
            equal.extend(kinds.map(|kind| (kind, revision)));
        }
        for attempt in 1..=MAX_LISTING_ATTEMPTS {
            match self.list_at_one_revision(&mut equal).await {
                // Records that were read stay. The next attempt reads those that are missing or have changed.
                Err(LinkError::Client(error)) if error.is_compacted() => {
                    info!(
                        peer = self.name,
                        attempt,
                        "the peer compacted the revision that was being copied; retrying with a newer one"
                    );
                }
                outcome => return outcome,
            }
        }
        Err(LinkError::Protocol(format!(
            "the peer compacted the revision that was being copied {MAX_LISTING_ATTEMPTS} times in a row; \
             let the peer's compaction keep more history than one copy takes"
        )))
    }

    /// One attempt; `equal` says, and learns, which revision of this store our copy of a kind equals.
    async fn list_at_one_revision(
        &mut self,
        equal: &mut BTreeMap<Kind, i64>,
    ) -> Result<(), LinkError> {
        let revision = self.canaries(0).await?;
        self.writer.begin(self.store_id, revision);
        // The configuration stands before the records, the canaries after them: readers rely on that order.
        let config = self.own_config()?;
        self.writer.write(vec![config]).await?;
        self.copy.begin_listing();
        for kind in Kind::ALL {
            if !self.copy.peer().exports(kind) {
                if self.earlier_mode.is_none() {
                    self.replace(kind, &[]).await?;
                }
                continue;
            }
            let prefix = self.copy.peer().source_prefix(kind);
            let read = match equal.get(&kind).copied() {
                Some(since) => {
                    let store = &self.shared.store;
                    listing::since(&self.client, store, self.copy, &prefix, revision, since).await?
                }
                None => listing::full(&self.client, &prefix, revision).await?,
            };
            self.check_store(read.store_id)?;
            self.count_read(read.values_read);
            let records = read.records;
            self.replace(kind, &records).await?;
            equal.insert(kind, revision);
        }
        let complete = self.is_complete();
        if complete && self.earlier_mode.take().is_some() {
            let config = self.own_config()?;
            self.writer.write(vec![config]).await?;
            // No agent reads these any more.
            for kind in Kind::ALL {
                if !self.copy.peer().exports(kind) {
                    self.replace(kind, &[]).await?;
                }
            }
        }
        self.writer.advance(Vec::new(), revision, complete).await?;
        self.limits.listings.ended(Instant::now());
        info!(peer = self.name, revision, complete, "peer listed");
        Ok(())
    }

    fn update_share(&mut self) {
        self.copy.set_share(StoreShare {
            bytes: self.shared.store.share_of_peer(self.name),
            record_overhead_bytes: VERSION_OVERHEAD_BYTES,
        });
    }

    async fn replace(&mut self, kind: Kind, records: &[(Bytes, Bytes)]) -> Result<(), LinkError> {
        if kind == Kind::Nodes {
            self.pin(&Vec::from_iter(records.iter().map(|(_, value)| value)))
                .await?;
        }
        self.update_share();
        let judged = self.shared.judge(|owners, reader| {
            let now = clustermesh_raft::wall_clock();
            self.copy.replace(owners, kind, records, reader, now)
        });
        let outcome = judged.await;
        self.log_refused(&outcome);
        self.writer.write(outcome.changes).await?;
        self.allocate().await
    }

    /// Gives refused nodes the addresses that they lack. The connection then ends, because the copy must be rewritten.
    async fn allocate(&mut self) -> Result<(), LinkError> {
        let needs = self.copy.needs();
        let was_tried = |(unmet, at): &(BTreeSet<Need>, Instant)| {
            *unmet == needs && at.elapsed() < RELIST_INTERVAL
        };
        if needs.is_empty() || self.unmet.as_ref().is_some_and(was_tried) {
            return Ok(());
        }
        let peer = accept(self.shared, self.name, Some(&self.config), needs.clone()).await?;
        if peer != *self.copy.peer() {
            return Err(LinkError::Reconfigured);
        }
        self.unmet = Some((needs, Instant::now()));
        Ok(())
    }

    fn count_read(&self, values: usize) {
        let labels = ClusterLabels {
            cluster: self.name.to_owned(),
        };
        self.shared
            .metrics
            .values_read
            .get_or_create(&labels)
            .inc_by(values as u64);
    }

    fn is_complete(&self) -> bool {
        self.copy.completed().count() == Kind::ALL.len()
    }

    fn check_store(&self, store_id: u64) -> Result<(), LinkError> {
        if store_id == self.store_id {
            return Ok(());
        }
        Err(LinkError::Protocol(format!(
            "the peer's store {:x} was replaced by {store_id:x}; copying its records again",
            self.store_id
        )))
    }

    /// Follows the events after the cursor.
    async fn watch(&mut self, synced: &mut bool) -> Result<Next, LinkError> {
        let tree = self.copy.peer().source_tree().prefix();
        let from = self.writer.revision() + 1;
        let watch = |watch_id, prefix: &str, start_revision| WatchCreateRequest {
            key: prefix.to_owned().into(),
            range_end: prefix_end(prefix.as_bytes()),
            start_revision,
            watch_id,
            ..WatchCreateRequest::default()
        };
        let config = WatchCreateRequest {
            key: config_key(self.name).into(),
            start_revision: from,
            watch_id: WATCH_CONFIG,
            ..WatchCreateRequest::default()
        };
        let mut stream = self
            .client
            .watch([
                // One watch for all kinds, so that their events come in the order of their revisions.
                watch(WATCH_RECORDS, tree, from),
                watch(
                    WATCH_CANARIES,
                    &format!("{SYNCED_PREFIX}{}/", self.name),
                    from,
                ),
                config,
                watch(WATCH_HEARTBEAT, HEARTBEAT_KEY, 0),
            ])
            .await?;
        // Its answer comes behind everything that happened before.
        stream.request_progress().await?;
        // The watch begins after the listing, and the configuration was read before it. A new peer publishes its aliases just then.
        let config = self.client.get(config_key(self.name)).await?;
        self.take_config(config.map(|kv| kv.value)).await?;
        let mut heartbeat = self.client.get(HEARTBEAT_KEY).await?;
        let mut note_due = Instant::now();
        let mut caught_up = false;
        let mut awaited = self.shared.statuses.awaited.subscribe();
        let mut timing = Timing::new(Instant::now(), self.shared.terms().configured.len());
        loop {
            if let Some(newest) = heartbeat.take_if(|_| Instant::now() >= note_due) {
                history::note(&self.shared.store, self.name, Some(&newest)).await;
                note_due = Instant::now() + history::NOTE_INTERVAL;
            }
            let response = tokio::select! {
                response = stream.next() => response?,
                Ok(()) = awaited.changed() => {
                    timing.hurry(Instant::now());
                    continue;
                }
                () = tokio::time::sleep_until(timing.next_ask()) => {
                    timing.check_silence(Instant::now())?;
                    stream.request_progress().await?;
                    timing.asked(Instant::now());
                    self.follow_terms().await?;
                    if let Some(next) = self.reconsider().await? {
                        return Ok(next);
                    }
                    continue;
                }
            };
            timing.heard(Instant::now());
            self.shared.statuses.heard(self.name);
            let mut batch = self.gather(&mut stream, response)?;
            heartbeat = batch.heartbeat.take().or(heartbeat);
            if batch.changed {
                timing.hurry(Instant::now());
            }
            let cursor = self.writer.revision();
            if batch.progressed && !timing.moves_cursor(Instant::now(), batch.revision - cursor) {
                batch.revision = cursor;
            }
            caught_up |= batch.progressed;
            if let Some(next) = self.take(batch).await? {
                return Ok(next);
            }
            self.report_state(caught_up, synced);
        }
    }

    /// Takes a response and those that are ready behind it.
    fn gather(
        &mut self,
        stream: &mut WatchStream,
        first: Option<WatchResponse>,
    ) -> Result<Batch, LinkError> {
        let mut batch = Batch::after(self.writer.revision());
        let mut next = Some(first);
        while let Some(response) = next.take() {
            let response = response
                .ok_or_else(|| LinkError::Protocol("the peer ended the watch stream".to_owned()))?;
            let store_id = response
                .header
                .map(|header| header.cluster_id)
                .unwrap_or_default();
            self.check_store(store_id)?;
            batch.add(response)?;
            if batch.is_full() {
                break;
            }
            next = stream.next().now_or_never().transpose()?;
        }
        Ok(batch)
    }

    async fn take(&mut self, batch: Batch) -> Result<Option<Next>, LinkError> {
        if batch.relist {
            return Ok(Some(Next::Relist));
        }
        self.take_config(batch.config).await?;
        let prefix = self.copy.peer().source_prefix(Kind::Nodes);
        let nodes = batch
            .events
            .iter()
            .filter(|(key, _)| key.starts_with(prefix.as_bytes()));
        let nodes = Vec::from_iter(nodes.filter_map(|(_, value)| value.as_ref()));
        if !nodes.is_empty() {
            self.pin(&nodes).await?;
        }
        self.update_share();
        let outcome = self
            .copy
            .ingest(&mut *self.shared.owners.lock().await, &batch.events);
        self.log_refused(&outcome);
        // Before the cursor passes those nodes: the next leader would not know of them.
        self.allocate().await?;
        self.writer
            .advance(outcome.changes, batch.revision, self.writer.is_synced())
            .await?;
        // The peer's own list became complete after ours was taken: only a listing from now on says what is absent.
        if !outcome.completed.is_empty() && !self.writer.is_synced() {
            return Ok(Some(Next::Relist));
        }
        Ok(None)
    }

    async fn take_config(&mut self, config: Option<Bytes>) -> Result<(), LinkError> {
        let config = config.map(|config| narrowed(self.shared, config));
        if let Some(config) = config.filter(|config| *config != self.config) {
            // A change that concerns only our agents needs no new connection.
            let peer = accept(self.shared, self.name, Some(&config), BTreeSet::new()).await?;
            if peer != *self.copy.peer() {
                return Err(LinkError::Reconfigured);
            }
            self.config = config;
            self.pin(&[]).await?;
            let changes = vec![self.own_config()?];
            self.writer.write(changes).await?;
        }
        Ok(())
    }

    /// The peer, or a cluster that it evacuates, may have joined or left our group.
    async fn follow_terms(&mut self) -> Result<(), LinkError> {
        let before = std::mem::replace(&mut self.terms, self.shared.terms());
        if !Arc::ptr_eq(&before, &self.terms) && before.settings.ties != self.terms.settings.ties {
            let has_moved = self.terms.settings.tie(self.name) != self.copy.peer().tie;
            if has_moved && imports::has_policies(&self.shared.store) {
                return Err(LinkError::Reconfigured);
            }
            let (changes, writer) = (vec![self.own_config()?], &mut self.writer);
            writer
                .advance(changes, writer.revision(), writer.is_synced())
                .await?;
        }
        Ok(())
    }

    /// Refused records may be acceptable since another peer gave something up.
    async fn reconsider(&mut self) -> Result<Option<Next>, LinkError> {
        let (changes, relist) = {
            let mut owners = self.shared.owners.lock().await;
            if self.copy.is_outdated(&owners) {
                return Err(LinkError::Outdated);
            }
            let changes = self.copy.reconsider(&mut owners);
            (changes, self.copy.needs_relist(&owners))
        };
        self.writer.write(changes).await?;
        self.allocate().await?;
        let rested = self
            .listed
            .is_none_or(|listed| listed.elapsed() >= RELIST_INTERVAL);
        Ok((relist && rested).then_some(Next::Relist))
    }

    fn report_state(&mut self, caught_up: bool, synced: &mut bool) {
        let now = if caught_up && self.writer.is_synced() {
            State::Synced
        } else {
            State::Syncing
        };
        *synced |= now == State::Synced;
        let labels = ClusterLabels {
            cluster: self.name.to_owned(),
        };
        self.shared
            .metrics
            .synced
            .get_or_create(&labels)
            .set(i64::from(now == State::Synced));
        let refused_known = self.copy.refused_known();
        let refused = self
            .copy
            .refused_counts()
            .into_iter()
            .map(|(reason, count)| (reason.to_owned(), count))
            .collect();
        self.shared.statuses.update(self.name, |status| {
            if status.state() != now {
                status.set_state(now);
                if now == State::Synced {
                    status.last_error.clear();
                    status.failure = Default::default();
                }
            }
            status.refused_records = refused;
            status.refused_incomplete = !refused_known;
        });
    }

    fn log_refused(&mut self, outcome: &Ingested) {
        for refusal in &outcome.refused {
            let labels = ClusterReasonLabels {
                cluster: self.name.to_owned(),
                reason: refusal.reason().to_owned(),
            };
            self.shared.metrics.refused.get_or_create(&labels).inc();
            let (peer, reason) = (self.name, refusal.reason());
            let Some(Named { unnamed, is_last }) = self.limits.refusals.admit(Instant::now())
            else {
                continue;
            };
            if unnamed == 0 {
                warn!(peer, reason, %refusal, "record refused");
            } else {
                warn!(
                    peer,
                    reason,
                    %refusal,
                    unnamed,
                    "record refused; `unnamed` others were refused before without a log line"
                );
            }
            if is_last {
                warn!(
                    peer,
                    "too many refused records: for a while they are not logged, only counted by reason in \
                     `clustermesh status`"
                );
            }
        }
    }
}

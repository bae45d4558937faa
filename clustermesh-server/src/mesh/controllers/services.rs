//! The service join: follows the store, writes endpoint slices at once and service records at most once a second each.

use std::time::{Duration, Instant};

use clustermesh_api::etcd::rpc::{
    DeleteRangeRequest, PutRequest, RequestOp, TxnRequest, request_op,
};
use clustermesh_api::keys::{OWN_PREFIX, STATE_PREFIX};
use clustermesh_core::{EventKind, KeyRange};
use clustermesh_decisions::services::{Change, ServiceJoin};
use clustermesh_decisions::{ClusterSettings, prefix_end};
use clustermesh_process::{Drain, Stopwatch};
use clustermesh_raft::{WatchItem, WatchSpec};
use futures_util::FutureExt;
use std::sync::Arc;
use tracing::warn;

use crate::mesh::reader::StateReader;
use crate::metrics::ControllerMetrics;
use crate::retried;
use crate::store::{Store, TokioWatcher};

/// Name of this controller in the metric of failed runs.
const CONTROLLER: &str = "services";
/// Events taken before what they caused is written: bounds the delay of the first one.
const MAX_EVENT_GROUPS_PER_ROUND: usize = 1_024;
/// Records of one transaction.
const MAX_CHANGES_PER_TXN: usize = 512;
/// Bytes of values of one transaction.
const MAX_BYTES_PER_TXN: usize = 1 << 20;
/// A new leader writes what the one before it left undone after this time, at most.
const LEADER_POLL: Duration = Duration::from_millis(500);
/// Watchers get a change a moment after it is applied.
const HAND_OUT_PAUSE: Duration = Duration::from_millis(5);
/// Pause before failed writes are made again.
const RETRY_PAUSE: Duration = Duration::from_millis(500);

/// Runs until the drain begins; begins anew when the watch was compacted away.
pub async fn run(
    store: Store,
    settings: Arc<ClusterSettings>,
    metrics: ControllerMetrics,
    drain: Drain,
) {
    loop {
        let round = Round::new(&store, &settings, &metrics);
        tokio::select! {
            () = round.run() => {}
            () = drain.draining() => return,
        }
        metrics.count_failure(CONTROLLER);
        tokio::select! {
            () = tokio::time::sleep(RETRY_PAUSE) => {}
            () = drain.draining() => return,
        }
    }
}

struct Round<'a> {
    store: &'a Store,
    metrics: &'a ControllerMetrics,
    join: ServiceJoin,
    watcher: TokioWatcher,
    clock: Stopwatch,
    /// This replica has led without a break since it last read what is published.
    is_leading: bool,
    /// Failed writes wait until then.
    not_before: Option<Instant>,
}

impl<'a> Round<'a> {
    fn new(store: &'a Store, settings: &ClusterSettings, metrics: &'a ControllerMetrics) -> Self {
        let (join, revision) = store.read(|state| {
            let join = ServiceJoin::from_view(settings.clone(), &StateReader(state));
            (join, state.revision())
        });
        let prefix =
            |prefix: &'static str| KeyRange::Between(prefix.into(), prefix_end(prefix.as_bytes()));
        Self {
            watcher: store.watch(WatchSpec {
                ranges: vec![prefix(STATE_PREFIX), prefix(OWN_PREFIX)],
                start_revision: revision + 1,
                filter: None,
                cursors: false,
            }),
            store,
            metrics,
            join,
            clock: Stopwatch::start(),
            is_leading: false,
            not_before: None,
        }
    }

    /// Until the watch ends.
    async fn run(mut self) {
        loop {
            self.write().await;
            let wait = self.next_due();
            let item = tokio::select! {
                item = self.watcher.next() => item,
                () = tokio::time::sleep(wait) => continue,
            };
            let mut next = Some(item);
            let mut groups = 0;
            while let Some(item) = next.take() {
                match item {
                    Ok(item) => self.take(&item),
                    Err(end) => {
                        warn!(
                            %end,
                            "lost track of changes to services; reading all again to merge those of all clusters"
                        );
                        return;
                    }
                }
                groups += 1;
                if groups < MAX_EVENT_GROUPS_PER_ROUND {
                    next = self.watcher.next().now_or_never();
                }
            }
        }
    }

    /// Time until something waits to be written.
    fn next_due(&self) -> Duration {
        const IDLE: Duration = Duration::from_secs(3_600);
        if !self.store.is_leader() {
            return LEADER_POLL;
        }
        if let Some(not_before) = self.not_before {
            return not_before.saturating_duration_since(Instant::now());
        }
        match self.join.services_due_ms() {
            Some(due) => Duration::from_millis(
                u64::try_from(due.saturating_sub(self.clock.now_ms().cast_signed())).unwrap_or(0),
            ),
            None => IDLE,
        }
    }

    fn take(&mut self, item: &WatchItem) {
        if let WatchItem::Events(events) = item {
            for event in events.events() {
                let is_put = event.kind() == EventKind::Put;
                let value = is_put.then(|| event.kv().value_bytes());
                self.join.handle(event.key(), value);
            }
        }
    }

    /// Reads the records that earlier leaders have published, once all changes of their time have come. Without this,
    /// records that this replica does not know of would never be deleted. Returns false if it cannot read them now.
    async fn take_over(&mut self) -> bool {
        if self.store.linearize().await.is_err() {
            return false;
        }
        let newest = self.store.revision();
        loop {
            self.watcher.request_progress();
            let reached = loop {
                match self.watcher.next().await {
                    Ok(WatchItem::Progress { revision }) => break revision,
                    Ok(item) => self.take(&item),
                    // The next call gives the same.
                    Err(_) => return false,
                }
            };
            if reached >= newest {
                break;
            }
            tokio::time::sleep(HAND_OUT_PAUSE).await;
        }
        let join = &mut self.join;
        self.store
            .read(|state| join.adopt_published(&StateReader(state)));
        true
    }

    async fn write(&mut self) {
        if !self.store.is_leader() {
            self.is_leading = false;
            return;
        }
        let now = Instant::now();
        if self.not_before.is_some_and(|not_before| now < not_before) {
            return;
        }
        self.not_before = None;
        if !self.is_leading {
            if !self.take_over().await {
                self.not_before = Some(Instant::now() + RETRY_PAUSE);
                return;
            }
            self.is_leading = true;
        }
        let mut changes = self.join.take_slices();
        changes.extend(self.join.take_services(self.clock.now_ms().cast_signed()));
        let mut rest = changes.as_slice();
        while !rest.is_empty() {
            let (part, after) = rest.split_at(first_part(rest));
            if let Err(status) = self.store.txn_as_leader(request(part)).await {
                self.metrics.count_failure(CONTROLLER);
                retried::failed(
                    "cannot write the records of merged services",
                    status.message(),
                );
                self.join.failed(rest);
                self.not_before = Some(Instant::now() + RETRY_PAUSE);
                return;
            }
            self.metrics.service_writes.inc_by(part.len() as u64);
            rest = after;
        }
    }
}

/// How many of the changes fit into one transaction, at least one.
fn first_part(changes: &[Change]) -> usize {
    let mut bytes = 0;
    let fitting = changes
        .iter()
        .take(MAX_CHANGES_PER_TXN)
        .take_while(|change| {
            bytes += change.key.len() + change.value.as_ref().map_or(0, bytes::Bytes::len);
            bytes <= MAX_BYTES_PER_TXN
        })
        .count();
    fitting.max(1)
}

fn request(changes: &[Change]) -> TxnRequest {
    let success = changes
        .iter()
        .map(|change| RequestOp {
            request: Some(match &change.value {
                Some(value) => request_op::Request::RequestPut(PutRequest {
                    key: change.key.clone(),
                    value: value.clone(),
                    ..PutRequest::default()
                }),
                None => request_op::Request::RequestDeleteRange(DeleteRangeRequest {
                    key: change.key.clone(),
                    ..DeleteRangeRequest::default()
                }),
            }),
        })
        .collect();
    TxnRequest {
        success,
        ..TxnRequest::default()
    }
}

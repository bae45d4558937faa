//! The watches of one gRPC stream. It takes requests and sends acknowledgements, events and progress.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use clustermesh_api::etcd::rpc::watch_request::RequestUnion;
use clustermesh_api::etcd::rpc::{WatchCreateRequest, WatchRequest, WatchResponse};
use clustermesh_api::keys::STATE_PREFIX;
use clustermesh_api::limits::MAX_WATCHES_PER_STREAM;
use clustermesh_core::{KeyRange, KvError};
use clustermesh_process::Drain;
use clustermesh_raft::WatchSpec;
use tokio::sync::Notify;
use tokio::task::JoinHandle;
use tonic::{Status, Streaming};

use super::message::Wanted;
use super::task::{AuthGuard, PeerLimits, WatchTask, cancel_reason};
use super::{Gone, Responses};
use crate::auth::{Caller, PERMISSION_DENIED};
use crate::etcd::lease::server_stopped;
use crate::metrics::WatchMetrics;
use crate::store::{Store, peer_view_key};
use clustermesh_process::permits::{Full, Permit, Permits};

/// Watches of all streams of this server.
const MAX_WATCHES: usize = 262_144;
/// Watches of one node or one other cluster. They leave room for operators.
const MAX_WATCHES_OF_ONE: usize = 4_096;
/// Below this many watches of a stream, it does not look for ended ones.
const LOOK_FOR_ENDED_WATCHES_MIN: usize = 64;
/// Id in responses that belong to no watch, or to all.
const NO_WATCH_ID: i64 = -1;

/// The permits of all watches of a server.
pub(super) fn permits() -> Permits {
    Permits::new(MAX_WATCHES, MAX_WATCHES_OF_ONE)
}

/// All watches of one stream.
#[derive(Debug)]
pub(super) struct WatchStream {
    store: Store,
    caller: Arc<Caller>,
    metrics: WatchMetrics,
    permits: Permits,
    responses: Responses,
    watches: BTreeMap<i64, ActiveWatch>,
    /// Ids of watches that ended by themselves. As in etcd, they stay taken until the client cancels them.
    ended: BTreeSet<i64>,
    /// Number of watches at which it looks for ended ones again. That is seldom, so that each watch costs little.
    look_for_ended_at: usize,
    next_id: i64,
    /// Notified by watches when they have passed a revision.
    passed: Arc<Notify>,
    /// Revision that a progress request waits for.
    progress_wanted: Option<i64>,
    progress_notify_interval: Duration,
}

#[derive(Debug)]
struct ActiveWatch {
    /// Everything up to this revision is queued for the client.
    passed: Arc<AtomicI64>,
    /// Notified to make the watch report its progress.
    asked: Arc<Notify>,
    task: JoinHandle<()>,
    metrics: WatchMetrics,
    _permit: Permit,
}

impl Drop for ActiveWatch {
    fn drop(&mut self) {
        self.task.abort();
        self.metrics.watches.dec();
    }
}

/// A watch that may begin.
struct Admitted {
    id: i64,
    /// The store as the watch's user sees it.
    store: Store,
    auth: AuthGuard,
    /// Limits of another cluster, and the revision to which they belong.
    limited: Option<(PeerLimits, i64)>,
    permit: Permit,
}

impl WatchStream {
    pub(super) fn new(
        store: Store,
        caller: Arc<Caller>,
        metrics: WatchMetrics,
        permits: Permits,
        responses: Responses,
        progress_notify_interval: Duration,
    ) -> Self {
        Self {
            store,
            caller,
            metrics,
            permits,
            responses,
            watches: BTreeMap::new(),
            ended: BTreeSet::new(),
            look_for_ended_at: LOOK_FOR_ENDED_WATCHES_MIN,
            next_id: 0,
            passed: Arc::new(Notify::new()),
            progress_wanted: None,
            progress_notify_interval,
        }
    }

    /// Runs until the client is gone or the drain starts. A client that merely stops sending requests keeps its
    /// watches.
    pub(super) async fn run(
        mut self,
        mut requests: Streaming<WatchRequest>,
        drain: &Drain,
    ) -> Result<(), Status> {
        let passed = Arc::clone(&self.passed);
        let mut more_requests = true;
        loop {
            let handled = tokio::select! {
                request = requests.message(), if more_requests => match request? {
                    Some(request) => self.request(request).await,
                    None => {
                        more_requests = false;
                        Ok(())
                    }
                },
                () = passed.notified(), if self.progress_wanted.is_some() => self.progress().await,
                () = self.responses.closed() => return Ok(()),
                () = drain.draining() => return Err(server_stopped()),
            };
            if handled.is_err() {
                return Ok(());
            }
        }
    }

    async fn request(&mut self, request: WatchRequest) -> Result<(), Gone> {
        match request.request_union {
            Some(RequestUnion::CreateRequest(create)) => self.create(create).await,
            Some(RequestUnion::CancelRequest(cancel)) => self.cancel(cancel.watch_id).await,
            Some(RequestUnion::ProgressRequest(_)) => {
                self.progress_wanted = Some(self.store.revision());
                self.progress().await
            }
            // This is a newer client's request. etcd ignores it too.
            None => Ok(()),
        }
    }

    async fn create(&mut self, request: WatchCreateRequest) -> Result<(), Gone> {
        let (key, range_end) = range_of(&request);
        let Admitted {
            id,
            store,
            auth,
            limited,
            permit,
        } = match self.admit(&request, &key, &range_end) {
            Ok(admitted) => admitted,
            Err(reason) => return self.refuse(reason).await,
        };
        let revision = self.store.revision();
        self.send(WatchResponse {
            watch_id: id,
            created: true,
            ..self.blank(revision)
        })
        .await?;
        let after = if request.start_revision > 0 {
            request.start_revision - 1
        } else {
            revision
        };
        let passed = Arc::new(AtomicI64::new(after.min(revision)));
        let mut ranges = vec![KeyRange::new(&key, &range_end)];
        let mut start_revision = after + 1;
        let limits = limited.map(|(limits, known_revision)| {
            let key = &limits.key;
            ranges.push(if key.ends_with(b"/") {
                KeyRange::new(key, &clustermesh_decisions::prefix_end(key))
            } else {
                KeyRange::Single(key.clone())
            });
            // This replica may be behind the one where the client listed.
            start_revision = start_revision.min(known_revision + 1);
            PeerLimits {
                first_revision: after + 1,
                ..limits
            }
        });
        let asked = Arc::new(Notify::new());
        let task = WatchTask {
            id,
            auth,
            limits,
            store,
            watcher: self.store.watch(WatchSpec {
                ranges,
                start_revision,
                filter: None,
                cursors: false,
            }),
            asked: Arc::clone(&asked),
            wanted: Wanted::of(&request),
            fragment: request.fragment,
            progress_notify: request
                .progress_notify
                .then_some(self.progress_notify_interval),
            quiet: false,
            responses: self.responses.clone(),
            metrics: self.metrics.clone(),
            passed: Arc::clone(&passed),
            notify: Arc::clone(&self.passed),
        };
        self.metrics.watches.inc();
        let task = tokio::spawn(task.run());
        let metrics = self.metrics.clone();
        self.watches.insert(
            id,
            ActiveWatch {
                passed,
                asked,
                task,
                metrics,
                _permit: permit,
            },
        );
        Ok(())
    }

    /// Checks a request, and takes an id and a permit for the watch. The error is the reason for the client.
    fn admit(
        &mut self,
        request: &WatchCreateRequest,
        key: &Bytes,
        range_end: &Bytes,
    ) -> Result<Admitted, String> {
        if request.start_revision < 0 {
            return Err(KvError::Compacted.to_string());
        }
        if !self.caller.may_read(key, range_end) {
            // etcd sends its error as Go prints it, and its clients compare that text.
            return Err(format!(
                "rpc error: code = PermissionDenied desc = {PERMISSION_DENIED}"
            ));
        }
        let store = self.store.for_user_now();
        let auth = AuthGuard {
            changes: store.auth_changes(),
            version: store.auth_version(),
            key: key.clone(),
            range_end: range_end.clone(),
        };
        auth.check(&store)
            .map_err(|status| cancel_reason(&status))?;
        // An end of one zero byte means all keys from here on.
        if !matches!(range_end.as_ref(), [] | [0]) && key >= range_end {
            return Err("mvcc: watcher range is empty".to_owned());
        }
        if self.watches.len() >= self.look_for_ended_at {
            self.put_ended_aside();
            self.look_for_ended_at =
                (2 * self.watches.len()).clamp(LOOK_FOR_ENDED_WATCHES_MIN, MAX_WATCHES_PER_STREAM);
        }
        if self.watches.len() >= MAX_WATCHES_PER_STREAM {
            return Err(format!(
                "clustermesh: {MAX_WATCHES_PER_STREAM} watches on one stream; open another stream"
            ));
        }
        let limited = self.limits(key).map_err(|status| cancel_reason(&status))?;
        let permit = self.permits.take(self.caller.holder()).map_err(|full| {
            let (most, whose) = match full {
                Full::All(most) => (most, "on this server"),
                Full::OfOne(most) => (most, "of this certificate's holder"),
            };
            format!("clustermesh: {most} watches {whose}; watch ranges instead")
        })?;
        let id = match request.watch_id {
            0 => {
                while self.is_taken(self.next_id) {
                    self.next_id += 1;
                }
                self.next_id += 1;
                self.next_id - 1
            }
            wanted if self.is_taken(wanted) => {
                return Err("mvcc: duplicate watch ID provided on the WatchStream".to_owned());
            }
            wanted => wanted,
        };
        Ok(Admitted {
            id,
            store,
            auth,
            limited,
            permit,
        })
    }

    /// The limits of a watch from `key` on, and the revision to which they belong. Only exported records are limited.
    fn limits(&self, key: &[u8]) -> Result<Option<(PeerLimits, i64)>, Status> {
        let Some(cluster) = self.caller.peer() else {
            return Ok(None);
        };
        if !key.starts_with(STATE_PREFIX.as_bytes()) {
            return Ok(None);
        }
        let (view, revision) = self.store.peer_view(cluster)?;
        let limits = PeerLimits {
            key: peer_view_key(cluster),
            view,
            first_revision: 0,
        };
        Ok(Some((limits, revision)))
    }

    /// Removes watches that ended by themselves, because history was compacted or permission was lost.
    fn put_ended_aside(&mut self) {
        let ended = self
            .watches
            .extract_if(.., |_, watch| watch.task.is_finished());
        self.ended.extend(ended.map(|(id, _)| id));
        while self.ended.len() > MAX_WATCHES_PER_STREAM {
            self.ended.pop_first();
        }
    }

    fn is_taken(&self, id: i64) -> bool {
        self.watches.contains_key(&id) || self.ended.contains(&id)
    }

    async fn cancel(&mut self, id: i64) -> Result<(), Gone> {
        if let Some(mut watch) = self.watches.remove(&id) {
            watch.task.abort();
            // No event of this watch may follow the answer.
            let _ = (&mut watch.task).await;
        } else if !self.ended.remove(&id) {
            return Ok(());
        }
        self.send(WatchResponse {
            watch_id: id,
            canceled: true,
            ..self.blank(self.store.revision())
        })
        .await?;
        // Progress may have waited for this watch.
        self.progress().await
    }

    /// Answers a progress request once every watch has sent everything up to its revision.
    async fn progress(&mut self) -> Result<(), Gone> {
        let Some(wanted) = self.progress_wanted else {
            return Ok(());
        };
        self.put_ended_aside();
        let reached = self
            .watches
            .values()
            .map(|watch| watch.passed.load(Ordering::Acquire))
            .min();
        match reached {
            Some(reached) if reached < wanted => {
                // Applied changes may not have been handed out when the watches were asked, and no later change may
                // ever come.
                for watch in self.watches.values() {
                    if watch.passed.load(Ordering::Acquire) < wanted {
                        watch.asked.notify_one();
                    }
                }
                Ok(())
            }
            // As in etcd, a stream without a watch gets no answer.
            None => {
                self.progress_wanted = None;
                Ok(())
            }
            Some(reached) => {
                self.progress_wanted = None;
                self.send(WatchResponse {
                    watch_id: NO_WATCH_ID,
                    ..self.blank(reached.min(self.store.revision()))
                })
                .await
            }
        }
    }

    async fn refuse(&self, cancel_reason: String) -> Result<(), Gone> {
        self.send(WatchResponse {
            watch_id: NO_WATCH_ID,
            created: true,
            canceled: true,
            cancel_reason,
            ..self.blank(self.store.revision())
        })
        .await
    }

    fn blank(&self, revision: i64) -> WatchResponse {
        WatchResponse {
            header: Some(self.store.header(revision)),
            ..WatchResponse::default()
        }
    }

    async fn send(&self, response: WatchResponse) -> Result<(), Gone> {
        let sent = self.responses.send(Ok(response.into())).await;
        sent.map_err(|_| Gone)
    }
}

/// etcd: an empty key means the first one.
fn range_of(request: &WatchCreateRequest) -> (Bytes, Bytes) {
    let key = if request.key.is_empty() {
        Bytes::from_static(&[0])
    } else {
        request.key.clone()
    };
    (key, request.range_end.clone())
}

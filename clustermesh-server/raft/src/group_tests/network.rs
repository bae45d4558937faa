//! A network in memory: replicas by address, each of which can be cut off from all others.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use futures_util::{StreamExt, future::BoxFuture, stream::BoxStream};
use parking_lot::Mutex;

use crate::{
    ReplicaHandler, Target, Transport, TransportError,
    test_support::R,
    wire::{AppendRequest, AppendResponse, CallRequest, CallResponse, SnapshotPart},
};

#[derive(Clone, Default)]
pub(super) struct MemoryNetwork(Arc<Mutex<Inner>>);

#[derive(Default)]
struct Inner {
    listeners: BTreeMap<String, ReplicaHandler<R>>,
    cut: BTreeSet<String>,
    /// Time that the answer to entries takes.
    answer_time: Duration,
    /// Leaders and followers between which answers to entries stay on their way.
    held: BTreeSet<(String, String)>,
    /// Most requests of one stream of entries that were on their way at once.
    most_unanswered: usize,
    /// Parts of a snapshot that one stream carries.
    snapshot_parts: Option<usize>,
    /// Time that each part takes.
    snapshot_part_time: Duration,
    snapshot_streams: usize,
}

impl MemoryNetwork {
    pub(super) fn listen(&self, url: &str, handler: ReplicaHandler<R>) {
        self.0.lock().listeners.insert(url.to_owned(), handler);
    }

    pub(super) fn cut(&self, url: &str) {
        self.0.lock().cut.insert(url.to_owned());
    }

    pub(super) fn heal(&self, url: &str) {
        self.0.lock().cut.remove(url);
    }

    /// Sets the time that each answer to entries takes.
    pub(super) fn slow_answers(&self, answer_time: Duration) {
        self.0.lock().answer_time = answer_time;
    }

    /// Keeps the follower's next answer to entries on its way. A later cut does not lose it.
    pub(super) fn hold_answer(&self, leader: &str, follower: &str) {
        self.0
            .lock()
            .held
            .insert((leader.to_owned(), follower.to_owned()));
    }

    pub(super) fn release_answer(&self, leader: &str, follower: &str) {
        self.0
            .lock()
            .held
            .remove(&(leader.to_owned(), follower.to_owned()));
    }

    fn is_held(&self, link: &(String, String)) -> bool {
        self.0.lock().held.contains(link)
    }

    /// Most requests of one stream of entries that were on their way at once.
    pub(super) fn most_unanswered(&self) -> usize {
        self.0.lock().most_unanswered
    }

    /// Ends each stream of a snapshot after this many parts.
    pub(super) fn break_snapshots_after(&self, parts: Option<usize>) {
        self.0.lock().snapshot_parts = parts;
    }

    /// Sets the time that each part of a snapshot takes.
    pub(super) fn slow_snapshots(&self, part_time: Duration) {
        self.0.lock().snapshot_part_time = part_time;
    }

    pub(super) fn snapshot_streams(&self) -> usize {
        self.0.lock().snapshot_streams
    }

    pub(super) fn transport(&self, from: &str) -> Arc<dyn Transport> {
        Arc::new(MemoryTransport {
            network: self.clone(),
            from: from.to_owned(),
        })
    }
}

#[derive(Clone)]
struct MemoryTransport {
    network: MemoryNetwork,
    from: String,
}

impl MemoryTransport {
    fn reach(&self, to: &str) -> Result<ReplicaHandler<R>, TransportError> {
        let inner = self.network.0.lock();
        let unreachable = |reason: &str| TransportError::Unreachable {
            url: to.to_owned(),
            reason: reason.into(),
        };
        if inner.cut.contains(to) || inner.cut.contains(&self.from) {
            return Err(unreachable("cut off"));
        }
        let listener = inner.listeners.get(to);
        listener
            .cloned()
            .ok_or_else(|| unreachable("nobody listens"))
    }

    /// Delivers a message, unless the network was cut while it was on its way.
    fn deliver<T>(&self, to: &str, message: T) -> Result<T, TransportError> {
        self.reach(to)
            .map(|_| message)
            .map_err(|error| TransportError::Broken {
                url: to.to_owned(),
                reason: error.to_string(),
            })
    }
}

impl Transport for MemoryTransport {
    fn call(
        &self,
        target: Target,
        request: CallRequest,
    ) -> BoxFuture<'static, Result<CallResponse, TransportError>> {
        let this = self.clone();
        Box::pin(async move {
            let response = this.reach(&target.replica_url)?.call(request).await;
            this.deliver(&target.replica_url, response)
        })
    }

    fn append(
        &self,
        target: Target,
        requests: BoxStream<'static, AppendRequest>,
    ) -> BoxFuture<
        'static,
        Result<BoxStream<'static, Result<AppendResponse, TransportError>>, TransportError>,
    > {
        let this = self.clone();
        Box::pin(async move {
            let handler = this.reach(&target.replica_url)?;
            let network = this.network.clone();
            let url = target.replica_url;
            let unanswered = Arc::new(AtomicUsize::new(0));
            let requests = {
                let (this, url, unanswered) = (this.clone(), url.clone(), unanswered.clone());
                requests
                    .take_while(move |_| std::future::ready(this.reach(&url).is_ok()))
                    .inspect(move |_| {
                        let now = unanswered.fetch_add(1, Ordering::Relaxed) + 1;
                        let mut inner = network.0.lock();
                        inner.most_unanswered = inner.most_unanswered.max(now);
                    })
                    .boxed()
            };
            let (network, holder) = (this.network.clone(), this.network.clone());
            let link = (this.from.clone(), url.clone());
            let responses = handler
                .append(requests)
                .then(move |response| {
                    let answer_time = network.0.lock().answer_time;
                    async move {
                        tokio::time::sleep(answer_time).await;
                        response
                    }
                })
                .map(move |response| {
                    unanswered.fetch_sub(1, Ordering::Relaxed);
                    this.deliver(&url, response)
                })
                .then(move |response| {
                    let (holder, link) = (holder.clone(), link.clone());
                    async move {
                        while holder.is_held(&link) {
                            tokio::time::sleep(Duration::from_millis(1)).await;
                        }
                        response
                    }
                });
            Ok(responses.boxed())
        })
    }

    fn install_snapshot(
        &self,
        target: Target,
        parts: BoxStream<'static, SnapshotPart>,
    ) -> BoxFuture<'static, Result<CallResponse, TransportError>> {
        let this = self.clone();
        Box::pin(async move {
            let handler = this.reach(&target.replica_url)?;
            let (carried, part_time) = {
                let mut inner = this.network.0.lock();
                inner.snapshot_streams += 1;
                (inner.snapshot_parts, inner.snapshot_part_time)
            };
            let parts = parts
                .take(carried.unwrap_or(usize::MAX))
                .then(move |part| async move {
                    tokio::time::sleep(part_time).await;
                    part
                })
                .boxed();
            let response = handler.install_snapshot(parts).await;
            this.deliver(&target.replica_url, response)
        })
    }
}

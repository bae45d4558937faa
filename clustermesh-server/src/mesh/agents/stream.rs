//! `clustermesh.v1.AgentStream`: one ordered stream of everything that a machine of this cluster may read.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use clustermesh_api::limits::{MAX_SESSIONS, STREAM_MESSAGE_TARGET_BYTES};
use clustermesh_api::v1::agent_stream_server::SERVICE_NAME;
use clustermesh_api::v1::agent_watch_response::Message;
use clustermesh_api::v1::{AgentWatchRequest, Progress, StreamStart, Watermark, Watermarks};
use clustermesh_core::auth::Access;
use clustermesh_process::Drain;
use clustermesh_raft::{WatchEnd, WatchItem, WatchSpec};
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use tokio::sync::{mpsc, watch};
use tokio_stream::wrappers::ReceiverStream;
use tonic::body::Body;
use tonic::server::{Grpc, NamedService, ServerStreamingService};
use tonic::{Request, Response, Status};

use crate::auth::{Caller, Role};
use crate::config::Config;
use crate::etcd::status::kv_status;
use crate::mesh::agents::ledgers::Ledgers;
use crate::mesh::agents::listing::{ListingPlace, can_resume, is_rolled_back, visible_ranges};
use crate::mesh::agents::listing_queue::{ListingQueue, Turn};
use crate::mesh::agents::message::{AgentCodec, AgentMessage, Changes};
use crate::mesh::agents::node_view::{NodeView, Told};
use crate::mesh::agents::places::Places;
use crate::mesh::agents::private_keys::KeyAccess;
use crate::mesh::agents::remote_pods::may_leave_out;
use crate::metrics::WatchMetrics;
use crate::store::{Store, TokioWatcher};
use clustermesh_process::permits::{Full, Permits};

/// Messages made ahead of what the connection takes. Past it the watcher falls back to stored history.
const AGENT_QUEUE_MESSAGES: usize = 4;
/// Streams of one node: those of an agent that was cut off stay until that is noticed.
const MAX_STREAMS_OF_ONE_NODE: usize = 8;
/// While changes follow each other, an agent gets them together after this pause for each open stream. In a large
/// cluster, most of the server's time would go into small messages. The first change after a quiet time goes out at once.
const PAUSE_PER_STREAM: Duration = Duration::from_micros(500);
/// Longest such pause.
const PAUSE_MAX: Duration = Duration::from_millis(100);
/// So few streams need no pause.
const STREAMS_WITHOUT_PAUSE: usize = 16;
/// When only invisible records change, the agent hears of the revision this soon.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(100);

/// The only method.
const WATCH_PATH: &str = "/clustermesh.v1.AgentStream/Watch";

type Messages = ReceiverStream<Result<AgentMessage, Status>>;

/// The service. Not the generated one, whose messages are encoded for every agent anew.
#[derive(Debug, Clone)]
pub struct AgentStreamService {
    store: Store,
    cluster: String,
    cluster_id: u32,
    config: watch::Receiver<Arc<Config>>,
    metrics: WatchMetrics,
    drain: Drain,
    permits: Permits,
    places: Arc<Places>,
    listings: ListingQueue,
    ledgers: Arc<Ledgers>,
}

impl AgentStreamService {
    /// Serves the records of `store` as cluster `cluster` with number `cluster_id`, which copies the peers of `config`.
    #[must_use]
    pub fn new(
        store: Store,
        cluster: String,
        cluster_id: u32,
        config: watch::Receiver<Arc<Config>>,
        metrics: WatchMetrics,
        ledgers: Arc<Ledgers>,
        drain: Drain,
    ) -> Self {
        Self {
            store,
            cluster,
            cluster_id,
            config,
            metrics,
            drain,
            permits: Permits::new(MAX_SESSIONS, MAX_STREAMS_OF_ONE_NODE),
            places: Arc::default(),
            listings: ListingQueue::default(),
            ledgers,
        }
    }
}

impl NamedService for AgentStreamService {
    const NAME: &'static str = SERVICE_NAME;
}

impl tower::Service<http::Request<Body>> for AgentStreamService {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Self::Response, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        if request.uri().path() != WATCH_PATH {
            let refused = Status::unimplemented("").into_http();
            return Box::pin(std::future::ready(Ok(refused)));
        }
        let service = self.clone();
        let mut grpc = Grpc::new(AgentCodec).max_encoding_message_size(usize::MAX);
        Box::pin(async move { Ok(grpc.server_streaming(service, request).await) })
    }
}

impl ServerStreamingService<AgentWatchRequest> for AgentStreamService {
    type Response = AgentMessage;
    type ResponseStream = Messages;
    type Future = BoxFuture<'static, Result<Response<Messages>, Status>>;

    fn call(&mut self, request: Request<AgentWatchRequest>) -> Self::Future {
        let service = self.clone();
        Box::pin(async move { service.watch(request).await })
    }
}

impl AgentStreamService {
    async fn watch(
        &self,
        request: Request<AgentWatchRequest>,
    ) -> Result<Response<Messages>, Status> {
        let caller = Caller::of(&request)?;
        caller.check_agent_stream()?;
        let asker = self.store.asked_by(&request)?;
        let permit = self.permits.take(caller.holder()).map_err(|full| {
            Status::resource_exhausted(match full {
                Full::All(most) => {
                    format!("{most} agents' streams are open, which is the limit of one server")
                }
                Full::OfOne(most) => format!(
                    "{most} streams of this node are open, which is the limit of one; is its certificate in use on several machines?"
                ),
            })
        })?;
        let mut request = request.into_inner();
        // The agent may have seen newer state at another replica. This one must have it before it tells the agent to go
        // on.
        self.store.linearize().await?;
        let asker = asker.for_user_now();
        asker.permit_records(Access::Read)?;
        self.ledgers.take(&caller, &mut request).await?;
        let turn = match self.store.read(|state| can_resume(state, &request)) {
            true => None,
            false => Some(
                self.listings
                    .wait()
                    .await
                    .inspect_err(|_| _ = self.metrics.listings_deferred.inc())?,
            ),
        };
        let (listing, node, keys, sent_revision) = self.store.read(|state| {
            let keys = KeyAccess::new(&caller, state);
            let resumes = can_resume(state, &request)
                && keys.can_resume(state, request.resume_after_revision);
            let listing = (!resumes).then(|| ListingPlace::new(state).with(keys.range()));
            let revision = listing
                .as_ref()
                .map_or(request.resume_after_revision, ListingPlace::revision);
            let node = match caller.role() {
                Role::Node { name } => {
                    let places = Arc::clone(&self.places);
                    let lacks_remote_pods = if listing.is_some() {
                        may_leave_out(state, request.remote_pods_max)
                    } else {
                        request.lacks_remote_pods
                    };
                    let node = NodeView::new(name, places, state, revision);
                    Some(node.without_remote_pods(lacks_remote_pods))
                }
                _ => None,
            };
            (listing, node, keys, revision)
        });
        let mut config = self.config.clone();
        let peers = config.borrow_and_update().peer_names();
        let relayed = config.borrow().relayed_peers();
        let start = StreamStart {
            store_id: self.store.cluster_id(),
            replica_id: self.store.member_id(),
            cluster: self.cluster.clone(),
            cluster_id: self.cluster_id,
            full_listing: listing.is_some(),
            peers_known: true,
            peers: peers.clone(),
            relayed_peers: relayed.clone(),
            lacks_remote_pods: node.as_ref().is_some_and(NodeView::lacks_remote_pods),
            rolled_back: self.store.read(|state| is_rolled_back(state, &request)),
        };
        let (messages, stream) = mpsc::channel(AGENT_QUEUE_MESSAGES);
        let outgoing = Outgoing {
            node,
            keys,
            messages: messages.clone(),
            metrics: self.metrics.clone(),
            permits: self.permits.clone(),
            sent_revision,
            takes_watermarks: request.takes_watermarks,
        };
        let (store, metrics, drain) =
            (self.store.clone(), self.metrics.clone(), self.drain.clone());
        tokio::spawn(async move {
            metrics.agent_streams.inc();
            // Only the start of a stream names the peers.
            let other_peers = async {
                let changed = config.wait_for(|config| {
                    config.peer_names() != peers || config.relayed_peers() != relayed
                });
                changed.await.is_ok()
            };
            let ended = tokio::select! {
                ended = outgoing.run(&store, start, listing, turn) => ended,
                refusal = asker.refused(|asker| asker.permit_records(Access::Read)) => Err(refusal),
                () = messages.closed() => Ok(()),
                true = other_peers => Err(Status::aborted("the cluster's peers have changed")),
                () = drain.draining() => Err(Status::unavailable("etcdserver: server stopped")),
            };
            if let Err(status) = ended {
                // The agent may be gone already.
                let _ = messages.send(Err(status)).await;
            }
            metrics.agent_streams.dec();
            drop(permit);
        });
        Ok(Response::new(ReceiverStream::new(stream)))
    }
}

struct Outgoing {
    /// Selects what the node needs; `None`: everything is sent.
    node: Option<NodeView>,
    keys: KeyAccess,
    messages: mpsc::Sender<Result<AgentMessage, Status>>,
    metrics: WatchMetrics,
    /// Those of all streams.
    permits: Permits,
    /// The agent knows everything up to here.
    sent_revision: i64,
    /// It takes the watermarks of several clusters in one message.
    takes_watermarks: bool,
}

impl Outgoing {
    async fn run(
        mut self,
        store: &Store,
        start: StreamStart,
        listing: Option<ListingPlace>,
        turn: Option<Turn>,
    ) -> Result<(), Status> {
        self.send(Message::Start(start)).await?;
        if let Some(mut place) = listing {
            while let Some(mut part) = store
                .read(|state| place.next(state))
                .map_err(|error| kv_status(&error))?
            {
                if let Some(node) = &self.node {
                    part.kvs.retain(|kv| node.concerns(kv));
                }
                self.send(Message::Listing(part)).await?;
            }
        }
        drop(turn);
        let mut watcher = store.watch(WatchSpec {
            ranges: Vec::from_iter(visible_ranges().into_iter().chain(self.keys.range())),
            start_revision: self.sent_revision + 1,
            filter: None,
            cursors: true,
        });
        let mut progress = tokio::time::interval(PROGRESS_INTERVAL);
        progress.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            let item = tokio::select! {
                biased;
                // First: in a large mesh, something of another cluster is ready after each pause.
                _ = progress.tick() => {
                    if store.revision() > self.sent_revision {
                        watcher.request_progress();
                    }
                    continue;
                }
                item = watcher.next() => item,
            };
            self.forward(store, item.map_err(|end| end_status(&end))?, &mut watcher)
                .await?;
            let pause = pause_with(self.permits.taken());
            if !pause.is_zero() {
                tokio::time::sleep(pause).await;
            }
        }
    }

    /// Sends an item with those that are ready behind it: all events in one message, then the newest watermark of each
    /// cluster. In a busy mesh, a cursor stands between any two changes.
    async fn forward(
        &mut self,
        store: &Store,
        item: WatchItem,
        watcher: &mut TokioWatcher,
    ) -> Result<(), Status> {
        let mut changes = Changes::default();
        let mut watermarks: BTreeMap<String, Watermark> = BTreeMap::new();
        let mut progress = 0;
        let mut bytes = 0;
        let mut has_gateways = false;
        let mut next = Some(item);
        while let Some(item) = next.take() {
            match item {
                WatchItem::Events(group) => {
                    changes.revision = group.revision();
                    for event in group.events() {
                        bytes += event.encoded().len();
                        has_gateways |= KeyAccess::depends_on(event.key());
                        let Some(node) = &mut self.node else {
                            changes.push(event);
                            continue;
                        };
                        if !node.follow(event) {
                            // `can_resume` lets no agent resume across this event.
                            return Err(Status::aborted(
                                "a cluster no longer publishes endpoint slices; begin again with a full listing",
                            ));
                        }
                        match node.told(event) {
                            Told::Change => changes.push(event),
                            Told::End => changes.push_end(event),
                            Told::Nothing => {}
                        }
                    }
                }
                WatchItem::Cursor {
                    cluster,
                    cursor: Some(cursor),
                } if cursor.synced => {
                    bytes += cluster.len();
                    let watermark = Watermark {
                        cluster: cluster.clone(),
                        store_id: cursor.store_id,
                        revision: cursor.revision,
                    };
                    watermarks.insert(cluster, watermark);
                }
                // A copy under way, or a peer that is gone: there is nothing that an agent could rely on.
                WatchItem::Cursor { cluster, .. } => {
                    bytes += cluster.len();
                    watermarks.remove(&cluster);
                }
                WatchItem::Progress { revision } => progress = revision,
            }
            if bytes < STREAM_MESSAGE_TARGET_BYTES {
                let ready = watcher.next().now_or_never().transpose();
                next = ready.map_err(|end| end_status(&end))?;
            }
        }
        if has_gateways && !store.read(|state| self.keys.holds(state)) {
            return Err(Status::aborted(
                "this node has begun or ceased to serve gateways; open the stream again",
            ));
        }
        if !changes.is_empty() {
            self.sent_revision = changes.revision;
            self.metrics.events_sent.inc_by(changes.len() as u64);
            self.send(changes).await?;
        }
        let watermarks = watermarks.into_values().collect();
        for message in in_messages(watermarks, self.takes_watermarks) {
            self.send(message).await?;
        }
        if progress > self.sent_revision {
            self.sent_revision = progress;
            self.send(Message::Progress(Progress { revision: progress }))
                .await?;
        }
        Ok(())
    }

    async fn send(&self, message: impl Into<AgentMessage>) -> Result<(), Status> {
        self.messages
            .send(Ok(message.into()))
            .await
            .map_err(|_| Status::cancelled("the agent is gone"))
    }
}

/// The messages with these watermarks, all in one if the agent takes that.
fn in_messages(watermarks: Vec<Watermark>, takes_several: bool) -> Vec<Message> {
    if takes_several && watermarks.len() > 1 {
        return vec![Message::Watermarks(Watermarks { watermarks })];
    }
    watermarks.into_iter().map(Message::Watermark).collect()
}

/// The pause after a message while so many streams are open.
fn pause_with(streams: usize) -> Duration {
    let streams = streams.saturating_sub(STREAMS_WITHOUT_PAUSE);
    let streams = u32::try_from(streams).unwrap_or(u32::MAX);
    PAUSE_PER_STREAM.saturating_mul(streams).min(PAUSE_MAX)
}

fn end_status(end: &WatchEnd) -> Status {
    match end {
        WatchEnd::Compacted { .. } => {
            Status::aborted(format!("{end}; begin again with a full listing"))
        }
        WatchEnd::Stopped => Status::unavailable("etcdserver: server stopped"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn several_watermarks_are_one_message_for_agents_that_take_it() {
        let of = |cluster: &str| Watermark {
            cluster: cluster.to_owned(),
            ..Watermark::default()
        };
        let one = vec![of("c2")];
        let two = vec![of("c2"), of("c3")];
        for (watermarks, takes_several, expected) in
            [(&one, true, 1), (&two, false, 2), (&two, true, 1)]
        {
            let messages = in_messages(watermarks.clone(), takes_several);
            assert_eq!(messages.len(), expected);
            let told = messages.into_iter().flat_map(|message| match message {
                Message::Watermark(one) => vec![one],
                Message::Watermarks(all) => all.watermarks,
                other => panic!("{other:?}"),
            });
            assert_eq!(told.collect::<Vec<_>>(), *watermarks);
        }
        assert!(in_messages(Vec::new(), true).is_empty());
    }

    #[test]
    fn only_many_agents_get_changes_together() {
        assert_eq!(pause_with(STREAMS_WITHOUT_PAUSE), Duration::ZERO);
        assert_eq!(pause_with(116), Duration::from_millis(50));
        assert_eq!(pause_with(MAX_SESSIONS), PAUSE_MAX);
    }
}

//! `clustermesh.v1.AgentStream`: one ordered stream of everything that a machine of this cluster may read.

use std::sync::Arc;
use std::task::{Context, Poll};

use clustermesh_api::limits::{MAX_REMOTE_IDENTITIES, MAX_SESSIONS};
use clustermesh_core::State;
use clustermesh_core::auth::Access;
use clustermesh_process::Drain;
use clustermesh_rpc::v1::agent_stream_server::SERVICE_NAME;
use clustermesh_rpc::v1::{AgentWatchRequest, StreamStart};
use futures_util::future::BoxFuture;
use tokio::sync::{mpsc, watch};
use tokio_stream::wrappers::ReceiverStream;
use tonic::body::Body;
use tonic::server::{Grpc, NamedService, ServerStreamingService};
use tonic::{Request, Response, Status};

use crate::auth::Caller;
use crate::config::Config;
use crate::connections::wakes::on_own_wakes;
use crate::mesh::agents::feed::{Feed, stopped};
use crate::mesh::agents::ledgers::Ledgers;
use crate::mesh::agents::listing::{can_resume, is_rolled_back, may_leave_out};
use crate::mesh::agents::listing_queue::ListingQueue;
use crate::mesh::agents::message::{AgentCodec, AgentMessage};
use crate::mesh::agents::node_view::{NodeView, RemotePods};
use crate::mesh::agents::outgoing::{Outgoing, Throttle};
use crate::mesh::agents::private_keys::KeyAccess;
use crate::mesh::agents::records::Records;
use crate::metrics::WatchMetrics;
use crate::store::Store;
use clustermesh_process::permits::{Full, Permits};

/// Messages made ahead of what the connection takes.
const AGENT_QUEUE_MESSAGES: usize = 4;
/// Streams of one node: those of an agent that was cut off stay until that is noticed.
const MAX_STREAMS_OF_ONE_NODE: usize = 8;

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
    throttle: Throttle,
    feed: Feed,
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
            feed: Feed::start(store.clone(), &drain),
            store,
            cluster,
            cluster_id,
            config,
            metrics,
            drain,
            permits: Permits::new(MAX_SESSIONS, MAX_STREAMS_OF_ONE_NODE),
            throttle: Throttle::default(),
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
    type Error = !;
    type Future = BoxFuture<'static, Result<Self::Response, !>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), !>> {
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
    /// The records are locked first, so the state is never older than they are.
    fn read<T>(
        &self,
        records: &watch::Receiver<Records>,
        read: impl FnOnce(&Records, &State) -> T,
    ) -> T {
        let records = records.borrow();
        self.store.read(|state| read(&records, state))
    }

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
        if wanted_identities(&request)
            .len()
            .max(request.held_remote_identities.len())
            > MAX_REMOTE_IDENTITIES
        {
            return Err(Status::invalid_argument(format!(
                "a stream selects at most {MAX_REMOTE_IDENTITIES} identities; ask for all addresses"
            )));
        }
        // The agent may have seen newer state at another replica. This one must have it before it tells the agent to go
        // on.
        self.store.linearize().await?;
        let asker = asker.for_user_now();
        asker.permit_records(Access::Read)?;
        self.ledgers.take(&caller, &mut request).await?;
        let records = self.feed.at(self.store.revision()).await?;
        let going_on = self.read(&records, |records, state| {
            resumed(&caller, &request, records, state)
        });
        let ((view, keys), listing) = if let Some(going_on) = going_on {
            (going_on, None)
        } else {
            let turn = self.listings.wait().await;
            let turn = turn.inspect_err(|_| _ = self.metrics.listings_deferred.inc())?;
            self.read(&records, |records, state| {
                let (view, keys) = listed(&caller, &request, records, state);
                let pages = records.catalog.select(|audience| view.wants(audience));
                ((view, keys), Some((turn, pages)))
            })
        };
        let remote_identities = view.remote_identities();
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
            lacks_remote_pods: remote_identities.is_some(),
            remote_identities: Some(remote_identities.unwrap_or_default()),
            rolled_back: self.store.read(|state| is_rolled_back(state, &request)),
        };
        let (messages, stream) = mpsc::channel(AGENT_QUEUE_MESSAGES);
        let outgoing = Outgoing {
            store: self.store.clone(),
            records,
            view,
            keys,
            messages: messages.clone(),
            metrics: self.metrics.clone(),
            permits: self.permits.clone(),
            throttle: self.throttle.clone(),
        };
        let (metrics, drain) = (self.metrics.clone(), self.drain.clone());
        tokio::spawn(async move {
            metrics.agent_streams.inc();
            // Only the start of a stream names the peers.
            let other_peers = async {
                let changed = config.wait_for(|config| {
                    config.peer_names() != peers || config.relayed_peers() != relayed
                });
                changed.await.is_ok()
            };
            let interrupted = async {
                tokio::select! {
                    refusal = asker.refused(|asker| asker.permit_records(Access::Read)) => Err(refusal),
                    () = messages.closed() => Ok(()),
                    true = other_peers => Err(Status::aborted("the cluster's peers have changed")),
                    () = drain.draining() => Err(stopped()),
                }
            };
            let ended = tokio::select! {
                ended = outgoing.run(start, listing) => ended,
                ended = on_own_wakes(interrupted) => ended,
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

/// The addresses of other clusters' pods for a stream that begins with the identities `held`; `None` = with all.
fn remote_pods(caller: &Caller, request: &AgentWatchRequest, held: Option<&[u32]>) -> RemotePods {
    let set = |identities: &[u32]| identities.iter().copied().collect();
    let (wanted, most) = (
        request.remote_identities.as_ref(),
        request.remote_pods_max as usize,
    );
    match (caller.node(), held) {
        (Some(_), Some(held)) => RemotePods::Of {
            held: set(held),
            next: wanted.map(|of| set(&of.identities)),
        },
        // An agent that has listed a small mesh must not grow with it. The factor spares meshes near the limit a listing.
        (Some(_), None) if wanted.is_some() && most > 0 => RemotePods::UpTo(most.saturating_mul(2)),
        _ => RemotePods::UpTo(usize::MAX),
    }
}

fn wanted_identities(request: &AgentWatchRequest) -> &[u32] {
    request
        .remote_identities
        .as_ref()
        .map_or(&[], |of| &of.identities)
}

/// Returns the view of a stream that can go on where the agent has stopped.
fn resumed(
    caller: &Caller,
    request: &AgentWatchRequest,
    records: &Records,
    state: &State,
) -> Option<(NodeView, KeyAccess)> {
    let (keys, revision) = (KeyAccess::new(caller, state), request.resume_after_revision);
    let pods = remote_pods(
        caller,
        request,
        request
            .lacks_remote_pods
            .then_some(&request.held_remote_identities[..]),
    );
    let resumes = can_resume(state, request)
        && keys.can_resume(state, revision)
        && pods.fit(&records.catalog);
    let mut view =
        resumes.then(|| NodeView::new(caller.node(), keys.grants(), pods, state, revision))?;
    view.find_workloads(&records.catalog)
        .then_some((view, keys))
}

/// Returns the view of a stream that begins with a listing of `records`. `state` must not be older than they are.
fn listed(
    caller: &Caller,
    request: &AgentWatchRequest,
    records: &Records,
    state: &State,
) -> (NodeView, KeyAccess) {
    let keys = KeyAccess::new(caller, state);
    let held = may_leave_out(state, request.remote_pods_max).then(|| wanted_identities(request));
    let pods = remote_pods(caller, request, held);
    let mut view = NodeView::new(caller.node(), keys.grants(), pods, state, records.revision);
    view.find_workloads(&records.catalog);
    (view, keys)
}

//! `clustermesh.v1.NodeSession`: the only way in which an agent writes.

mod task;

use std::collections::BTreeMap;
use std::sync::Arc;

use clustermesh_api::limits::SESSION_QUEUE_MESSAGES;
use clustermesh_decisions::ClusterSettings;
use clustermesh_process::Drain;
use clustermesh_rpc::v1::node_session_server::NodeSession;
use clustermesh_rpc::v1::{SessionRequest, SessionResponse};
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot, watch};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use crate::auth::{Caller, PERMISSION_DENIED, Role};
use crate::mesh::agents::call_backs::CallBacks;
use crate::mesh::agents::membership::Published;
use crate::mesh::agents::registry::Registry;
use crate::mesh::planner::Planner;
use crate::metrics::SessionMetrics;
use crate::store::Store;

/// The service.
#[derive(Debug)]
pub struct NodeSessionService {
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    store: Store,
    settings: Arc<ClusterSettings>,
    planner: Planner,
    registry: Registry,
    call_backs: CallBacks,
    membership: watch::Receiver<Published>,
    metrics: SessionMetrics,
    drain: Drain,
    /// Nodes whose sessions have ended, until they are back or lost: one wait for each, which ends when its sender
    /// does.
    losing: Mutex<BTreeMap<String, oneshot::Sender<()>>>,
}

impl Shared {
    /// Begins to wait for a node; a wait before it ends.
    fn begin_losing(&self, node: &str) -> oneshot::Receiver<()> {
        let (replaced_by_drop, wait) = oneshot::channel();
        self.losing.lock().insert(node.to_owned(), replaced_by_drop);
        wait
    }

    /// Forgets a wait that is over, but not a later one.
    fn end_losing(&self, node: &str) {
        let mut losing = self.losing.lock();
        if losing.get(node).is_some_and(oneshot::Sender::is_closed) {
            losing.remove(node);
        }
    }
}

impl NodeSessionService {
    /// Sessions of the nodes of `settings`' cluster.
    #[must_use]
    pub fn new(
        store: Store,
        settings: Arc<ClusterSettings>,
        planner: Planner,
        registry: Registry,
        membership: watch::Receiver<Published>,
        metrics: SessionMetrics,
        drain: Drain,
    ) -> Self {
        Self {
            shared: Arc::new(Shared {
                store,
                settings,
                planner,
                registry,
                membership,
                metrics,
                drain,
                losing: Mutex::default(),
                call_backs: CallBacks::default(),
            }),
        }
    }

    /// The way to the agents of these sessions.
    #[must_use]
    pub fn call_backs(&self) -> CallBacks {
        self.shared.call_backs.clone()
    }
}

#[tonic::async_trait]
impl NodeSession for NodeSessionService {
    type OpenStream = ReceiverStream<Result<SessionResponse, Status>>;

    async fn open(
        &self,
        request: Request<Streaming<SessionRequest>>,
    ) -> Result<Response<Self::OpenStream>, Status> {
        let caller = Caller::of(&request)?;
        caller.check_known()?;
        let Role::Node { name } = caller.role() else {
            return Err(Status::permission_denied(format!(
                "{PERMISSION_DENIED}: a node session needs a node's certificate"
            )));
        };
        let (responses, stream) = mpsc::channel(SESSION_QUEUE_MESSAGES);
        let shared = Arc::clone(&self.shared);
        let task = task::SessionTask::new(shared, name.clone(), Arc::clone(&caller), responses);
        tokio::spawn(task.run(request.into_inner()));
        Ok(Response::new(ReceiverStream::new(stream)))
    }
}

//! `etcdserverpb.Maintenance`.

mod downgrade;
mod snapshot;

use clustermesh_api::etcd::rpc::alarm_request::AlarmAction;
use clustermesh_api::etcd::rpc::maintenance_server::Maintenance;
use clustermesh_api::etcd::rpc::{
    AlarmRequest, AlarmResponse, DefragmentRequest, DefragmentResponse, DowngradeRequest,
    DowngradeResponse, HashKvRequest, HashKvResponse, HashRequest, HashResponse, MoveLeaderRequest,
    MoveLeaderResponse, SnapshotRequest, SnapshotResponse, StatusRequest, StatusResponse,
};
use clustermesh_raft::MemberError;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

use crate::auth::Caller;
use crate::metrics::Flag;
use crate::response_budget::ResponseBudget;
use crate::store::Store;

/// The service.
#[derive(Debug)]
pub struct MaintenanceService {
    store: Store,
    budget: ResponseBudget,
    history_failing: Flag,
}

impl MaintenanceService {
    /// Uses `store`. Snapshots in progress count against `budget`.
    pub fn new(store: Store, budget: ResponseBudget, history_failing: Flag) -> Self {
        Self {
            store,
            budget,
            history_failing,
        }
    }
}

#[tonic::async_trait]
impl Maintenance for MaintenanceService {
    type SnapshotStream = ReceiverStream<Result<SnapshotResponse, Status>>;

    async fn alarm(
        &self,
        request: Request<AlarmRequest>,
    ) -> Result<Response<AlarmResponse>, Status> {
        let caller = Caller::of(&request)?;
        let store = self.store.asked_by(&request)?;
        let request = request.into_inner();
        if request.action() == AlarmAction::Get {
            caller.check_known()?;
        } else {
            caller.check_operator()?;
            store.permit_admin()?;
        }
        Ok(Response::new(store.alarm(request).await?))
    }

    async fn status(
        &self,
        request: Request<StatusRequest>,
    ) -> Result<Response<StatusResponse>, Status> {
        Caller::of(&request)?.check_known()?;
        self.store.asked_by(&request)?.permit_named()?;
        let mut status = self.store.maintenance_status();
        if self.history_failing.get() {
            status.errors.push(clustermesh_history::FAILING.to_owned());
        }
        Ok(Response::new(status))
    }

    /// Does nothing: compactions free history and memory, and snapshots shorten the log.
    async fn defragment(
        &self,
        request: Request<DefragmentRequest>,
    ) -> Result<Response<DefragmentResponse>, Status> {
        Caller::of(&request)?.check_operator()?;
        self.store.asked_by(&request)?.permit_admin()?;
        // etcd sends no header here.
        Ok(Response::new(DefragmentResponse::default()))
    }

    async fn hash(&self, request: Request<HashRequest>) -> Result<Response<HashResponse>, Status> {
        Caller::of(&request)?.check_operator()?;
        self.store.asked_by(&request)?.permit_admin()?;
        let (hash, revision) = self.store.hash().await?;
        Ok(Response::new(HashResponse {
            header: Some(self.store.header(revision)),
            hash,
        }))
    }

    async fn hash_kv(
        &self,
        request: Request<HashKvRequest>,
    ) -> Result<Response<HashKvResponse>, Status> {
        Caller::of(&request)?.check_operator()?;
        self.store.asked_by(&request)?.permit_admin()?;
        let revision = request.get_ref().revision;
        Ok(Response::new(self.store.hash_kv(revision).await?))
    }

    async fn snapshot(
        &self,
        request: Request<SnapshotRequest>,
    ) -> Result<Response<Self::SnapshotStream>, Status> {
        Caller::of(&request)?.check_operator()?;
        self.store.asked_by(&request)?.permit_admin()?;
        let reservation = self.budget.reserve(snapshot::HELD_BYTES)?;
        let mut response = Response::new(snapshot::stream(self.store.clone()).await?);
        response.extensions_mut().insert(reservation);
        Ok(response)
    }

    async fn move_leader(
        &self,
        request: Request<MoveLeaderRequest>,
    ) -> Result<Response<MoveLeaderResponse>, Status> {
        Caller::of(&request)?.check_operator()?;
        self.store.asked_by(&request)?.permit_admin()?;
        let status = self.store.replica().status();
        if !status.is_leader {
            return Err(Status::failed_precondition("etcdserver: not leader"));
        }
        let target = request.get_ref().target_id;
        if target == status.replica_id {
            // As in etcd, moving leadership to the current leader succeeds.
            return Ok(Response::new(MoveLeaderResponse::default()));
        }
        match self.store.replica().transfer_leader(target).await {
            // etcd sends no header here.
            Ok(()) => Ok(Response::new(MoveLeaderResponse::default())),
            Err(MemberError::NotFound) => Err(Status::failed_precondition(
                "etcdserver: bad leader transferee",
            )),
            Err(error) => {
                tracing::warn!(%error, target = format!("{target:016x}"), "cannot move leadership to the requested replica");
                // Clients know this text.
                Err(Status::unavailable(
                    "etcdserver: request timed out, leader transfer took too long",
                ))
            }
        }
    }

    async fn downgrade(
        &self,
        request: Request<DowngradeRequest>,
    ) -> Result<Response<DowngradeResponse>, Status> {
        Caller::of(&request)?.check_operator()?;
        self.store.asked_by(&request)?.permit_admin()?;
        downgrade::answer(&self.store, request.get_ref()).map(Response::new)
    }
}

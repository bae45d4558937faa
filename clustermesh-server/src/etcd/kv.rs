//! `etcdserverpb.KV`.

mod range_stream;
pub(super) mod unary;

use clustermesh_api::etcd::rpc::kv_server::Kv;
use clustermesh_api::etcd::rpc::{
    CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse, PutRequest,
    PutResponse, RangeRequest, RangeResponse, RangeStreamResponse, TxnRequest, TxnResponse,
};
use clustermesh_core::auth::Access;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

use crate::auth::{Caller, PERMISSION_DENIED};
use crate::response_budget::ResponseBudget;
use crate::store::Store;

/// The service.
#[derive(Debug)]
pub struct KvService {
    store: Store,
    budget: ResponseBudget,
}

impl KvService {
    /// Uses `store`. Answers count against `budget` until clients have read them.
    pub fn new(store: Store, budget: ResponseBudget) -> Self {
        Self { store, budget }
    }
}

/// Refuses a transaction of another cluster whose view is limited. The limits apply only where listings and their
/// events are created. Such a cluster writes nothing, so refusing after the fact does no harm.
fn check_unlimited(store: &Store, caller: &Caller) -> Result<(), Status> {
    let Some(cluster) = caller.peer() else {
        return Ok(());
    };
    if store.peer_view(cluster)?.0.is_some() || store.default_view().0.is_some() {
        return Err(Status::permission_denied(format!(
            "{PERMISSION_DENIED}: a cluster that a PeerView or a local namespace limits can read only with Range and Watch"
        )));
    }
    Ok(())
}

#[tonic::async_trait]
impl Kv for KvService {
    type RangeStreamStream = ReceiverStream<Result<RangeStreamResponse, Status>>;

    async fn range(
        &self,
        request: Request<RangeRequest>,
    ) -> Result<Response<RangeResponse>, Status> {
        let caller = Caller::of(&request)?;
        let store = self.store.asked_by(&request)?;
        let request = request.into_inner();
        caller.check_read(&request.key, &request.range_end)?;
        let found = match caller.peer() {
            Some(cluster) => store.range_for_peer(cluster, &request).await?,
            None => store.range(&request).await?,
        };
        self.budget.answer(found)
    }

    async fn range_stream(
        &self,
        request: Request<RangeRequest>,
    ) -> Result<Response<Self::RangeStreamStream>, Status> {
        let caller = Caller::of(&request)?;
        let store = self.store.asked_by(&request)?;
        let request = request.into_inner();
        range_stream::check(&request)?;
        caller.check_read(&request.key, &request.range_end)?;
        if request.serializable {
            store.check_not_diverged()?;
        } else {
            store.linearize().await?;
        }
        check_unlimited(&store, &caller)?;
        store.permit(|state, actor| {
            let (key, range_end) = (&request.key, &request.range_end);
            state
                .auth()
                .check_range(actor, key, range_end, Access::Read)
        })?;
        let reservation = self.budget.wait_for(range_stream::HELD_BYTES).await?;
        // One message is prepared while another is sent.
        let (pieces, stream) = mpsc::channel(1);
        tokio::spawn(range_stream::run(self.store.clone(), request, pieces));
        let mut response = Response::new(ReceiverStream::new(stream));
        response.extensions_mut().insert(reservation);
        Ok(response)
    }

    async fn put(&self, request: Request<PutRequest>) -> Result<Response<PutResponse>, Status> {
        Caller::of(&request)?.check_operator()?;
        let store = self.store.asked_by(&request)?;
        self.budget.answer(store.put(request.into_inner()).await?)
    }

    async fn delete_range(
        &self,
        request: Request<DeleteRangeRequest>,
    ) -> Result<Response<DeleteRangeResponse>, Status> {
        Caller::of(&request)?.check_operator()?;
        let store = self.store.asked_by(&request)?;
        self.budget
            .answer(store.delete_range(request.into_inner()).await?)
    }

    async fn txn(&self, request: Request<TxnRequest>) -> Result<Response<TxnResponse>, Status> {
        let caller = Caller::of(&request)?;
        let store = self.store.asked_by(&request)?;
        let request = request.into_inner();
        caller.check_txn(&request)?;
        let answer = store.txn(request).await?;
        // Check a state that is no older than the answer's.
        check_unlimited(&store, &caller)?;
        self.budget.answer(answer)
    }

    async fn compact(
        &self,
        request: Request<CompactionRequest>,
    ) -> Result<Response<CompactionResponse>, Status> {
        Caller::of(&request)?.check_operator()?;
        let store = self.store.asked_by(&request)?;
        Ok(Response::new(store.compact(request.into_inner()).await?))
    }
}

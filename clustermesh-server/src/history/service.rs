//! `clustermesh.v1.History`.

use std::time::Duration;

use clustermesh_core::auth::Access;
use clustermesh_rpc::v1::{HistoryRequest, HistoryResponse, history_server};
use tonic::{Request, Response, Status};

use super::History;
use crate::auth::Caller;
use crate::store::Store;

const QUORUM_PATIENCE: Duration = Duration::from_secs(2);

pub(super) struct Service {
    pub history: Option<History>,
    pub store: Store,
}

#[tonic::async_trait]
impl history_server::History for Service {
    async fn list(
        &self,
        request: Request<HistoryRequest>,
    ) -> Result<Response<HistoryResponse>, Status> {
        let caller = Caller::of(&request)?;
        let asker = if caller.is_replica() {
            self.store.clone()
        } else {
            caller.check_access(Access::Read)?;
            self.store.asked_by(&request)?
        };
        let request = request.into_inner();
        // Later pages have only older entries.
        let stale = request.page.is_empty() && !asker.linearize_within(QUORUM_PATIENCE).await?;
        asker.permit_records(Access::Read)?;
        let sees_all = (caller.is_replica() || caller.check_operator().is_ok())
            && asker.permit_admin().is_ok();
        let history = self.history.as_ref().ok_or_else(|| {
            Status::failed_precondition("this server keeps no history: that needs [cluster] and history.enabled in its configuration")
        })?;
        if request.kind.is_empty() && !request.name.is_empty() {
            return Err(Status::invalid_argument("a name needs a kind"));
        }
        let page = history.with(&self.store, move |journal, now| {
            journal.list(&request, sees_all, now)
        });
        Ok(Response::new(HistoryResponse {
            stale,
            ..page.await?
        }))
    }
}

//! `clustermesh.v1.Inspection`: this process's configuration and log filter, for operators.

use std::sync::Arc;

use clustermesh_process::inspect;
use clustermesh_process::redact::LEFT_OUT;
use clustermesh_rpc::v1::inspection_server::Inspection;
use clustermesh_rpc::v1::{InspectionRequest, InspectionResponse};
use tokio::sync::watch;
use tonic::{Request, Response, Status};
use tracing::info;

use crate::auth::Caller;
use crate::config::Config;
use crate::store::Store;

pub(crate) struct InspectionService {
    pub store: Store,
    pub current: watch::Receiver<Arc<Config>>,
}

#[tonic::async_trait]
impl Inspection for InspectionService {
    /// Needs no quorum, because a replica without one is what people want to look into.
    async fn inspect(
        &self,
        request: Request<InspectionRequest>,
    ) -> Result<Response<InspectionResponse>, Status> {
        Caller::of(&request)?.check_operator()?;
        let asker = self.store.asked_by(&request)?;
        asker.permit_admin()?;
        let InspectionRequest {
            log_filter,
            seconds,
        } = request.into_inner();
        if log_filter.is_some() {
            info!(
                by = asker.author(),
                seconds, "an operator asks for another log filter"
            );
        }
        let mut config = Config::clone(&self.current.borrow());
        // This URL may lack its scheme, and its password may be unescaped.
        if let Some(proxy) = &mut config.https_proxy
            && let Some(at) = proxy.rfind('@')
        {
            proxy.replace_range(..at, LEFT_OUT);
        }
        let report = inspect::answer(
            "server",
            inspect::to_value(&config),
            &inspect::Request {
                log_filter,
                seconds,
            },
        );
        let report = report.map_err(|error| Status::invalid_argument(error.to_string()))?;
        Ok(Response::new(InspectionResponse {
            report_json: inspect::to_value(&report).to_string().into(),
        }))
    }
}

//! The change history, and the inspection of the connected server.

use clustermesh_rpc::v1::history_client::HistoryClient;
use clustermesh_rpc::v1::inspection_client::InspectionClient;
use clustermesh_rpc::v1::{HistoryRequest, HistoryResponse, InspectionRequest, InspectionResponse};

use crate::{Client, ClientError, kv::timed};

impl Client {
    /// Returns one page of the change history.
    ///
    /// # Errors
    /// The call failed.
    pub async fn history(&self, request: HistoryRequest) -> Result<HistoryResponse, ClientError> {
        let answer = HistoryClient::new(self.channel())
            .list(timed(request))
            .await;
        answer
            .map(tonic::Response::into_inner)
            .map_err(|status| self.fault(status))
    }

    /// Describes the connected server, and may change its log filter.
    ///
    /// # Errors
    /// The call failed.
    pub async fn inspect(
        &self,
        request: InspectionRequest,
    ) -> Result<InspectionResponse, ClientError> {
        let answer = InspectionClient::new(self.channel())
            .inspect(timed(request))
            .await;
        answer
            .map(tonic::Response::into_inner)
            .map_err(|status| self.fault(status))
    }
}

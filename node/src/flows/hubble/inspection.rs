//! Passes an operator's `clustermesh config` or `log-level` on to the daemons of this node.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::sync::Arc;

use clustermesh_process::inspect;
use clustermesh_rpc::v1::inspection_server::Inspection;
use clustermesh_rpc::v1::{InspectionRequest, InspectionResponse};
use tonic::{Request, Response, Status};

use crate::base::config::Config;

pub(super) struct Service {
    pub config: Arc<Config>,
    pub is_operator: bool,
}

#[tonic::async_trait]
impl Inspection for Service {
    /// Answers with a report or an error for each daemon. The metadata `clustermesh-process` chooses one.
    async fn inspect(
        &self,
        request: Request<InspectionRequest>,
    ) -> Result<Response<InspectionResponse>, Status> {
        if !self.is_operator {
            return Err(Status::permission_denied(
                "only operators may inspect a node's daemons",
            ));
        }
        let (
            metadata,
            _,
            InspectionRequest {
                log_filter,
                seconds,
            },
        ) = request.into_parts();
        let wanted = metadata
            .get("clustermesh-process")
            .map_or(&[][..], |value| value.as_bytes());
        let request = inspect::Request {
            log_filter,
            seconds,
        };
        let mut answers = BTreeMap::new();
        for path in self.config.inspection_sockets() {
            let name = path
                .file_stem()
                .unwrap_or_default()
                .to_string_lossy()
                .into_owned();
            if name.as_bytes().starts_with(wanted) {
                match inspect::ask(&path, &request).await {
                    Err(error) if error.kind() == ErrorKind::ConnectionRefused => {}
                    answer => drop(answers.insert(name, answer.map_err(|error| error.to_string()))),
                }
            }
        }
        Ok(Response::new(InspectionResponse {
            report_json: inspect::to_value(&answers).to_string().into(),
        }))
    }
}

//! Relays queries for process events from the agent's TLS port to the socket of `clustermesh-runtime`.

use std::path::PathBuf;

use clustermesh_api::runtime::QueryRequest;
use clustermesh_api::runtime::process_events_client::ProcessEventsClient;
use clustermesh_api::runtime::process_events_server::ProcessEvents;
use clustermesh_api::tetragon::GetEventsResponse;
use clustermesh_client::local;
use clustermesh_process::Drain;
use futures_util::StreamExt as _;
use futures_util::stream::BoxStream;
use tonic::{Request, Response, Status};

/// The service for one class of clients.
pub struct Relay {
    /// `None` while runtime security is off.
    pub(super) socket: Option<PathBuf>,
    pub(super) is_operator: bool,
    pub(super) drain: Drain,
}

#[tonic::async_trait]
impl ProcessEvents for Relay {
    type QueryStream = BoxStream<'static, Result<GetEventsResponse, Status>>;

    async fn query(
        &self,
        request: Request<QueryRequest>,
    ) -> Result<Response<Self::QueryStream>, Status> {
        // Observers' certificates are handed to other clusters for their flows.
        if !self.is_operator {
            return Err(Status::permission_denied(
                "process events need an operator's certificate of this cluster, because arguments can hold secrets",
            ));
        }
        let Some(socket) = &self.socket else {
            return Err(Status::failed_precondition(
                "runtime.enabled is off in the agent's configuration",
            ));
        };
        let channel = local::connect(socket).await.map_err(|_| {
            Status::unavailable("clustermesh-runtime does not answer on this node; see its log")
        })?;
        let mut client = ProcessEventsClient::new(channel);
        let events = client.query(request.into_inner()).await?.into_inner();
        let drain = self.drain.clone();
        let events = events.take_until(async move { drain.draining().await });
        Ok(Response::new(events.boxed()))
    }
}

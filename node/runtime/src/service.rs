//! Tetragon's gRPC service, and the query that the agent relays.

use std::sync::Arc;

use clustermesh_api::runtime::QueryRequest;
use clustermesh_api::runtime::process_events_server::{ProcessEvents, ProcessEventsServer};
use clustermesh_api::tetragon::fine_guidance_sensors_server::{
    FineGuidanceSensors, FineGuidanceSensorsServer,
};
use clustermesh_api::tetragon::{
    GetEventsRequest, GetEventsResponse, GetHealthStatusRequest, GetHealthStatusResponse,
    GetVersionRequest, GetVersionResponse, HealthStatus, HealthStatusResult, HealthStatusType,
    ListTracingPoliciesRequest, ListTracingPoliciesResponse, TracingPolicyStatus,
};
use clustermesh_process::Listener;
use clustermesh_runtime_core::filter::Filters;
use clustermesh_runtime_core::history::History;
use futures_util::StreamExt as _;
use futures_util::stream::{self, BoxStream};
use tokio::net::UnixListener;
use tokio::sync::watch;
use tonic::transport::Server;
use tonic::{Request, Response, Status};

/// Limit of concurrent calls on one connection.
const STREAMS_MAX: u32 = 16;

type Events = BoxStream<'static, Result<GetEventsResponse, Status>>;

/// The state that clients see.
#[derive(Default)]
pub struct Shared {
    history: watch::Sender<History>,
    /// `None` until the agent's first entries are in force.
    policies: watch::Sender<Option<Vec<TracingPolicyStatus>>>,
}

impl Shared {
    pub fn push(&self, events: Vec<GetEventsResponse>) {
        let push = |history: &mut History| events.into_iter().for_each(|event| history.push(event));
        self.history.send_modify(push);
    }

    pub fn set_policies(&self, policies: Vec<TracingPolicyStatus>) {
        self.policies.send_replace(Some(policies));
    }

    fn events(&self, query: QueryRequest) -> Result<Response<Events>, Status> {
        let filters = Filters::new(query.filters.unwrap_or_default());
        let filters = filters.map_err(|error| Status::invalid_argument(error.to_string()))?;
        let history = self.history.subscribe();
        let (cursor, end) = {
            let history = history.borrow();
            let end = if query.follow {
                u64::MAX
            } else {
                history.end()
            };
            (history.start_of(&filters, query.last, query.since), end)
        };
        let reader = (history, cursor, filters);
        let events = stream::unfold(
            reader,
            move |(mut history, mut cursor, filters)| async move {
                loop {
                    let next = history.borrow_and_update().next(&mut cursor, end, &filters);
                    match next {
                        Some(event) => return Some((Ok(event), (history, cursor, filters))),
                        None if cursor >= end => return None,
                        None => history.changed().await.ok()?,
                    }
                }
            },
        );
        Ok(Response::new(events.boxed()))
    }
}

/// Serves both services for ever.
pub async fn serve(listener: Listener<UnixListener>, shared: Arc<Shared>) -> anyhow::Result<()> {
    let server = Server::builder()
        .max_concurrent_streams(STREAMS_MAX)
        .add_service(FineGuidanceSensorsServer::from_arc(Arc::clone(&shared)))
        .add_service(ProcessEventsServer::from_arc(shared));
    Ok(server.serve_with_incoming(listener.incoming()).await?)
}

#[tonic::async_trait]
impl ProcessEvents for Shared {
    type QueryStream = Events;

    async fn query(&self, request: Request<QueryRequest>) -> Result<Response<Events>, Status> {
        self.events(request.into_inner())
    }
}

#[tonic::async_trait]
impl FineGuidanceSensors for Shared {
    type GetEventsStream = Events;

    async fn get_events(
        &self,
        request: Request<GetEventsRequest>,
    ) -> Result<Response<Events>, Status> {
        self.events(QueryRequest {
            filters: Some(request.into_inner()),
            follow: true,
            ..QueryRequest::default()
        })
    }

    async fn get_health(
        &self,
        _: Request<GetHealthStatusRequest>,
    ) -> Result<Response<GetHealthStatusResponse>, Status> {
        let has_policies = self.policies.borrow().is_some();
        let (status, details) = match has_policies {
            true => (HealthStatusResult::HealthStatusRunning, "running"),
            false => (
                HealthStatusResult::HealthStatusStopped,
                "waiting for the agent, which needs runtime.enabled",
            ),
        };
        let health_status = vec![HealthStatus {
            event: HealthStatusType::Status.into(),
            status: status.into(),
            details: details.to_owned(),
        }];
        Ok(Response::new(GetHealthStatusResponse { health_status }))
    }

    async fn get_version(
        &self,
        _: Request<GetVersionRequest>,
    ) -> Result<Response<GetVersionResponse>, Status> {
        let version = concat!("clustermesh-runtime ", env!("CARGO_PKG_VERSION")).to_owned();
        Ok(Response::new(GetVersionResponse { version }))
    }

    async fn list_tracing_policies(
        &self,
        _: Request<ListTracingPoliciesRequest>,
    ) -> Result<Response<ListTracingPoliciesResponse>, Status> {
        let policies = self.policies.borrow().clone();
        let policies = policies.ok_or_else(|| Status::unavailable("waiting for the agent"))?;
        Ok(Response::new(ListTracingPoliciesResponse { policies }))
    }
}

//! Tetragon's gRPC service, and the services for the agent.

use std::sync::{Arc, OnceLock};

use clustermesh_api::runtime::event_export_server::{EventExport, EventExportServer};
use clustermesh_api::runtime::process_events_server::{ProcessEvents, ProcessEventsServer};
use clustermesh_api::runtime::{
    Batch, EncodedEvent, FindClientsRequest, FindClientsResponse, InspectRequest, Observed,
    PACKETS_MAX, QueryRequest, ReadBatchRequest,
};
use clustermesh_api::tetragon::fine_guidance_sensors_server::{
    FineGuidanceSensors, FineGuidanceSensorsServer,
};
use clustermesh_api::tetragon::get_events_response::Event;
use clustermesh_api::tetragon::get_info_response::BuildInfo;
use clustermesh_api::tetragon::{
    AddTracingPolicyRequest, ConfigureTracingPolicyRequest, GetEventsRequest, GetEventsResponse,
    GetHealthStatusRequest, GetHealthStatusResponse, GetInfoRequest, GetInfoResponse,
    GetVersionRequest, GetVersionResponse, HealthStatus, HealthStatusResult, HealthStatusType,
    ListTracingPoliciesRequest, ListTracingPoliciesResponse, ProcessThrottle, TracingPolicyChanged,
    TracingPolicyName,
};
use clustermesh_process::Listener;
use clustermesh_runtime_core::local::Edit;
use futures_util::StreamExt as _;
use futures_util::stream::{self, BoxStream};
use tokio::net::UnixListener;
use tokio::sync::{mpsc, oneshot};
use tonic::transport::Server;
use tonic::{Request, Response, Status};

use crate::journal::Journal;
use crate::state::{Call, State};

/// Limit of concurrent calls on one connection.
const STREAMS_MAX: u32 = 16;
const WAITING: &str = "waiting for the agent, which needs runtime.enabled";
const ENDING: &str = "clustermesh-runtime is ending; see its log";
const NAME: &str = env!("CARGO_PKG_NAME");
const VERSION: &str = env!("CARGO_PKG_VERSION");

type Changed = Result<Response<TracingPolicyChanged>, Status>;
type Events<T> = BoxStream<'static, Result<T, Status>>;

/// The state that clients see.
pub struct Shared {
    pub journal: Journal,
    /// Empty until the agent's first entries are in force.
    calls: OnceLock<mpsc::Sender<Call>>,
}

impl Shared {
    pub const fn new(journal: Journal) -> Self {
        let calls = OnceLock::new();
        Self { journal, calls }
    }

    /// Opens the queue of the clients' calls.
    pub fn accept_calls(&self) -> mpsc::Receiver<Call> {
        let (sender, calls) = mpsc::channel(1);
        let _ = self.calls.set(sender);
        calls
    }

    async fn events<T: 'static>(
        &self,
        query: QueryRequest,
        shown: fn(EncodedEvent) -> T,
    ) -> Result<Response<Events<T>>, Status> {
        // Records that wait in the ring buffer belong to the past. Before the first feed there are none.
        let _ = self.call(|_| Ok(())).await;
        let events = self.journal.query(query);
        let events = events.map_err(|error| Status::invalid_argument(error.to_string()))?;
        Ok(Response::new(events.map(shown).map(Ok).boxed()))
    }

    /// Runs `work` in the tracer's task, after that has read the waiting records.
    async fn call<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut State) -> anyhow::Result<T> + Send + 'static,
    ) -> Result<T, Status> {
        let calls = self
            .calls
            .get()
            .ok_or_else(|| Status::unavailable(WAITING))?;
        let (answer, answered) = oneshot::channel();
        let call: Call = Box::new(move |state| {
            // The client may have gone.
            let _ = answer.send(work(state)?);
            Ok(())
        });
        // A failure drops `answer`.
        let _ = calls.send(call).await;
        answered.await.map_err(|_| Status::unavailable(ENDING))
    }

    async fn edit(&self, edit: Edit) -> Changed {
        self.call(move |state| state.edit(edit)).await??;
        Ok(Response::new(TracingPolicyChanged {}))
    }

    async fn enable(&self, request: Request<TracingPolicyName>, enable: bool) -> Changed {
        let TracingPolicyName { name, namespace } = request.into_inner();
        let request = ConfigureTracingPolicyRequest {
            name,
            namespace,
            enable: Some(enable),
            mode: None,
        };
        self.edit(Edit::Configure(request)).await
    }
}

/// `tetra getevents -o compact` exits on a `rate_limit_info`, but prints a `process_throttle`.
fn for_tetra(encoded: EncodedEvent) -> EncodedEvent {
    if !encoded.is_loss() {
        return encoded;
    }
    let mut response = encoded.decoded();
    if let Some(Event::RateLimitInfo(lost)) = &response.event {
        let cgroup = lost.to_string();
        response.event = Some(Event::ProcessThrottle(ProcessThrottle { cgroup }));
    }
    EncodedEvent::from(&response)
}

/// Serves all services for ever.
pub async fn serve(listener: Listener<UnixListener>, shared: Arc<Shared>) -> anyhow::Result<()> {
    let server = Server::builder()
        .max_concurrent_streams(STREAMS_MAX)
        .add_service(FineGuidanceSensorsServer::from_arc(Arc::clone(&shared)))
        .add_service(EventExportServer::from_arc(Arc::clone(&shared)))
        .add_service(ProcessEventsServer::from_arc(shared));
    Ok(server.serve_with_incoming(listener.incoming()).await?)
}

#[tonic::async_trait]
impl EventExport for Shared {
    async fn read_batch(
        &self,
        request: Request<ReadBatchRequest>,
    ) -> Result<Response<Batch>, Status> {
        let batch = self.journal.batch(request.into_inner().from).await;
        batch
            .map(Response::new)
            .ok_or_else(|| Status::unavailable(ENDING))
    }
}

#[tonic::async_trait]
impl ProcessEvents for Shared {
    type QueryStream = Events<GetEventsResponse>;
    type InspectStream = BoxStream<'static, Result<Observed, Status>>;

    async fn query(
        &self,
        request: Request<QueryRequest>,
    ) -> Result<Response<Self::QueryStream>, Status> {
        self.events(request.into_inner(), |event| event.decoded())
            .await
    }

    async fn find_clients(
        &self,
        request: Request<FindClientsRequest>,
    ) -> Result<Response<FindClientsResponse>, Status> {
        let packets = request.into_inner().packets;
        if packets.len() > PACKETS_MAX {
            return Err(Status::invalid_argument(format!(
                "a request can have {PACKETS_MAX} packets"
            )));
        }
        let found = self.call(move |state| Ok(state.tracer.clients().find(&packets)));
        found.await.map(Response::new)
    }

    async fn inspect(
        &self,
        request: Request<InspectRequest>,
    ) -> Result<Response<Self::InspectStream>, Status> {
        let request = request.into_inner();
        let observed = self
            .call(move |state| Ok(state.tracer.inspect(&request)))
            .await?;
        Ok(Response::new(stream::iter(observed.map(Ok)).boxed()))
    }
}

#[tonic::async_trait]
impl FineGuidanceSensors for Shared {
    type GetEventsStream = Events<EncodedEvent>;

    async fn get_events(
        &self,
        request: Request<GetEventsRequest>,
    ) -> Result<Response<Self::GetEventsStream>, Status> {
        let query = QueryRequest {
            filters: Some(request.into_inner()),
            follow: true,
            ..QueryRequest::default()
        };
        self.events(query, for_tetra).await
    }

    async fn get_health(
        &self,
        _: Request<GetHealthStatusRequest>,
    ) -> Result<Response<GetHealthStatusResponse>, Status> {
        let has_policies = self.calls.get().is_some();
        let (status, details) = match has_policies {
            true => (HealthStatusResult::HealthStatusRunning, "running"),
            false => (HealthStatusResult::HealthStatusStopped, WAITING),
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
        let version = format!("{NAME} {VERSION}");
        Ok(Response::new(GetVersionResponse { version }))
    }

    async fn get_info(
        &self,
        _: Request<GetInfoRequest>,
    ) -> Result<Response<GetInfoResponse>, Status> {
        Ok(Response::new(GetInfoResponse {
            version: VERSION.to_owned(),
            name: NAME.to_owned(),
            build: Some(BuildInfo {}),
        }))
    }

    async fn list_tracing_policies(
        &self,
        _: Request<ListTracingPoliciesRequest>,
    ) -> Result<Response<ListTracingPoliciesResponse>, Status> {
        let listed = self.call(|state| {
            let enabled = state.tracer.policies().iter().cloned();
            Ok(enabled.chain(state.local.disabled()).collect())
        });
        Ok(Response::new(ListTracingPoliciesResponse {
            policies: listed.await?,
        }))
    }

    async fn add_tracing_policy(&self, request: Request<AddTracingPolicyRequest>) -> Changed {
        self.edit(Edit::Add(request.into_inner().yaml)).await
    }

    async fn delete_tracing_policy(&self, request: Request<TracingPolicyName>) -> Changed {
        self.edit(Edit::Delete(request.into_inner())).await
    }

    async fn configure_tracing_policy(
        &self,
        request: Request<ConfigureTracingPolicyRequest>,
    ) -> Changed {
        self.edit(Edit::Configure(request.into_inner())).await
    }

    async fn enable_tracing_policy(&self, request: Request<TracingPolicyName>) -> Changed {
        self.enable(request, true).await
    }

    async fn disable_tracing_policy(&self, request: Request<TracingPolicyName>) -> Changed {
        self.enable(request, false).await
    }
}

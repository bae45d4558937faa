//! Relays queries for process events from the agent's TLS port to the socket of `clustermesh-runtime`.

use clustermesh_api::runtime::process_events_client::ProcessEventsClient;
use clustermesh_api::runtime::process_events_server::ProcessEvents;
use clustermesh_api::runtime::{
    FindClientsRequest, FindClientsResponse, InspectRequest, Observed, QueryRequest,
};
use clustermesh_api::tetragon::GetEventsResponse;
use clustermesh_process::Drain;
use futures_util::stream::BoxStream;
use futures_util::{StreamExt as _, TryStreamExt as _};
use tonic::transport::Channel;
use tonic::{Request, Response, Status, Streaming};

use super::RuntimeClient;
use super::config::Share;

/// The service for one class of clients.
pub struct Relay {
    /// `None` while runtime security is off.
    pub(super) runtime: Option<RuntimeClient>,
    pub(super) access: Share,
    pub(super) drain: Drain,
}

impl Relay {
    async fn connect(&self) -> Result<ProcessEventsClient<Channel>, Status> {
        let off =
            || Status::failed_precondition("runtime.enabled is off in the agent's configuration");
        self.runtime.as_ref().ok_or_else(off)?.connect().await
    }

    /// Observers' certificates are handed to other clusters for their flows, so they grant no more by default.
    fn check_access(&self) -> Result<(), Status> {
        match self.access {
            Share::None => Err(Status::permission_denied(
                "process events need an operator's certificate of this cluster, unless its agents set runtime.share",
            )),
            Share::Events | Share::Arguments => Ok(()),
        }
    }
}

/// Such a filter would reveal hidden arguments letter by letter.
fn filters_by_arguments(query: &QueryRequest) -> bool {
    let mut filters = query
        .filters
        .iter()
        .flat_map(|of| of.allow_list.iter().chain(&of.deny_list));
    filters.any(|of| !of.arguments_regex.is_empty() || !of.parent_arguments_regex.is_empty())
}

#[tonic::async_trait]
impl ProcessEvents for Relay {
    type QueryStream = BoxStream<'static, Result<GetEventsResponse, Status>>;
    type InspectStream = Streaming<Observed>;

    async fn query(
        &self,
        request: Request<QueryRequest>,
    ) -> Result<Response<Self::QueryStream>, Status> {
        self.check_access()?;
        let query = request.into_inner();
        let hides = self.access != Share::Arguments;
        if hides && filters_by_arguments(&query) {
            return Err(Status::permission_denied(
                "runtime.share hides arguments from this certificate; remove the filter on them",
            ));
        }
        let events = self.connect().await?.query(query).await?.into_inner();
        let events = events.map_ok(move |mut response| {
            if let Some(event) = response.event.as_mut().filter(|_| hides) {
                event.hide_arguments();
            }
            response
        });
        let drain = self.drain.clone();
        let events = events.take_until(async move { drain.draining().await });
        Ok(Response::new(events.boxed()))
    }

    /// Every client of the port may ask, because this node's flows have the same answer.
    async fn find_clients(
        &self,
        request: Request<FindClientsRequest>,
    ) -> Result<Response<FindClientsResponse>, Status> {
        let found = self
            .connect()
            .await?
            .find_clients(request.into_inner())
            .await?;
        Ok(Response::new(found.into_inner()))
    }

    async fn inspect(
        &self,
        request: Request<InspectRequest>,
    ) -> Result<Response<Self::InspectStream>, Status> {
        self.check_access()?;
        let observed = self.connect().await?.inspect(request.into_inner()).await?;
        Ok(Response::new(observed.into_inner()))
    }
}

//! Answers the calls of Hubble's clients.

use std::sync::Arc;

use clustermesh_api::hubble::observer::observer_server::Observer as ObserverApi;
use clustermesh_api::hubble::observer::{
    GetFlowsRequest, GetFlowsResponse, GetNamespacesRequest, GetNamespacesResponse,
    ServerStatusRequest, ServerStatusResponse,
};
use clustermesh_api::hubble::peer::peer_server::Peer;
use clustermesh_api::hubble::peer::{ChangeNotification, NotifyRequest};
use clustermesh_observer::Query;
use tokio::sync::Semaphore;
use tonic::{Request, Response, Status};

use super::now_unix_ns;
use super::observer::Observer;
use crate::base::channels::{ClientStream, client_stream};

/// Limit of clients that read flows at once.
const CLIENTS_MAX: usize = 16;
/// Limit of clients that watch nodes at once.
const RELAYS_MAX: usize = 16;

/// Answers calls. Clones share the observer and the limits.
#[derive(Clone)]
pub(super) struct Service {
    observer: Arc<Observer>,
    clients: Arc<Semaphore>,
    relays: Arc<Semaphore>,
}

impl Service {
    pub(super) fn new(observer: Arc<Observer>) -> Self {
        Self {
            observer,
            clients: Arc::new(Semaphore::new(CLIENTS_MAX)),
            relays: Arc::new(Semaphore::new(RELAYS_MAX)),
        }
    }
}

#[tonic::async_trait]
impl ObserverApi for Service {
    type GetFlowsStream = ClientStream<GetFlowsResponse>;

    async fn get_flows(
        &self,
        request: Request<GetFlowsRequest>,
    ) -> Result<Response<Self::GetFlowsStream>, Status> {
        let query = Query::parse(request.get_ref())
            .map_err(|error| Status::invalid_argument(error.to_string()))?;
        let place = Arc::clone(&self.clients).try_acquire_owned();
        let place = place.map_err(|_| {
            Status::resource_exhausted(format!(
                "{CLIENTS_MAX} clients get flows of this node already: end one of them"
            ))
        })?;
        let observer = Arc::clone(&self.observer);
        let stream = client_stream(&self.observer.drain, |client| async move {
            let _place = place;
            observer.answer(query, &client).await
        });
        Ok(Response::new(stream))
    }

    async fn get_namespaces(
        &self,
        _: Request<GetNamespacesRequest>,
    ) -> Result<Response<GetNamespacesResponse>, Status> {
        let namespaces = self.observer.history().namespaces();
        Ok(Response::new(GetNamespacesResponse { namespaces }))
    }

    async fn server_status(
        &self,
        _: Request<ServerStatusRequest>,
    ) -> Result<Response<ServerStatusResponse>, Status> {
        let (kept, kept_max, seen, rate) = {
            let history = self.observer.history();
            let rate = history.flows_per_second(now_unix_ns());
            (history.kept(), history.kept_max(), history.next(), rate)
        };
        Ok(Response::new(ServerStatusResponse {
            num_flows: kept as u64,
            max_flows: kept_max as u64,
            seen_flows: seen,
            uptime_ns: u64::try_from(self.observer.started.elapsed().as_nanos())
                .unwrap_or(u64::MAX),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            flows_rate: rate,
        }))
    }
}

#[tonic::async_trait]
impl Peer for Service {
    type NotifyStream = ClientStream<ChangeNotification>;

    /// Sends the nodes of this cluster, and their changes.
    async fn notify(
        &self,
        _: Request<NotifyRequest>,
    ) -> Result<Response<Self::NotifyStream>, Status> {
        let place = Arc::clone(&self.relays).try_acquire_owned();
        let place = place.map_err(|_| {
            Status::resource_exhausted(format!(
                "{RELAYS_MAX} clients hear of this cluster's nodes already: end one of them"
            ))
        })?;
        let observer = Arc::clone(&self.observer);
        // The relay asks again when the stream ends.
        let stream = client_stream(&self.observer.drain, |client| async move {
            let _place = place;
            observer.announce(&client).await
        });
        Ok(Response::new(stream))
    }
}

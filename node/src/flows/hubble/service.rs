//! Answers the calls of Hubble's clients.

use std::pin::Pin;
use std::sync::Arc;

use clustermesh_api::hubble::observer::observer_server::Observer as ObserverApi;
use clustermesh_api::hubble::observer::{
    GetFlowsRequest, GetFlowsResponse, GetNamespacesRequest, GetNamespacesResponse,
    ServerStatusRequest, ServerStatusResponse,
};
use clustermesh_api::hubble::peer::peer_server::Peer;
use clustermesh_api::hubble::peer::{ChangeNotification, NotifyRequest};
use clustermesh_observer::Query;
use tokio::sync::mpsc;
use tokio_stream::Stream;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

use super::observer::Observer;
use super::{CLIENTS_MAX, RELAYS_MAX, now_unix_ns};

/// Limit of messages that wait in one stream.
const MESSAGES_IN_STREAM_MAX: usize = 256;

/// Answers calls. Clones share the observer.
#[derive(Clone)]
pub(super) struct Service(Arc<Observer>);

type Answers<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

impl Service {
    pub(super) fn new(observer: Arc<Observer>) -> Self {
        Self(observer)
    }
}

#[tonic::async_trait]
impl ObserverApi for Service {
    type GetFlowsStream = Answers<GetFlowsResponse>;

    async fn get_flows(
        &self,
        request: Request<GetFlowsRequest>,
    ) -> Result<Response<Self::GetFlowsStream>, Status> {
        let query = Query::parse(request.get_ref())
            .map_err(|error| Status::invalid_argument(error.to_string()))?;
        let place = Arc::clone(&self.0.clients).try_acquire_owned();
        let place = place.map_err(|_| {
            Status::resource_exhausted(format!(
                "{CLIENTS_MAX} clients get flows of this node already: end one of them"
            ))
        })?;
        let (sender, receiver) = mpsc::channel(MESSAGES_IN_STREAM_MAX);
        let observer = Arc::clone(&self.0);
        tokio::spawn(async move {
            tokio::select! {
                _ = observer.answer(query, &sender) => {}
                () = sender.closed() => {}
                () = observer.drain.draining() => {}
            }
            drop(place);
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(receiver))))
    }

    async fn get_namespaces(
        &self,
        _: Request<GetNamespacesRequest>,
    ) -> Result<Response<GetNamespacesResponse>, Status> {
        let namespaces = self.0.history().namespaces();
        Ok(Response::new(GetNamespacesResponse { namespaces }))
    }

    async fn server_status(
        &self,
        _: Request<ServerStatusRequest>,
    ) -> Result<Response<ServerStatusResponse>, Status> {
        let (kept, kept_max, seen, rate) = {
            let history = self.0.history();
            let rate = history.flows_per_second(now_unix_ns());
            (history.kept(), history.kept_max(), history.next(), rate)
        };
        Ok(Response::new(ServerStatusResponse {
            num_flows: kept as u64,
            max_flows: kept_max as u64,
            seen_flows: seen,
            uptime_ns: u64::try_from(self.0.started.elapsed().as_nanos()).unwrap_or(u64::MAX),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            flows_rate: rate,
        }))
    }
}

#[tonic::async_trait]
impl Peer for Service {
    type NotifyStream = Answers<ChangeNotification>;

    /// Sends the nodes of this cluster, and their changes.
    async fn notify(
        &self,
        _: Request<NotifyRequest>,
    ) -> Result<Response<Self::NotifyStream>, Status> {
        let place = Arc::clone(&self.0.relays).try_acquire_owned();
        let place = place.map_err(|_| {
            Status::resource_exhausted(format!(
                "{RELAYS_MAX} clients hear of this cluster's nodes already: end one of them"
            ))
        })?;
        let (sender, receiver) = mpsc::channel(MESSAGES_IN_STREAM_MAX);
        let observer = Arc::clone(&self.0);
        tokio::spawn(async move {
            tokio::select! {
                _ = observer.announce(&sender) => {}
                () = sender.closed() => {}
                // The relay asks again when the stream ends.
                () = observer.drain.draining() => {}
            }
            drop(place);
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(receiver))))
    }
}

//! `clustermesh.v1.Relay`: forwards WireGuard datagrams between this cluster's nodes and the servers of its peers.
//!
//! Nodes connect only to their own servers, so they need neither a peer's CA nor a route to it. Every replica relays by itself,
//! also without a leader.

use std::collections::HashMap;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use clustermesh_api::v1::relay_server::{Relay, RelayServer};
use clustermesh_api::v1::{RelayDatagram, RelayMessage};
use clustermesh_client::ClientConfig;
use clustermesh_client::relay::{MESSAGE_BYTES_MAX, Queue, keep, receive};
use clustermesh_mesh::enrolment::check_certificate;
use clustermesh_mesh::relay::{Dropped, Party, Routes, StreamId};
use clustermesh_process::budget::Budget;
use clustermesh_process::permits::{Full, Permit, Permits};
use clustermesh_process::{Drain, TaskGroup};
use parking_lot::Mutex;
use prometheus_client::metrics::gauge::Gauge;
use tokio::sync::watch;
use tokio_stream::{Stream, StreamExt as _};
use tonic::{Request, Response, Status, Streaming};
use tracing::debug;

use crate::auth::{Caller, Role};
use crate::config::Config;
use crate::mesh::peering::client_config;
use crate::mesh::reader::StateReader;
use crate::metrics::{ClusterLabels, ReasonLabels, RelayMetrics};
use crate::store::Store;

/// Accepted streams of one replica, and those of one node or peer.
const STREAMS_MAX: usize = 16_384;
const STREAMS_OF_ONE_MAX: usize = 16;
/// Memory for queued datagrams.
const QUEUED_BYTES_MAX: usize = 64 << 20;

/// The service. Clones share the streams.
#[derive(Clone)]
pub struct RelayService {
    store: Store,
    config: watch::Receiver<Arc<Config>>,
    streams: Arc<Mutex<Streams>>,
    permits: Arc<Permits>,
    budget: Budget,
    begun: Instant,
    metrics: RelayMetrics,
    drain: Drain,
}

#[derive(Default)]
struct Streams {
    routes: Routes,
    queues: HashMap<StreamId, Queue>,
}

/// A stream that is in the routes until this is dropped.
struct Open {
    relay: RelayService,
    party: Party,
    id: StreamId,
    counted: Gauge,
}

impl RelayService {
    /// Relays for the peers of `config` that have `relay`.
    #[must_use]
    pub fn new(
        store: &Store,
        config: watch::Receiver<Arc<Config>>,
        metrics: &RelayMetrics,
        drain: &Drain,
    ) -> Self {
        Self {
            store: store.clone(),
            config,
            streams: Arc::default(),
            permits: Arc::new(Permits::new(STREAMS_MAX, STREAMS_OF_ONE_MAX)),
            budget: Budget::new(QUEUED_BYTES_MAX),
            begun: Instant::now(),
            metrics: metrics.clone(),
            drain: drain.clone(),
        }
    }

    /// The gRPC service.
    #[must_use]
    pub fn server(self) -> RelayServer<Self> {
        RelayServer::new(self).max_decoding_message_size(MESSAGE_BYTES_MAX)
    }

    /// Keeps a stream to each relayed peer that has endpoints, until the drain.
    pub async fn dial_peers(mut self) {
        let mut running: HashMap<String, (ClientConfig, TaskGroup)> = HashMap::new();
        loop {
            let config = Arc::clone(&self.config.borrow_and_update());
            let mut before = std::mem::take(&mut running);
            let peers = config.peers.iter();
            for peer in peers.filter(|peer| peer.relay && !peer.endpoints.is_empty()) {
                let client = client_config(&config, peer);
                let task = match before.remove(&peer.name) {
                    Some((used, task)) if used == client => task,
                    _ => self.dial(&peer.name, client.clone()),
                };
                running.insert(peer.name.clone(), (client, task));
            }
            drop(before);
            tokio::select! {
                () = self.drain.draining() => return,
                Ok(()) = self.config.changed() => {}
            }
        }
    }

    fn dial(&self, peer: &str, mut client: ClientConfig) -> TaskGroup {
        // Otherwise all replicas would depend on the peer's first one.
        let first = rand::random_range(0..client.endpoints.len());
        client.endpoints.rotate_left(first);
        let (relay, party) = (self.clone(), Party::Peer(peer.to_owned()));
        let kept = keep(client, self.budget.clone(), move |queue, incoming| {
            relay.add(party.clone(), queue).serve(incoming, None)
        });
        let mut task = self.drain.group();
        task.spawn("relay-stream", kept);
        task
    }

    /// Decides whether the caller may use the relay now.
    fn party(&self, caller: &Caller) -> Result<Party, Status> {
        caller.check_known()?;
        if let Some(certificate) = caller.node_certificate() {
            self.store
                .read(|state| check_certificate(&StateReader(state), certificate))
                .map_err(|error| Status::permission_denied(error.to_string()))?;
        }
        let config = Arc::clone(&self.config.borrow());
        let mut relayed = config.peers.iter().filter(|peer| peer.relay);
        match caller.role() {
            Role::Node { .. } if relayed.next().is_none() => Err(Status::failed_precondition(
                "no peer in this server's [[peers]] has `relay = true`",
            )),
            Role::Node { name } => Ok(Party::Node(name.clone())),
            Role::Peer { cluster } if relayed.any(|peer| peer.name == *cluster) => {
                Ok(Party::Peer(cluster.clone()))
            }
            Role::Peer { cluster } => Err(Status::permission_denied(format!(
                "this server does not relay for cluster {cluster}; set `relay = true` in [[peers]] of both clusters"
            ))),
            _ => Err(Status::permission_denied(
                "only nodes and peers may use the relay",
            )),
        }
    }

    fn admit(&self, caller: &Caller) -> Result<(Party, Permit), Status> {
        let party = self.party(caller)?;
        let permit = self.permits.take(caller.holder()).map_err(|full| {
            let (Full::All(most) | Full::OfOne(most)) = full;
            Status::resource_exhausted(format!(
                "{most} relay streams are open, which is the limit; retry when one has ended"
            ))
        })?;
        Ok((party, permit))
    }

    fn add(&self, party: Party, queue: Queue) -> Open {
        let counted = match party.clone() {
            Party::Node(_) => self.metrics.node_streams.clone(),
            Party::Peer(cluster) => {
                let labels = ClusterLabels { cluster };
                Gauge::clone(&self.metrics.peer_streams.get_or_create(&labels))
            }
        };
        counted.inc();
        let mut streams = self.streams.lock();
        let id = streams.routes.open(&party);
        streams.queues.insert(id, queue);
        Open {
            relay: self.clone(),
            party,
            id,
            counted,
        }
    }
}

impl Open {
    /// Returns why the stream has ended. `caller` is `None` if this replica has dialled.
    async fn serve(self, incoming: Streaming<RelayMessage>, caller: Option<Arc<Caller>>) -> Status {
        let take = |message: RelayMessage| {
            if let Some(Err(dropped)) = message.datagram.map(|datagram| self.forward(datagram)) {
                let labels = ReasonLabels {
                    reason: dropped.to_string(),
                };
                self.relay.metrics.dropped.get_or_create(&labels).inc();
            }
        };
        let heartbeat = || -> Result<(), Status> {
            // The port checks callers too, but only while they read their responses.
            if let Some(caller) = &caller {
                self.relay.party(caller)?;
            }
            let streams = self.relay.streams.lock();
            if let Some(queue) = streams.queues.get(&self.id) {
                queue.heartbeat(streams.routes.peers_for(&self.party));
            }
            Ok(())
        };
        receive(incoming, take, heartbeat).await
    }

    fn forward(&self, mut datagram: RelayDatagram) -> Result<(), Dropped> {
        // A slice would keep its whole receive buffer alive, which the budget does not count.
        datagram.data = Bytes::copy_from_slice(&datagram.data);
        let now = self.relay.begun.elapsed();
        let mut streams = self.relay.streams.lock();
        let receivers = streams
            .routes
            .route(&self.party, self.id, &mut datagram, now)?;
        let mut is_sent = false;
        for receiver in receivers {
            let queue = streams.queues.get_mut(&receiver);
            is_sent |= queue.is_some_and(|queue| queue.send(datagram.clone()));
        }
        drop(streams);
        if !is_sent {
            return Err(Dropped::Full);
        }
        let labels = ClusterLabels {
            cluster: datagram.cluster,
        };
        let forwarded = &self.relay.metrics.forwarded_bytes;
        forwarded
            .get_or_create(&labels)
            .inc_by(datagram.data.len() as u64);
        Ok(())
    }
}

impl Drop for Open {
    fn drop(&mut self) {
        let mut streams = self.relay.streams.lock();
        streams.routes.close(&self.party, self.id);
        streams.queues.remove(&self.id);
        self.counted.dec();
    }
}

#[tonic::async_trait]
impl Relay for RelayService {
    type OpenStream = Pin<Box<dyn Stream<Item = Result<RelayMessage, Status>> + Send>>;

    async fn open(
        &self,
        request: Request<Streaming<RelayMessage>>,
    ) -> Result<Response<Self::OpenStream>, Status> {
        let caller = Caller::of(&request)?;
        let (party, permit) = self.admit(&caller).inspect_err(|_| {
            self.metrics.refused.inc();
        })?;
        let (queue, queued) = Queue::new(&self.budget);
        let open = self.add(party.clone(), queue);
        let served = open.serve(request.into_inner(), Some(caller));
        // Either direction may outlive the other, and each holds memory.
        let permit = Arc::new(permit);
        let (reading, drain) = (Arc::clone(&permit), self.drain.clone());
        tokio::spawn(async move {
            let _permit = reading;
            tokio::select! {
                status = served => debug!(?party, reason = status.message(), "a relay stream has ended"),
                () = drain.draining() => {}
            }
        });
        let responses = queued.map(move |message| {
            let _permit = &permit;
            Ok::<_, Status>(message)
        });
        Ok(Response::new(Box::pin(responses)))
    }
}

//! `clustermesh.v1.Relay`: forwards WireGuard datagrams between this cluster's nodes and the servers of its peers.
//! It does the same between those nodes and machines that come by the entry port.
//!
//! Nodes connect only to their own servers, so they need neither a peer's CA nor a route to it. Every replica relays by itself,
//! also without a leader.

mod grpc;
mod streams;
mod udp;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use clustermesh_client::ClientConfig;
use clustermesh_decisions::enrolment::check_certificate;
use clustermesh_decisions::peering::enters_wireguard;
use clustermesh_process::budget::Budget;
use clustermesh_process::permits::{Full, Permit, Permits};
use clustermesh_process::{Drain, TaskGroup};
use clustermesh_relay::stream::{
    Dial, Gate, Incoming, LANE_METADATA, LANES_MAX, ONLY_REPLICA, Queue, Queued, SLOT_METADATA,
    keep, receive,
};
use clustermesh_relay_core::switch::{Party, StreamId};
use clustermesh_rpc::v1::RelayMessage;
use futures_util::stream::BoxStream;
use parking_lot::Mutex;
use prometheus_client::metrics::gauge::Gauge;
use tokio::sync::watch;
use tokio_stream::StreamExt as _;
use tonic::{Request, Response, Status, Streaming};
use tracing::debug;

use crate::auth::{Caller, Role};
use crate::config::{Config, PeerConfig};
use crate::mesh::peering::{PeerStatuses, Pools, client_config, relay_route};
use crate::mesh::reader::StateReader;
use crate::mesh::replica_health::ReplicaHealth;
use crate::metrics::{ClusterLabels, RelayMetrics};
use crate::store::Store;
pub(crate) use grpc::OPEN_PATH;
use streams::Streams;

/// Accepted streams of one replica, and those of one node or peer.
const STREAMS_MAX: usize = 16_384;
const STREAMS_OF_ONE_MAX: usize = 16;
/// Memory for queued datagrams.
const QUEUED_BYTES_MAX: usize = 64 << 20;
/// A replica that stops relays data for so long. Nodes leave it within 0.7 s and two round trips.
const DRAIN_FOR: Duration = Duration::from_secs(2);
/// Accepted lanes of one replica, and those of one node or peer.
const ALL_LANES_MAX: usize = 1_024;
pub(crate) const LANES_OF_ONE_MAX: usize = 4 * LANES_MAX;
/// A peer with one replica refuses the second link for ever, and each attempt costs a TLS handshake.
const TWIN_PAUSE_MAX: Duration = Duration::from_secs(300);

/// The service. Clones share the streams.
#[derive(Clone)]
pub struct RelayService {
    store: Store,
    replicas: ReplicaHealth,
    config: watch::Receiver<Arc<Config>>,
    streams: Arc<Mutex<Streams>>,
    permits: Arc<Permits>,
    lane_permits: Arc<Permits>,
    budget: Budget,
    metrics: RelayMetrics,
    drain: Drain,
}

/// A stream that is open until this is dropped.
struct Open {
    relay: RelayService,
    id: StreamId,
    counted: Gauge,
}

impl RelayService {
    /// Relays for the peers of `config` that have `relay`.
    #[must_use]
    pub fn new(
        store: &Store,
        replicas: ReplicaHealth,
        config: watch::Receiver<Arc<Config>>,
        metrics: &RelayMetrics,
        drain: &Drain,
    ) -> Self {
        let first = Arc::clone(&config.borrow());
        let mbits = first.limits.max_relay_mbits_per_peer;
        let own = first
            .cluster
            .as_ref()
            .filter(|_| first.has_entry_for_machines());
        let streams = Streams::new(mbits, own.map(|own| own.name.clone()), metrics.clone());
        Self {
            store: store.clone(),
            replicas,
            config,
            streams: Arc::new(Mutex::new(streams)),
            permits: Arc::new(Permits::new(STREAMS_MAX, STREAMS_OF_ONE_MAX)),
            lane_permits: Arc::new(Permits::new(ALL_LANES_MAX, LANES_OF_ONE_MAX)),
            budget: Budget::new(QUEUED_BYTES_MAX),
            metrics: metrics.clone(),
            drain: drain.clone(),
        }
    }

    /// Keeps links to each relayed peer that can be dialled, and the UDP ports while it relays for anybody. Ends with the drain.
    pub async fn run(mut self, statuses: PeerStatuses, pools: Pools) {
        let mut running: HashMap<[String; 2], (PeerConfig, TaskGroup)> = HashMap::new();
        let mut listening: Option<TaskGroup> = None;
        loop {
            let config = Arc::clone(&self.config.borrow_and_update());
            let is_relaying =
                config.has_entry_for_machines() || config.peers.iter().any(|peer| peer.relay);
            listening = is_relaying.then(|| listening.unwrap_or_else(|| self.listen(&config)));
            let mut before = std::mem::take(&mut running);
            for peer in &config.peers {
                // Each meeting point has its own links, so nodes have the next path before they lose one.
                for entry in peer.entry_points() {
                    let key = [peer.name.clone(), entry.name.clone()];
                    let peer = peer.only_through(entry);
                    let task = match before.remove(&key) {
                        Some((used, task)) if used == peer => task,
                        _ => self.dial(&config, &peer, &statuses, &pools),
                    };
                    running.insert(key, (peer, task));
                }
            }
            drop(before);
            tokio::select! {
                () = self.drain.draining() => break,
                Ok(()) = self.config.changed() => {}
            }
        }
        if listening.is_some() {
            self.drained().await;
        }
    }

    /// Waits until this replica stops, and the nodes of both clusters have had time to move to another.
    ///
    /// Even a short loss is costly in an upgrade: a new WireGuard device repeats a lost handshake only after five seconds.
    async fn drained(&self) {
        self.drain.draining().await;
        if self.store.members().len() > 1 {
            self.streams.lock().drain();
            tokio::time::sleep(DRAIN_FOR).await;
        }
    }

    fn listen(&self, config: &Config) -> TaskGroup {
        let mut task = self.drain.group();
        for address in config
            .listen_entry
            .into_iter()
            .chain([config.listen_client])
        {
            task.spawn("relay-udp", udp::listen(Arc::clone(&self.streams), address));
        }
        task
    }

    /// Lost replicas do not count, because all VMs would keep dialling for them.
    fn count_replicas(&self) {
        if self.config.borrow().has_entry_for_machines() {
            let count = self.replicas.count_reachable(&self.store);
            let count = u32::try_from(count).unwrap_or(u32::MAX);
            self.streams.lock().set_replicas(count);
        }
    }

    fn dial(
        &self,
        config: &Config,
        peer: &PeerConfig,
        statuses: &PeerStatuses,
        pools: &Pools,
    ) -> TaskGroup {
        let mut client = client_config(config, peer);
        // Otherwise all replicas would depend on the peer's first one.
        let first = rand::random_range(0..client.endpoints.len());
        client.endpoints.rotate_left(first);
        let (relay, party) = (self.clone(), Party::Peer(peer.name.clone()));
        let has_udp = peer.via.is_empty();
        let serve = move |endpoint: String, queue, incoming| {
            let open = relay.add(&mut relay.streams.lock(), party.clone(), queue);
            async move {
                tokio::select! {
                    status = open.serve(incoming, None) => status,
                    never = udp::dial(&open.relay.streams, open.id, &endpoint), if has_udp => never,
                }
            }
        };
        let route = relay_route(config, peer, statuses, pools);
        // Two links end at different replicas, so that one is left when a replica fails.
        let (mut task, number) = (self.drain.group(), rand::random::<u64>());
        for slot in [number, number ^ 1] {
            let dial = Dial {
                config: client.clone(),
                route: route.clone(),
                has_lanes: has_udp,
                slot: Some(slot),
                twin_pause_max: TWIN_PAUSE_MAX,
                budget: self.budget.clone(),
            };
            let (addresses, name) = (statuses.addresses.clone(), peer.name.clone());
            let refresh = move |client: &mut ClientConfig| addresses.refresh(&name, client);
            task.spawn("relay-stream", keep(dial, refresh, serve.clone()));
            client.endpoints.rotate_left(1);
        }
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
            Role::Node { name } if caller.is_machine_at_entry_port() => {
                Ok(Party::Machine(name.clone()))
            }
            Role::Node { .. } if !config.has_entry_for_machines() && relayed.next().is_none() => {
                Err(Status::failed_precondition(
                    "no peer in this server's [[peers]] has `relay = true`",
                ))
            }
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

    fn admit(&self, caller: &Caller, permits: &Permits) -> Result<(Party, Permit), Status> {
        let party = self.party(caller)?;
        let permit = permits.take(caller.holder()).map_err(|full| {
            let (Full::All(most) | Full::OfOne(most)) = full;
            Status::resource_exhausted(format!(
                "{most} relay streams are open, which is the limit; retry when one has ended"
            ))
        })?;
        Ok((party, permit))
    }

    fn add(&self, streams: &mut Streams, party: Party, queue: Queue) -> Open {
        let counted = match party.clone() {
            Party::Node(_) | Party::Machine(_) => self.metrics.node_streams.clone(),
            Party::Peer(cluster) => {
                let labels = ClusterLabels { cluster };
                Gauge::clone(&self.metrics.peer_streams.get_or_create(&labels))
            }
        };
        counted.inc();
        Open {
            relay: self.clone(),
            id: streams.open(party, queue),
            counted,
        }
    }

    /// Waits until a change of the peers takes the caller's right away.
    async fn disconnected(&self, caller: &Caller) {
        let mut config = self.config.clone();
        while config.changed().await.is_ok() && self.party(caller).is_ok() {}
    }
}

impl Open {
    /// Returns why the stream has ended. `caller` is `None` if this replica has dialled.
    async fn serve(&self, incoming: Incoming, caller: Option<&Caller>) -> Status {
        let take = |message| self.relay.streams.lock().take(self.id, message);
        let heartbeat = || -> Result<(), Status> {
            // The port checks callers too, but only while they read their responses.
            if let Some(caller) = caller {
                self.relay.party(caller)?;
            }
            let remote = self.relay.streams.lock().udp_remote(self.id);
            if let Some((peer, address)) = remote {
                let loops = self
                    .relay
                    .store
                    .read(|state| enters_wireguard(&StateReader(state), &peer, address));
                self.relay.streams.lock().allow_udp(self.id, !loops);
            }
            self.relay.count_replicas();
            self.relay.streams.lock().heartbeat(self.id);
            Ok(())
        };
        receive(incoming, take, heartbeat).await
    }
}

impl Drop for Open {
    fn drop(&mut self) {
        self.relay.streams.lock().close(self.id);
        self.counted.dec();
    }
}

type Responses = BoxStream<'static, Result<RelayMessage, Status>>;

impl RelayService {
    fn open(
        &self,
        request: Request<Streaming<RelayMessage>>,
    ) -> Result<Response<Responses>, Status> {
        let caller = Caller::of(&request)?;
        let [slot, lane_of] = [SLOT_METADATA, LANE_METADATA]
            .map(|key| -> Option<u64> { request.metadata().get(key)?.to_str().ok()?.parse().ok() });
        let permits = lane_of.map_or(&self.permits, |_| &self.lane_permits);
        let (party, permit) = self.admit(&caller, permits).inspect_err(|_| {
            self.metrics.refused.inc();
        })?;
        // Either direction may outlive the other, and each holds memory.
        let permit = Arc::new(permit);
        let reading = Arc::clone(&permit);
        let respond = move |queued: Queued, number: u64| -> Response<Responses> {
            Response::new(Box::pin(queued.greeting(number).map(move |message| {
                let _permit = &permit;
                Ok::<_, Status>(message)
            })))
        };
        let gate = request.extensions().get::<Gate>().cloned();
        let (gate, messages) = (gate.unwrap_or_default(), request.into_inner());
        if let Some(number) = lane_of {
            let bundle = self.streams.lock().bundle(&party, number);
            let Some((lane, queued)) = bundle.and_then(|bundle| bundle.add_lane(gate)) else {
                return Err(Status::not_found(
                    "this replica has no such stream with room for a lane",
                ));
            };
            lane.start();
            self.drain.spawn_finite("relay-lane", async move {
                let _permit = reading;
                lane.carry(messages).await;
            });
            return Ok(respond(queued, number));
        }
        let (queue, queued, incoming) = Incoming::accept(messages, &self.budget, gate);
        let is_alone = matches!(party, Party::Peer(_)) && self.store.members().len() == 1;
        // Twins are dialled at the same moment, so one lock covers the check and the new stream.
        let mut streams = self.streams.lock();
        if slot.is_some_and(|slot| streams.has_twin(&party, slot)) {
            return Err(Status::already_exists(if is_alone {
                ONLY_REPLICA
            } else {
                "this replica has the other link"
            }));
        }
        let open = self.add(&mut streams, party.clone(), queue);
        let number = streams.accept(open.id, party.clone(), slot);
        drop(streams);
        self.drain.spawn_finite("relay-stream", async move {
            let _permit = reading;
            let served = open.serve(incoming, Some(&caller));
            tokio::select! {
                status = served => debug!(?party, reason = status.message(), "a relay stream has ended"),
                () = open.relay.disconnected(&caller) => {}
                () = open.relay.drained() => {}
            }
        });
        Ok(respond(queued, number))
    }
}

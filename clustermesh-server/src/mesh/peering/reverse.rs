//! `clustermesh.v1.ReverseTunnel`: connections to a peer that can only dial out.
//!
//! That peer keeps a few calls waiting here (`offer.rs`), and each becomes one connection to its client port. The usual mutual
//! TLS runs inside, so a tunnel grants nothing. A load balancer may send all those calls to one replica, but the leader
//! copies, and every replica asks for revisions. So replicas take offers from each other.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Weak};
use std::time::Duration;

use clustermesh_client::tunnel::{MESSAGE_BYTES_MAX, QUEUE_MESSAGES, copy};
use clustermesh_client::{Client, ClientConfig, Opening, Route, TlsPaths, Transport};
use clustermesh_process::tick::tick;
use clustermesh_process::{Drain, Tasks};
use clustermesh_rpc::v1::TunnelData;
use clustermesh_rpc::v1::reverse_tunnel_client::ReverseTunnelClient;
use clustermesh_rpc::v1::reverse_tunnel_server::ReverseTunnel;
use futures_util::future::select_ok;
use parking_lot::Mutex;
use tokio::io::{DuplexStream, duplex};
use tokio::sync::{mpsc, oneshot, watch};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Request, Response, Status, Streaming};

use super::legs::{self, Handle, Leg, NUMBER_METADATA, PEER_METADATA, request};
use super::meeting::Pace;
use crate::auth::Caller;
use crate::config::{Config, PeerConfig};
use crate::store::Store;

/// Stands for the endpoint of such a peer, in messages.
pub(super) const ENDPOINT: &str = "https://reverse-tunnel:0";
/// Waiting offers of one peer: those of five replicas, and of their earlier connections.
const OFFERS_PER_PEER_MAX: usize = 128;
/// While offers wait, the replica checks this often that it has a leader.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Part of an error that a meeting point of any release sends.
pub(super) const UNASKED: &str = "Another replica could not be asked";
const NO_OFFER: &str = "the peer has not dialled in. Its server must run, and firewalls must pass this server's TCP port. \
    It also needs `relay = true`, and an endpoint or `via` that leads here";

type Messages = ReceiverStream<Result<TunnelData, Status>>;
/// The open tunnels of a meeting point, by the peer that may move them, and their number.
type Movable = BTreeMap<(String, u64), Arc<Handle<Result<TunnelData, Status>>>>;

/// The offers that wait at this replica.
#[derive(Debug)]
pub(super) struct Offers {
    store: Store,
    tls: TlsPaths,
    tasks: Tasks,
    /// By the peer that offers, or by `OFFERER/TAKER` at a meeting point.
    waiting: Mutex<BTreeMap<String, Vec<oneshot::Sender<DuplexStream>>>>,
    /// The other replicas, by their client URLs.
    replicas: Mutex<BTreeMap<Vec<String>, Client>>,
}

impl Offers {
    pub(super) fn new(store: Store, tls: TlsPaths, tasks: &Tasks) -> Arc<Self> {
        Arc::new(Self {
            store,
            tls,
            tasks: tasks.clone(),
            waiting: Mutex::default(),
            replicas: Mutex::default(),
        })
    }

    /// The route to a peer without endpoints.
    pub(super) fn route(self: &Arc<Self>, peer: &PeerConfig) -> Option<Arc<dyn Route>> {
        if !peer.endpoints.is_empty() {
            return None;
        }
        Some(Arc::new(Reverse {
            offers: Arc::downgrade(self),
            peer: peer.name.clone(),
        }))
    }

    pub(super) fn forget(&self, peer: &str) {
        let mut waiting = self.waiting.lock();
        waiting.retain(|names, _| names.split('/').all(|name| name != peer));
    }

    /// Ends the offers to this cluster while it has no leader, so that their peers dial another replica. Never returns.
    pub(super) async fn check_waiting(self: Arc<Self>) {
        loop {
            tick(CHECK_INTERVAL).await;
            let is_waiting = !self.waiting.lock().is_empty();
            if is_waiting && self.store.check_leader().is_err() {
                self.waiting.lock().retain(|names, _| names.contains('/'));
            }
        }
    }

    fn add(&self, peer: &str) -> Result<oneshot::Receiver<DuplexStream>, Status> {
        let mut waiting = self.waiting.lock();
        let offers = waiting.entry(peer.to_owned()).or_default();
        offers.retain(|offer| !offer.is_closed());
        if offers.len() >= OFFERS_PER_PEER_MAX {
            return Err(Status::resource_exhausted(format!(
                "{OFFERS_PER_PEER_MAX} reverse tunnels of {peer} are waiting, which is the limit"
            )));
        }
        let (offer, taken) = oneshot::channel();
        offers.push(offer);
        Ok(taken)
    }

    fn take_here(&self, peer: &str) -> Option<DuplexStream> {
        let mut waiting = self.waiting.lock();
        let offers = waiting.get_mut(peer)?;
        while !offers.is_empty() {
            // In any fixed order, one broken replica of the peer could get many attempts in a row.
            let offer = offers.swap_remove(rand::random_range(0..offers.len()));
            let (near, far) = duplex(MESSAGE_BYTES_MAX);
            if offer.send(far).is_ok() {
                return Some(near);
            }
        }
        None
    }

    fn other_replicas(&self) -> Vec<Client> {
        let members = self.store.replica().status().members;
        let mut clients = self.replicas.lock();
        let mut before = std::mem::take(&mut *clients);
        for member in members {
            if member.id == self.store.member_id() {
                continue;
            }
            let config = ClientConfig {
                endpoints: member.node.client_urls,
                tls: Some((&self.tls).into()),
                server_name: None,
            };
            let known = before.remove(&config.endpoints);
            // A member that has never started has no URLs.
            if let Some(client) = known.or_else(|| Client::new(&config).ok()) {
                clients.insert(config.endpoints, client);
            }
        }
        clients.values().cloned().collect()
    }

    async fn take_anywhere(&self, peer: &str) -> io::Result<DuplexStream> {
        if let Some(stream) = self.take_here(peer) {
            return Ok(stream);
        }
        let mut attempts = Vec::new();
        for replica in self.other_replicas() {
            attempts.push(Box::pin(take_from(replica, peer.to_owned(), &self.tasks)));
        }
        if attempts.is_empty() {
            return Err(io::Error::other(NO_OFFER));
        }
        match select_ok(attempts).await {
            Ok((stream, _)) => Ok(stream),
            Err(status) if status.code() == Code::NotFound => Err(io::Error::other(NO_OFFER)),
            Err(status) => Err(io::Error::other(format!(
                "{NO_OFFER}. {UNASKED}: {}",
                status.message()
            ))),
        }
    }
}

fn named_peer<T>(request: &Request<T>) -> Option<String> {
    let name = request.metadata().get(PEER_METADATA)?;
    Some(name.to_str().unwrap_or_default().to_owned())
}

fn check_relayed(config: &Config, names: &[String]) -> Result<(), Status> {
    if config.lets_meet(names) {
        return Ok(());
    }
    if names.len() > 1 && !config.meeting_point && config.members.is_founder {
        return Err(Status::permission_denied(
            "this founder's roster lacks one of the two clusters; see `clustermesh mesh members` there",
        ));
    }
    if names.len() > 1 && !config.meeting_point {
        return Err(Status::permission_denied(
            "this server is no meeting point; set `meeting_point = true` in its configuration",
        ));
    }
    let is_relayed = |name: &String| config.peers.iter().any(|of| of.name == *name && of.relay);
    match names.iter().find(|name| !is_relayed(name)) {
        None => Ok(()),
        Some(name) => Err(Status::permission_denied(format!(
            "cluster {name} needs `relay = true` in [[peers]] of both servers"
        ))),
    }
}

async fn take_from(replica: Client, peer: String, tasks: &Tasks) -> Result<DuplexStream, Status> {
    let (outgoing, request) = request(Some((PEER_METADATA, &peer)));
    let mut client = ReverseTunnelClient::new(replica.channel());
    let incoming = client.take(request).await?.into_inner();
    let (near, far) = duplex(MESSAGE_BYTES_MAX);
    tasks.spawn_finite("reverse-tunnel", async move {
        copy(far, incoming, outgoing, |data| data).await;
        drop(replica);
    });
    Ok(near)
}

#[derive(Debug)]
struct Reverse {
    /// The store holds the peers' clients through its gossip handler, so a strong reference would be a cycle.
    offers: Weak<Offers>,
    peer: String,
}

impl Route for Reverse {
    fn open<'a>(&'a self, _: &'a str, _: u16) -> Opening<'a> {
        Box::pin(async move {
            let offers = self.offers.upgrade().ok_or(io::ErrorKind::NotConnected)?;
            let stream: Box<dyn Transport> = Box::new(offers.take_anywhere(&self.peer).await?);
            Ok(stream)
        })
    }
}

/// The service.
#[derive(Debug)]
pub struct ReverseTunnelService {
    pub(super) offers: Arc<Offers>,
    pub(super) paces: Mutex<BTreeMap<String, Arc<Pace>>>,
    pub(super) movable: Arc<Mutex<Movable>>,
    pub(super) current: watch::Receiver<Arc<Config>>,
    pub(super) drain: Drain,
}

impl ReverseTunnelService {
    fn check(&self, names: &[String]) -> Result<(), Status> {
        check_relayed(&self.current.borrow(), names)?;
        // A meeting carries relayed traffic, which must not need a quorum. Its taker tries all replicas.
        if names.len() > 1 {
            return Ok(());
        }
        // The other replicas may be unable to take offers from this one, so the peer must dial again.
        self.offers.store.check_leader()
    }

    fn pace_of(&self, peer: &str) -> Arc<Pace> {
        let mbits = self.current.borrow().limits.max_relay_mbits_per_peer;
        let mut paces = self.paces.lock();
        let pace = paces.entry(peer.to_owned());
        Arc::clone(pace.or_insert_with(|| Pace::new(mbits)))
    }

    /// Resolves when one of `names` is disconnected.
    fn disconnected(&self, names: Vec<String>) -> impl Future<Output = Status> + use<> {
        let mut current = self.current.clone();
        async move {
            loop {
                let checked = check_relayed(&current.borrow_and_update(), &names);
                if let Err(status) = checked {
                    return status;
                }
                if current.changed().await.is_err() {
                    return std::future::pending().await;
                }
            }
        }
    }

    /// The tunnel ends when one of `names` is disconnected. The peer `mover` may move it to another connection.
    fn carry(
        &self,
        names: Vec<String>,
        mover: Option<&str>,
        stream: DuplexStream,
        incoming: Streaming<TunnelData>,
    ) -> Response<Messages> {
        let (outgoing, queued) = mpsc::channel(QUEUE_MESSAGES);
        let (drain, disconnected) = (self.drain.clone(), self.disconnected(names));
        let (tunnel, carried) = legs::carry(stream, Leg { incoming, outgoing }, Ok);
        let mut response = Response::new(ReceiverStream::new(queued));
        // The number is random, because the next leg may reach another replica.
        let key = mover.map(|peer| (peer.to_owned(), rand::random::<u64>()));
        let movable = Arc::clone(&self.movable);
        if let Some(key) = &key {
            movable.lock().insert(key.clone(), tunnel);
            response
                .metadata_mut()
                .insert(NUMBER_METADATA, key.1.into());
        }
        self.drain.spawn_finite("reverse-tunnel", async move {
            tokio::select! {
                _ = disconnected => {}
                () = carried => {}
                () = drain.draining() => {}
            }
            if let Some(key) = key {
                movable.lock().remove(&key);
            }
        });
        response
    }

    /// Makes a call the next leg of one of this peer's tunnels.
    async fn resume(
        &self,
        key: (String, u64),
        incoming: Streaming<TunnelData>,
    ) -> Result<Response<Messages>, Status> {
        let tunnel = self.movable.lock().get(&key).cloned();
        let (outgoing, queued) = mpsc::channel(QUEUE_MESSAGES);
        if let Some(tunnel) = tunnel
            && tunnel.move_to(Leg { incoming, outgoing }).await
        {
            return Ok(Response::new(ReceiverStream::new(queued)));
        }
        Err(Status::not_found("this replica has no such tunnel"))
    }
}

#[tonic::async_trait]
impl ReverseTunnel for ReverseTunnelService {
    type OfferStream = Messages;
    type TakeStream = Messages;

    async fn offer(
        &self,
        request: Request<Streaming<TunnelData>>,
    ) -> Result<Response<Messages>, Status> {
        let caller = Caller::of(&request)?;
        caller.check_known()?;
        let Some(peer) = caller.peer() else {
            return Err(Status::permission_denied("only peers offer tunnels"));
        };
        let mut names = vec![peer.to_owned()];
        names.extend(named_peer(&request));
        self.check(&names)?;
        let taken = self.offers.add(&names.join("/"))?;
        let taken = tokio::select! {
            taken = taken => taken,
            status = self.disconnected(names.clone()) => return Err(status),
            () = self.drain.draining() => return Err(Status::unavailable("the server is shutting down")),
        };
        let Ok(mut stream) = taken else {
            self.check(&names)?;
            return Err(Status::unavailable(
                "the peer was removed, or this replica had no leader",
            ));
        };
        let mover = (names.len() > 1).then_some(peer);
        if mover.is_some() {
            stream = self.pace_of(peer).limit(stream, &self.drain);
        }
        Ok(self.carry(names, mover, stream, request.into_inner()))
    }

    async fn take(
        &self,
        request: Request<Streaming<TunnelData>>,
    ) -> Result<Response<Messages>, Status> {
        let caller = Caller::of(&request)?;
        let number = request.metadata().get(NUMBER_METADATA);
        let number = number.and_then(|number| number.to_str().ok()?.parse::<u64>().ok());
        if let Some((peer, number)) = caller.peer().zip(number) {
            let key = (peer.to_owned(), number);
            return self.resume(key, request.into_inner()).await;
        }
        let offerer = named_peer(&request).unwrap_or_default();
        let stream = if caller.is_replica() {
            let stream = self.offers.take_here(&offerer);
            stream.ok_or_else(|| Status::not_found(NO_OFFER))?
        } else if let Some(taker) = caller.peer() {
            let names = [offerer, taker.to_owned()];
            self.check(&names)?;
            let stream = self.offers.take_anywhere(&names.join("/")).await;
            stream.map_err(|error| Status::not_found(error.to_string()))?
        } else {
            return Err(Status::permission_denied(
                "only this cluster's replicas and peers take tunnels",
            ));
        };
        // The offer's side watches both peers.
        Ok(self.carry(Vec::new(), caller.peer(), stream, request.into_inner()))
    }
}

//! The connections that carry this replica's tunnels. At a meeting point, the offers for all peers share one, and all taken tunnels another.
//!
//! A tunnel under load moves to a connection of its own, and returns after the load. So it neither fills the shared connection's
//! queue, nor shares a congestion window with other pairs.

use std::error::Error as _;
use std::sync::{Arc, Weak};
use std::time::Duration;

use clustermesh_client::tunnel::MESSAGE_BYTES_MAX;
use clustermesh_client::{Client, ClientConfig, Route, Transport};
use clustermesh_process::{Backoff, Tasks};
use clustermesh_relay::stream::connect_for_tunnels;
use clustermesh_rpc::v1::TunnelData;
use clustermesh_rpc::v1::reverse_tunnel_client::ReverseTunnelClient;
use parking_lot::Mutex;
use prometheus_client::metrics::gauge::Gauge;
use tokio::sync::{Semaphore, SemaphorePermit, mpsc};
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tonic::transport::Channel;
use tonic::{Code, Response, Status, Streaming};
use tracing::debug;

use super::addresses::AddressBook;
use super::legs::{self, Handle, Leg, MOVE_TIMEOUT, NUMBER_METADATA, STEP_BYTES, request};
use super::{client_config, proxy};
use crate::config::{Config, PeerConfig};
use crate::metrics::PeeringMetrics;

/// The pause between two failed dials of the shared connection.
const REDIAL: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(1));
/// Dials for absent peers keep an otherwise unused connection for so long. The next one may reach another replica.
const SPARE_AGE_MAX: Duration = Duration::from_secs(60);
/// Shortest time between two connections that try another replica.
const TRY_ANOTHER_EVERY: Duration = Duration::from_secs(1);
/// Tunnels of one pool with a connection of their own.
const OWN_CONNECTIONS_MAX: usize = 16;
/// A tunnel has load if [`STEP_BYTES`] pass in this time, which is 1 Mbit/s.
const LOAD_WITHIN: Duration = Duration::from_millis(250);
/// The load has ended if less passes in this time. The probes of one pair of nodes take a tenth of it.
const CALM_BYTES_MAX: usize = 512 << 10;
const CALM_FOR: Duration = Duration::from_secs(15);
/// Attempts for one move. A load balancer leads only some to the tunnel's replica.
const MOVE_ATTEMPTS_MAX: usize = 8;
/// The pause before a tunnel that could not move tries again.
const MOVE_PAUSE: Duration = Duration::from_secs(10);

/// Each has its own connection, which may end at another replica. The two directions of a pair then seldom fail together.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    /// Offers to the dialled cluster itself. They leave a replica without a leader.
    DirectOffers,
    Offers,
    Takes,
}

/// All pools of this replica. Clones share them.
#[derive(Debug, Clone)]
pub struct Pools {
    known: Arc<Mutex<Vec<Weak<Pool>>>>,
    addresses: AddressBook,
    metrics: PeeringMetrics,
    pub(super) tasks: Tasks,
}

impl Pools {
    pub(super) fn new(addresses: &AddressBook, metrics: &PeeringMetrics, tasks: &Tasks) -> Self {
        Self {
            known: Arc::default(),
            addresses: addresses.clone(),
            metrics: metrics.clone(),
            tasks: tasks.clone(),
        }
    }

    /// The pool for the entry point of `entry`. It ends with its last user, and other settings get another one.
    pub(super) fn get(&self, config: &Config, entry: &PeerConfig, purpose: Purpose) -> Arc<Pool> {
        let (client, mut known) = (client_config(config, entry), self.known.lock());
        known.retain(|pool| pool.strong_count() > 0);
        let mut pools = known.iter().filter_map(Weak::upgrade);
        let found = pools
            .find(|pool| pool.purpose == purpose && pool.entry == *entry && pool.client == client);
        found.unwrap_or_else(|| {
            let pool = Arc::new(Pool {
                purpose,
                entry: entry.clone(),
                client,
                proxy: proxy::route(config),
                addresses: self.addresses.clone(),
                metrics: self.metrics.clone(),
                shared: Mutex::default(),
                failure: tokio::sync::Mutex::default(),
                tried_another: Mutex::default(),
                own_connections: Semaphore::new(OWN_CONNECTIONS_MAX),
            });
            known.push(Arc::downgrade(&pool));
            pool
        })
    }
}

/// A connection to one replica. Each call holds a reference.
#[derive(Debug)]
pub(super) struct Connection {
    client: Client,
    made: Instant,
}

impl Connection {
    pub fn service(&self) -> ReverseTunnelClient<Channel> {
        ReverseTunnelClient::new(self.client.channel())
            .max_decoding_message_size(2 * MESSAGE_BYTES_MAX)
    }

    pub fn endpoint(&self) -> String {
        self.client.endpoint()
    }
}

#[derive(Debug)]
struct Failure {
    text: String,
    at: Instant,
    backoff: Backoff,
}

/// The connections to one entry point, for one purpose.
#[derive(Debug)]
pub(super) struct Pool {
    purpose: Purpose,
    entry: PeerConfig,
    client: ClientConfig,
    proxy: Option<Arc<dyn Route>>,
    addresses: AddressBook,
    metrics: PeeringMetrics,
    shared: Mutex<Option<Arc<Connection>>>,
    /// Of the last dial. The task that dials holds the lock.
    failure: tokio::sync::Mutex<Option<Failure>>,
    tried_another: Mutex<Option<Instant>>,
    own_connections: Semaphore,
}

/// Counts a tunnel's own connection until it is dropped.
struct Own<'a> {
    _permit: SemaphorePermit<'a>,
    counted: &'a Gauge,
}

impl Drop for Own<'_> {
    fn drop(&mut self) {
        self.counted.dec();
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Move {
    Done,
    /// The tunnel is unchanged.
    Refused,
    /// The other end may have moved alone, so the tunnel must end.
    Broken,
}

impl Pool {
    /// Returns the shared connection. All callers that wait for one dial get its outcome.
    pub async fn shared(&self) -> Result<Arc<Connection>, String> {
        let asked = Instant::now();
        let mut failure = self.failure.lock().await;
        let shared = self.shared.lock().clone();
        if let Some(connection) = shared {
            return Ok(connection);
        }
        let mut backoff = REDIAL;
        if let Some(last) = &*failure {
            if last.at >= asked {
                return Err(last.text.clone());
            }
            backoff = last.backoff.clone();
            sleep_until(last.at + backoff.pause()).await;
        }
        let dialled = self.connect(None).await;
        *failure = dialled.as_ref().err().map(|text| Failure {
            text: text.clone(),
            at: Instant::now(),
            backoff,
        });
        dialled.inspect(|connection| self.adopt(connection))
    }

    /// Returns a new connection, which may reach another replica than the shared one.
    pub async fn another(&self) -> Option<Arc<Connection>> {
        {
            let mut tried = self.tried_another.lock();
            if tried.is_some_and(|at| at.elapsed() < TRY_ANOTHER_EVERY) {
                return None;
            }
            *tried = Some(Instant::now());
        }
        self.connect(None).await.ok()
    }

    /// Makes `connection` the shared one. Open tunnels stay where they are.
    pub fn adopt(&self, connection: &Arc<Connection>) {
        *self.shared.lock() = Some(Arc::clone(connection));
    }

    /// Notes a failed call. A refusal concerns one peer, so it replaces no connection that others use.
    pub fn failed(&self, connection: &Arc<Connection>, status: &Status) {
        let is_broken = status.source().is_some() || status.code() == Code::Unavailable;
        // The pool and the caller each hold one reference.
        let is_unused = Arc::strong_count(connection) <= 2;
        let is_spare = status.code() == Code::NotFound && connection.made.elapsed() < SPARE_AGE_MAX;
        if is_broken || (is_unused && !is_spare) {
            let mut shared = self.shared.lock();
            shared.take_if(|shared| Arc::ptr_eq(shared, connection));
        }
    }

    async fn connect(&self, endpoint: Option<String>) -> Result<Arc<Connection>, String> {
        let mut config = self.client.clone();
        if let Some(endpoint) = endpoint {
            config.endpoints = vec![endpoint];
        } else {
            self.addresses.refresh(&self.entry.name, &mut config);
            // A replica that takes connections may still not serve.
            let first = rand::random_range(0..config.endpoints.len());
            config.endpoints.rotate_left(first);
        }
        let client = connect_for_tunnels(&config, self.proxy.clone()).await;
        Ok(Arc::new(Connection {
            client: client.map_err(|error| error.to_string())?,
            made: Instant::now(),
        }))
    }

    /// Carries `stream` over a call on `connection`, until one of the two ends.
    pub async fn carry(
        &self,
        stream: impl Transport,
        connection: Arc<Connection>,
        outgoing: mpsc::Sender<TunnelData>,
        response: Response<Streaming<TunnelData>>,
    ) {
        let number = response.metadata().get(NUMBER_METADATA);
        let number = number.and_then(|number| number.to_str().ok()?.parse::<u64>().ok());
        let incoming = response.into_inner();
        let (tunnel, carried) = legs::carry(stream, Leg { incoming, outgoing }, |data| data);
        // The other end numbers only the tunnels that it can move.
        let Some(number) = number else {
            return carried.await;
        };
        tokio::select! {
            () = carried => {}
            () = self.follow_load(&tunnel, number, connection) => {}
        }
    }

    /// Returns if the tunnel must end.
    async fn follow_load(
        &self,
        tunnel: &Handle<TunnelData>,
        number: u64,
        mut used: Arc<Connection>,
    ) {
        loop {
            tunnel.grown.notified().await;
            if tunnel.bytes_in(LOAD_WITHIN).await < STEP_BYTES {
                continue;
            }
            // Boxed, because most tunnels never get here.
            match Box::pin(self.carry_load(tunnel, number, &mut used)).await {
                Move::Done => {}
                Move::Refused => {
                    self.metrics.tunnel_moves_refused.inc();
                    sleep(MOVE_PAUSE).await;
                }
                Move::Broken => return,
            }
        }
    }

    /// Moves the tunnel to a connection of its own, and back after the load.
    async fn carry_load(
        &self,
        tunnel: &Handle<TunnelData>,
        number: u64,
        used: &mut Arc<Connection>,
    ) -> Move {
        let Ok(_permit) = self.own_connections.try_acquire() else {
            return Move::Refused;
        };
        let counted = &self.metrics.loaded_tunnels;
        counted.inc();
        let _own = Own { _permit, counted };
        let mut outcome = Move::Refused;
        for _ in 0..MOVE_ATTEMPTS_MAX {
            let Ok(own) = self.connect(Some(used.endpoint())).await else {
                break;
            };
            outcome = move_to(tunnel, number, own, used).await;
            if outcome != Move::Refused {
                break;
            }
        }
        if outcome != Move::Done {
            return outcome;
        }
        loop {
            if tunnel.bytes_in(CALM_FOR).await < CALM_BYTES_MAX
                && let Ok(shared) = self.shared().await
            {
                return match move_to(tunnel, number, shared, used).await {
                    Move::Done => Move::Done,
                    // The shared connection now ends at another replica, and the tunnel's successor will take it.
                    Move::Refused | Move::Broken => Move::Broken,
                };
            }
        }
    }
}

async fn move_to(
    tunnel: &Handle<TunnelData>,
    number: u64,
    next: Arc<Connection>,
    used: &mut Arc<Connection>,
) -> Move {
    let (outgoing, request) = request(Some((NUMBER_METADATA, &number.to_string())));
    let incoming = match timeout(MOVE_TIMEOUT, next.service().take(request)).await {
        Ok(Ok(response)) => response.into_inner(),
        Ok(Err(status)) if status.code() == Code::NotFound => {
            return Move::Refused;
        }
        _ => {
            debug!(
                endpoint = next.endpoint(),
                "a tunnel's move got no answer; ending the tunnel"
            );
            return Move::Broken;
        }
    };
    *used = next;
    if tunnel.move_to(Leg { incoming, outgoing }).await {
        Move::Done
    } else {
        Move::Broken
    }
}

//! Offers reverse tunnels to a peer, which may be unable to dial this server. They lead only to this replica's client port.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use clustermesh_process::{Backoff, Drain, LastFault, TaskGroup, dial};
use futures_util::future::select_all;
use tokio::sync::Semaphore;
use tokio::time::sleep;
use tonic::Status;
use tracing::warn;

use super::legs::{PEER_METADATA, request};
use super::pool::{Connection, Pool, Pools, Purpose};
use crate::config::{Config, PeerConfig};

/// Tunnels of one peer, waiting or in use. Five replicas need up to two each, and their leader a third one.
pub(crate) const TUNNELS_PER_PEER_MAX: usize = 12;
/// Those of them that wait at a meeting point, which keeps them for every pair. One replica of the peer dials so many at once.
const WAITING_AT_MEETING_POINT_MAX: usize = 4;
/// Keeps a peer that ends each tunnel at once from occupying this server.
const REUSE_PAUSE: Duration = Duration::from_millis(200);
const RECONNECT: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(5));
/// After a connection of this age, the same fault is logged again.
const STEADY_AFTER: Duration = Duration::from_secs(60);

/// One task for each peer and entry point. A new founder thus ends no tunnel at the others.
#[derive(Default)]
pub(super) struct Offerers(BTreeMap<[String; 2], (PeerConfig, TaskGroup)>);

impl Offerers {
    /// Starts the tasks of `config` that do not run yet, and aborts all others.
    pub fn follow(&mut self, config: &Config, pools: &Pools, drain: &Drain) {
        let mut before = std::mem::take(&mut self.0);
        for peer in &config.peers {
            for entry in peer.entry_points() {
                let key = [peer.name.clone(), entry.name.clone()];
                let settings = peer.only_through(entry);
                let task = match before.remove(&key) {
                    Some((used, task)) if used == settings => task,
                    _ => {
                        let (mut task, offerer) =
                            (drain.group(), Offerer::new(config, peer, entry, pools));
                        task.spawn("reverse-tunnels", offerer.keep());
                        task
                    }
                };
                self.0.insert(key, (settings, task));
            }
        }
    }
}

struct Offerer {
    peer: String,
    /// The peer itself, or the meeting point.
    dialled: String,
    pool: Arc<Pool>,
    /// Linux takes an unspecified address for loopback.
    own: SocketAddr,
}

impl Offerer {
    /// `entry` is the peer itself, or one of the meeting points.
    fn new(config: &Config, peer: &PeerConfig, entry: &PeerConfig, pools: &Pools) -> Self {
        let purpose = if entry.name == peer.name {
            Purpose::DirectOffers
        } else {
            Purpose::Offers
        };
        Self {
            peer: peer.name.clone(),
            dialled: entry.name.clone(),
            pool: pools.get(config, entry, purpose),
            own: config.listen_entry.unwrap_or(config.listen_client),
        }
    }

    /// Runs until it is dropped.
    async fn keep(self) {
        let (mut backoff, mut last) = (RECONNECT, LastFault::default());
        loop {
            let begun = Instant::now();
            let Err(error) = self.offer_all().await;
            if begun.elapsed() >= STEADY_AFTER {
                backoff.reset();
                last.clear();
            }
            if last.raise(&error) {
                warn!(
                    peer = self.peer,
                    at = self.dialled,
                    error,
                    "cannot offer reverse tunnels, so the peer may be unable to read this cluster; retrying"
                );
            }
            sleep(backoff.jittered_pause()).await;
        }
    }

    async fn offer_all(&self) -> Result<!, String> {
        let connection = self.pool.shared().await?;
        let taker = (self.dialled != self.peer).then_some(self.peer.as_str());
        let waiting = taker.map_or(TUNNELS_PER_PEER_MAX, |_| WAITING_AT_MEETING_POINT_MAX);
        let waiting = Semaphore::new(waiting);
        let mut tunnels = Vec::new();
        for _ in 0..TUNNELS_PER_PEER_MAX {
            tunnels.push(Box::pin(self.offer(&connection, taker, &waiting)));
        }
        let (Err(status), _, others) = select_all(tunnels).await;
        drop(others);
        self.pool.failed(&connection, &status);
        Err(format!("{}: {}", connection.endpoint(), status.message()))
    }

    /// Offers one tunnel after the other, until an offer fails.
    async fn offer(
        &self,
        connection: &Arc<Connection>,
        taker: Option<&str>,
        waiting: &Semaphore,
    ) -> Result<!, Status> {
        loop {
            let place = waiting.acquire().await;
            let (outgoing, request) = request(taker.map(|name| (PEER_METADATA, name)));
            let taken = connection.service().offer(request).await?;
            drop(place);
            let stream = dial::connect(self.own).await;
            let stream = stream
                .and_then(|stream| stream.set_nodelay(true).map(|()| stream))
                .map_err(|error| {
                    Status::internal(format!("own client port {}: {error}", self.own))
                })?;
            // Boxed, because most of these loops only wait.
            Box::pin(
                self.pool
                    .carry(stream, Arc::clone(connection), outgoing, taken),
            )
            .await;
            sleep(REUSE_PAUSE).await;
        }
    }
}

//! Two clusters that both only dial out meet at common peers. Each offers reverse tunnels there, and takes those of the other.
//!
//! Their mutual TLS runs inside, so the meeting point reads neither records nor the names of nodes.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use clustermesh_client::tunnel::MESSAGE_BYTES_MAX;
use clustermesh_client::{Opening, Route, Transport};
use clustermesh_process::Tasks;
use clustermesh_relay_core::rate::Bucket;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use parking_lot::Mutex;
use tokio::io::{
    AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, ReadHalf, WriteHalf, duplex, split,
};
use tokio::time::{sleep, timeout};
use tonic::Status;

use super::legs::{PEER_METADATA, request};
use super::pool::{Connection, Pool, Pools, Purpose};
use super::reverse::UNASKED;
use super::status::PeerStatuses;
use crate::config::{Config, PeerConfig};

/// A dial tries the next meeting point after this time, and goes on waiting for the earlier ones.
const NEXT_AFTER: Duration = Duration::from_millis(500);
/// Shorter than the client's limit for a route, which would end the dial before its outcome is known.
const REPORTED_TIMEOUT: Duration = Duration::from_secs(9);

pub(super) const NOT_DIALLED: &str =
    "it is no peer with `relay` and endpoints; connect to its entry point";

/// The route to a peer through the first of its meeting points that has an offer.
#[derive(Debug)]
pub(super) struct Meetings {
    peer: String,
    points: Vec<MeetingPoint>,
    /// Each dial begins with another one, because one may hand out tunnels that carry nothing.
    dials: AtomicUsize,
    tasks: Tasks,
}

#[derive(Debug)]
struct MeetingPoint {
    name: String,
    /// `None` if this cluster cannot dial it.
    pool: Option<Arc<Pool>>,
}

impl Meetings {
    pub fn new(config: &Config, peer: &PeerConfig, pools: &Pools) -> Self {
        let point = |name: &str| {
            let entry = peer.entry_points().find(|entry| entry.name == name);
            MeetingPoint {
                name: name.to_owned(),
                pool: entry.map(|entry| pools.get(config, entry, Purpose::Takes)),
            }
        };
        Self {
            peer: peer.name.clone(),
            points: peer.via.names().map(point).collect(),
            dials: AtomicUsize::new(0),
            tasks: pools.tasks.clone(),
        }
    }

    async fn take(&self, point: &MeetingPoint, delay: Duration) -> Result<DuplexStream, String> {
        sleep(delay).await;
        let fault = |text: &str| format!("meeting point {}: {text}", point.name);
        let pool = point.pool.as_ref().ok_or_else(|| fault(NOT_DIALLED))?;
        let shared = pool.shared().await.map_err(|text| fault(&text))?;
        let status = match self.take_over(pool, &shared).await {
            Ok(stream) => return Ok(stream),
            Err(status) => status,
        };
        pool.failed(&shared, &status);
        // A replica that cannot ask the others may be cut off from the one that has the offers.
        if status.message().contains(UNASKED)
            && let Some(other) = pool.another().await
            && let Ok(stream) = self.take_over(pool, &other).await
        {
            pool.adopt(&other);
            return Ok(stream);
        }
        Err(fault(status.message()))
    }

    async fn take_over(
        &self,
        pool: &Arc<Pool>,
        connection: &Arc<Connection>,
    ) -> Result<DuplexStream, Status> {
        let (outgoing, request) = request(Some((PEER_METADATA, &self.peer)));
        let taken = connection.service().take(request).await?;
        let (near, far) = duplex(MESSAGE_BYTES_MAX);
        let (pool, connection) = (Arc::clone(pool), Arc::clone(connection));
        self.tasks.spawn_finite("reverse-tunnel", async move {
            pool.carry(far, connection, outgoing, taken).await;
        });
        Ok(near)
    }
}

impl Route for Meetings {
    fn open<'a>(&'a self, _: &'a str, _: u16) -> Opening<'a> {
        Box::pin(async move {
            let (count, mut delay) = (self.points.len(), Duration::ZERO);
            let first = self.dials.fetch_add(1, Ordering::Relaxed);
            let mut attempts = FuturesUnordered::new();
            for place in 0..count {
                let point = &self.points[first.wrapping_add(place) % count];
                attempts.push(self.take(point, delay));
                delay += NEXT_AFTER;
            }
            let mut faults = Vec::new();
            while let Some(taken) = attempts.next().await {
                match taken {
                    Ok(stream) => {
                        let stream: Box<dyn Transport> = Box::new(stream);
                        return Ok(stream);
                    }
                    Err(fault) => faults.push(fault),
                }
            }
            // The same faults in another order would be logged again.
            faults.sort();
            Err(io::Error::other(faults.join("; ")))
        })
    }
}

/// A route through one meeting point. The peer's status shows the outcome of its last dial.
#[derive(Debug)]
pub(super) struct Reported {
    pub route: Arc<dyn Route>,
    pub peer: String,
    pub meeting_point: String,
    pub statuses: PeerStatuses,
}

impl Route for Reported {
    fn open<'a>(&'a self, host: &'a str, port: u16) -> Opening<'a> {
        Box::pin(async move {
            let name = &self.meeting_point;
            let opened = match timeout(REPORTED_TIMEOUT, self.route.open(host, port)).await {
                Ok(opened) => opened,
                Err(_) => Err(io::Error::other(format!("meeting point {name}: no answer"))),
            };
            let fault = opened.as_ref().err().map(ToString::to_string);
            self.statuses
                .dialled_through(&self.peer, name, fault.unwrap_or_default());
            opened
        })
    }
}

/// The rate of all tunnels that one peer offers to others.
#[derive(Debug)]
pub(super) struct Pace {
    mbits: u32,
    begun: Instant,
    buckets: [Mutex<Bucket>; 2],
}

impl Pace {
    pub fn new(mbits: u32) -> Arc<Self> {
        Arc::new(Self {
            mbits,
            begun: Instant::now(),
            buckets: Default::default(),
        })
    }

    /// Returns the same stream, slowed down to the rate.
    pub fn limit(self: Arc<Self>, stream: DuplexStream, tasks: &Tasks) -> DuplexStream {
        let (near, far) = duplex(MESSAGE_BYTES_MAX);
        let (one, other) = (split(stream), split(far));
        tasks.spawn_finite("tunnel-rate", async move {
            let [forth, back] = &self.buckets;
            tokio::select! {
                _ = self.copy(forth, one.0, other.1) => {}
                _ = self.copy(back, other.0, one.1) => {}
            }
        });
        near
    }

    async fn copy(
        &self,
        bucket: &Mutex<Bucket>,
        mut from: ReadHalf<DuplexStream>,
        mut to: WriteHalf<DuplexStream>,
    ) -> io::Result<!> {
        let take = |bytes| bucket.lock().take(bytes, self.mbits, self.begun.elapsed());
        let mut buffer = Vec::with_capacity(MESSAGE_BYTES_MAX);
        while from.read_buf(&mut buffer).await? > 0 {
            while let Err(pause) = take(buffer.len()) {
                sleep(pause).await;
            }
            to.write_all(&buffer).await?;
            buffer.clear();
        }
        Err(io::ErrorKind::UnexpectedEof.into())
    }
}

//! Opens streams again and again, and their lanes while they have load.

use std::sync::Arc;
use std::time::Duration;

use clustermesh_client::relay::status_text;
use clustermesh_client::{Client, ClientConfig, ClientError, Route, Transport};
use clustermesh_process::budget::Budget;
use clustermesh_process::{Backoff, LastFault};
use socket2::SockRef;
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use tonic::{Code, Request, Status};
use tracing::{debug, info, warn};

use super::gate::{Gate, Gated, prefer_bbr};
use super::queue::{Bundle, LANES_MAX, Queue, Queued};
use super::receive::Incoming;

/// A replica dials two links to a peer. Their numbers in this metadata differ only in the lowest bit.
/// A machine's streams all have the same number, and a replica takes one of them.
pub const SLOT_METADATA: &str = "clustermesh-slot";
/// A lane names its stream in this metadata.
pub const LANE_METADATA: &str = "clustermesh-lane-of";
/// The text with which a cluster's only replica refuses a slot's twin.
pub const ONLY_REPLICA: &str = "the only replica has the other link";
const RECONNECT: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(2));
/// In a long outage, the pause grows by this for each failure. It so stays a small part of the outage.
const PAUSE_PER_FAILURE: Duration = Duration::from_millis(150);
const PAUSE_MAX: Duration = Duration::from_secs(20);
/// The first pause after a connection has reached the wrong replica.
const TRY_ANOTHER_AFTER: Duration = Duration::from_millis(20);
/// Attempts for one lane, and the pause after the last. A load balancer leads only some to the stream's replica.
const LANE_ATTEMPTS_MAX: usize = 8;
const LANE_PAUSE: Duration = Duration::from_secs(30);
/// The kernel sends in order. So the rest of a backlog stays in HTTP/2, where the tunnels of a connection take turns.
const TUNNELS_UNSENT_BYTES: u32 = 128 << 10;

/// The way to a stream's other end.
#[derive(Clone)]
pub struct Dial {
    /// Its endpoints.
    pub config: ClientConfig,
    /// A proxy or a meeting point.
    pub route: Option<Arc<dyn Route>>,
    /// False through a meeting point, where all lanes would share one connection of the peer.
    pub has_lanes: bool,
    /// See [`SLOT_METADATA`].
    pub slot: Option<u64>,
    /// The longest pause after a replica has answered that it has the slot's twin. It may be the only replica.
    pub twin_pause_max: Duration,
    /// Memory of the queue.
    pub budget: Budget,
}

fn is_indirect(route: Option<&Arc<dyn Route>>) -> bool {
    route.is_some() || clustermesh_process::dial::proxy().is_some()
}

/// Connects for reverse tunnels, which carry records and relay streams across the WAN.
///
/// # Errors
/// As [`Client::connect_through`].
pub async fn connect_for_tunnels(
    config: &ClientConfig,
    route: Option<Arc<dyn Route>>,
) -> Result<Client, ClientError> {
    let wrap = |tcp: TcpStream| -> Box<dyn Transport> {
        prefer_bbr(&tcp);
        // A refusal costs only latency.
        let _ = SockRef::from(&tcp).set_tcp_notsent_lowat(TUNNELS_UNSENT_BYTES);
        Box::new(tcp)
    };
    Client::for_tunnels(config, route, Arc::new(wrap)).await
}

fn gated_client(
    config: &ClientConfig,
    route: Option<Arc<dyn Route>>,
) -> Result<(Client, Gate), ClientError> {
    let gate = Gate::default();
    // The socket to a proxy says nothing about the backlog and the congestion control beyond it.
    let attached = if is_indirect(route.as_ref()) {
        Gate::default()
    } else {
        gate.clone()
    };
    let wrap =
        move |tcp: TcpStream| -> Box<dyn Transport> { Box::new(Gated::new(tcp, attached.clone())) };
    Ok((Client::for_relay(config, route, Arc::new(wrap))?, gate))
}

fn request(queued: Queued, slot: Option<u64>) -> Request<Queued> {
    let mut request = Request::new(queued);
    if let Some(slot) = slot {
        request.metadata_mut().insert(SLOT_METADATA, slot.into());
    }
    request
}

/// Opens one stream, without gate and lanes.
///
/// # Errors
/// The server refuses, or cannot be reached.
pub async fn open(client: &Client, budget: &Budget) -> Result<(Queue, Incoming), ClientError> {
    open_gated(client, Gate::default(), None, budget).await
}

async fn open_gated(
    client: &Client,
    gate: Gate,
    slot: Option<u64>,
    budget: &Budget,
) -> Result<(Queue, Incoming), ClientError> {
    let (sender, arrivals) = Incoming::arrivals();
    let (queue, queued) = Queue::with_arrivals(budget, gate, sender);
    let incoming = Incoming {
        messages: client.relay(request(queued, slot)).await?,
        bundle: queue.bundle(),
        has_dialled: true,
        arrivals,
    };
    Ok((queue, incoming))
}

/// Opens a stream again and again, and gives each to `serve` with its endpoint. It has a connection of its own, so that records never wait behind
/// datagrams. Before each retry, `refresh` may change the endpoints, and returns whether it has. Never returns.
pub async fn keep<F: Future<Output = Status>>(
    mut dial: Dial,
    refresh: impl Fn(&mut ClientConfig) -> bool,
    serve: impl Fn(String, Queue, Incoming) -> F,
) {
    let eager = Backoff::new(TRY_ANOTHER_AFTER, dial.twin_pause_max);
    let mut another = eager.clone();
    let (mut backoff, mut failures, mut last) = (RECONNECT, 0_u32, LastFault::default());
    let mut made = gated_client(&dial.config, dial.route.clone());
    loop {
        let client = made.as_ref().cloned().map_err(ToString::to_string);
        let fault = match client {
            Ok((client, gate)) => match open_gated(&client, gate, dial.slot, &dial.budget).await {
                Ok((queue, incoming)) => {
                    last.clear();
                    another = eager.clone();
                    failures = 0;
                    if is_indirect(dial.route.as_ref()) {
                        queue.declare_indirect();
                    }
                    let (endpoint, bundle) = (client.endpoint(), queue.bundle());
                    info!(endpoint, "the relay stream is open");
                    let begun = Instant::now();
                    let status = tokio::select! {
                        status = serve(endpoint.clone(), queue, incoming) => status,
                        never = keep_lanes(&dial, endpoint, bundle), if dial.has_lanes => never,
                    };
                    backoff.reset_if_stable(begun.elapsed());
                    client.hang_up();
                    status_text(&status)
                }
                Err(error) if error.code() == Some(Code::AlreadyExists) => {
                    refresh(&mut dial.config);
                    // A load balancer chooses anew for each connection.
                    dial.config.endpoints.rotate_left(1);
                    client.hang_up();
                    made = gated_client(&dial.config, dial.route.clone());
                    if error.to_string().contains(ONLY_REPLICA) {
                        another = Backoff::new(dial.twin_pause_max, dial.twin_pause_max);
                    }
                    sleep(another.jittered_pause()).await;
                    continue;
                }
                Err(error) => {
                    // No ping would notice that this connection has died.
                    client.hang_up();
                    error.to_string()
                }
            },
            Err(error) => error,
        };
        if last.raise(&fault) {
            let endpoints = dial.config.endpoints.join(", ");
            warn!(endpoints, fault, "no relay stream to this server; retrying");
        }
        failures = failures.saturating_add(1);
        let long = PAUSE_PER_FAILURE.saturating_mul(failures).min(PAUSE_MAX);
        let long = long.mul_f64(rand::random_range(0.5..1.0));
        sleep(backoff.jittered_pause().max(long)).await;
        if refresh(&mut dial.config) || made.is_err() {
            made = gated_client(&dial.config, dial.route.clone());
        }
    }
}

async fn keep_lanes(dial: &Dial, endpoint: String, bundle: Bundle) -> ! {
    let mut dial = dial.clone();
    dial.config.endpoints = vec![endpoint];
    let mut lanes = JoinSet::new();
    loop {
        tokio::select! {
            () = bundle.0.congested.notified() => {}
            Some(_) = lanes.join_next() => continue,
        }
        // The offer is the first message of a stream, so it has come before any sign of a backlog.
        let stream = *bundle.0.offered.lock();
        while lanes.len() < LANES_MAX {
            lanes.spawn(lane(dial.clone(), stream, bundle.clone()));
        }
    }
}

async fn lane(dial: Dial, stream: u64, bundle: Bundle) {
    let mut backoff = Backoff::new(TRY_ANOTHER_AFTER, LANE_PAUSE);
    for _ in 0..LANE_ATTEMPTS_MAX {
        match carry_lane(&dial, stream, &bundle).await {
            Ok(()) => return,
            Err(error) => debug!(endpoint = ?dial.config.endpoints, %error, "no lane; retrying"),
        }
        sleep(backoff.jittered_pause()).await;
    }
    sleep(LANE_PAUSE).await;
}

async fn carry_lane(dial: &Dial, stream: u64, bundle: &Bundle) -> Result<(), ClientError> {
    let (client, gate) = gated_client(&dial.config, dial.route.clone())?;
    let client = HangUp(client);
    let Some((lane, queued)) = bundle.add_lane(gate) else {
        return Ok(());
    };
    let mut request = request(queued, dial.slot);
    request.metadata_mut().insert(LANE_METADATA, stream.into());
    let messages = client.0.relay(request).await?;
    lane.start();
    lane.carry(messages).await;
    Ok(())
}

/// A connection with unsent data would outlive its client.
struct HangUp(Client);

impl Drop for HangUp {
    fn drop(&mut self) {
        self.0.hang_up();
    }
}

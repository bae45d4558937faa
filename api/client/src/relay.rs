//! Streams of `clustermesh.v1.Relay`. Nodes and servers use the same queue, heartbeats and retries.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use clustermesh_api::v1::relay_client::RelayClient;
use clustermesh_api::v1::{RelayDatagram, RelayMessage};
use clustermesh_process::budget::{Budget, Reserved, Share};
use clustermesh_process::{Backoff, LastFault};
use tokio::sync::mpsc;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep};
use tokio_stream::{Stream, StreamExt as _};
use tonic::{Code, Request, Status, Streaming};
use tracing::{info, warn};

use crate::connector::{Connector, relay_channel};
use crate::error::status_text;
use crate::{Client, ClientConfig, ClientError, Route};

/// Longest message. It holds a batch of 64 KiB.
pub const MESSAGE_BYTES_MAX: usize = 66 << 10;
/// The same from a server, which also lists its links.
const RESPONSE_BYTES_MAX: usize = 1 << 20;
/// Longest HTTP/2 frame. Each frame is flushed by itself, so the default of 16 KiB takes eight system calls for a batch.
pub const FRAME_BYTES_MAX: u32 = 128 << 10;
const LINK_BYTES: usize = 128;
/// A reader gives other tasks their turn after so many bytes, a quarter of a queue. Each turn costs a poll of all sockets.
pub const TURN_BYTES: usize = 256 << 10;
/// Memory of a queued message besides its data and names.
const OVERHEAD_BYTES: usize = 512;
/// Heartbeats also keep the mappings of NATs and load balancers alive.
const HEARTBEAT_EVERY: Duration = Duration::from_secs(1);
/// A stream counts as broken after so many own heartbeats without a message from the other side.
const SILENT_HEARTBEATS_MAX: u32 = 5;
/// Pauses after a replica has answered that it has the other link already. It may be the only replica.
const TRY_ANOTHER: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_secs(30));
/// A replica dials two links to a peer. Their numbers in this metadata differ only in the lowest bit.
/// A machine's streams all have the same number, and a replica takes one of them.
pub const SLOT_METADATA: &str = "clustermesh-slot";
const RECONNECT: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(2));

/// The sending side of a stream, which ends when this is dropped.
#[derive(Debug)]
pub struct Queue {
    /// The shares limit it. An idle channel keeps blocks of 32 slots, so those are small.
    sender: mpsc::UnboundedSender<(Box<RelayMessage>, Reserved)>,
    budget: Budget,
    /// By cluster, so that one peer cannot crowd out another. Probes have their own, so that a full path does not seem down.
    shares: BTreeMap<(String, bool), Share>,
    control: Share,
}

/// The messages of a [`Queue`].
#[derive(Debug)]
pub struct Queued(mpsc::UnboundedReceiver<(Box<RelayMessage>, Reserved)>);

impl Stream for Queued {
    type Item = RelayMessage;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<RelayMessage>> {
        let polled = self.get_mut().0.poll_recv(cx);
        polled.map(|next| next.map(|(message, _)| *message))
    }
}

impl Queue {
    /// An empty queue that takes its memory from `budget`.
    #[must_use]
    pub fn new(budget: &Budget) -> (Self, Queued) {
        let (sender, receiver) = mpsc::unbounded_channel();
        let queue = Self {
            sender,
            budget: budget.clone(),
            shares: BTreeMap::new(),
            control: budget.share(),
        };
        (queue, Queued(receiver))
    }

    /// Returns false if the batch is dropped, as on any full link. The caller must have checked that its cluster is a peer.
    pub fn send(&mut self, is_probe: bool, batch: RelayDatagram) -> bool {
        let share = self.shares.entry((batch.cluster.clone(), is_probe));
        let share = share.or_insert_with(|| self.budget.share());
        let names = batch.from_node.len() + batch.to_node.len();
        let reserved = share.reserve(OVERHEAD_BYTES + names + batch.data.len());
        let message = RelayMessage {
            datagram: Some(batch),
            ..RelayMessage::default()
        };
        reserved.is_some_and(|memory| self.sender.send((Box::new(message), memory)).is_ok())
    }

    /// Sends a message without datagrams. Returns false if it is dropped.
    pub fn tell(&self, message: RelayMessage) -> bool {
        let links = message.links.as_ref().map_or(0, |all| all.links.len());
        let reserved = self.control.reserve(OVERHEAD_BYTES + LINK_BYTES * links);
        reserved.is_some_and(|memory| self.sender.send((Box::new(message), memory)).is_ok())
    }
}

/// Gives each message to `take`, and calls `heartbeat` at once and then every second. Returns why the stream has ended.
pub async fn receive(
    mut incoming: impl Stream<Item = Result<RelayMessage, Status>> + Unpin,
    take: impl Fn(RelayMessage),
    heartbeat: impl Fn() -> Result<(), Status>,
) -> Status {
    let mut ticks = interval(HEARTBEAT_EVERY);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let (mut silent, mut bytes) = (0_u32, 0);
    loop {
        tokio::select! {
            next = incoming.next() => match next {
                Some(Ok(message)) => {
                    silent = 0;
                    bytes += message.datagram.as_ref().map_or(0, |of| of.data.len());
                    take(message);
                    // HTTP/2 may have megabytes ready, and the task that empties the queue needs its turn.
                    if bytes >= TURN_BYTES {
                        bytes = 0;
                        tokio::task::yield_now().await;
                    } else {
                        tokio::task::coop::consume_budget().await;
                    }
                }
                Some(Err(status)) => return status,
                None => return Status::aborted("the other side has ended the stream"),
            },
            _ = ticks.tick() => {
                silent += 1;
                if silent > SILENT_HEARTBEATS_MAX {
                    return Status::deadline_exceeded("the other side sends no heartbeats");
                }
                if let Err(status) = heartbeat() {
                    return status;
                }
            }
        }
    }
}

/// Opens a stream again and again, and gives each to `serve` with its endpoint. It has a connection of its own, so that records never wait behind
/// datagrams. Before each retry, `refresh` may change the endpoints, and returns whether it has. Never returns.
pub async fn keep<F: Future<Output = Status>>(
    mut config: ClientConfig,
    refresh: impl Fn(&mut ClientConfig) -> bool,
    route: Option<Arc<dyn Route>>,
    slot: Option<u64>,
    budget: Budget,
    serve: impl Fn(String, Queue, Streaming<RelayMessage>) -> F,
) {
    let (mut backoff, mut another, mut last) = (RECONNECT, TRY_ANOTHER, LastFault::default());
    let mut made = Client::for_relay(&config, route.clone());
    loop {
        let client = made.as_ref().cloned().map_err(ToString::to_string);
        let fault = match client {
            Ok(client) => match client.relay_in(slot, &budget).await {
                Ok((queue, incoming)) => {
                    last.clear();
                    another.reset();
                    info!(endpoint = client.endpoint(), "the relay stream is open");
                    let begun = Instant::now();
                    let status = serve(client.endpoint(), queue, incoming).await;
                    backoff.reset_if_stable(begun.elapsed());
                    client.hang_up();
                    status_text(&status)
                }
                Err(error) if error.code() == Some(Code::AlreadyExists) => {
                    refresh(&mut config);
                    // A load balancer chooses anew for each connection.
                    config.endpoints.rotate_left(1);
                    made = Client::for_relay(&config, route.clone());
                    sleep(another.jittered_pause()).await;
                    continue;
                }
                Err(error) => error.to_string(),
            },
            Err(error) => error,
        };
        if last.raise(&fault) {
            let endpoints = config.endpoints.join(", ");
            warn!(endpoints, fault, "no relay stream to this server; retrying");
        }
        sleep(backoff.jittered_pause()).await;
        if refresh(&mut config) || made.is_err() {
            made = Client::for_relay(&config, route.clone());
        }
    }
}

impl Client {
    fn for_relay(
        config: &ClientConfig,
        route: Option<Arc<dyn Route>>,
    ) -> Result<Self, ClientError> {
        let mut connector = Connector::new(config, route)?;
        connector.is_vectored = true;
        let connector = Arc::new(connector);
        let channel = relay_channel(&connector)?;
        Ok(Self { channel, connector })
    }

    /// Opens a relay stream.
    ///
    /// # Errors
    /// The server refuses, or cannot be reached.
    pub async fn relay(
        &self,
        budget: &Budget,
    ) -> Result<(Queue, Streaming<RelayMessage>), ClientError> {
        self.relay_in(None, budget).await
    }

    async fn relay_in(
        &self,
        slot: Option<u64>,
        budget: &Budget,
    ) -> Result<(Queue, Streaming<RelayMessage>), ClientError> {
        let (queue, queued) = Queue::new(budget);
        let mut request = Request::new(queued);
        if let Some(slot) = slot {
            request.metadata_mut().insert(SLOT_METADATA, slot.into());
        }
        let mut service =
            RelayClient::new(self.channel()).max_decoding_message_size(RESPONSE_BYTES_MAX);
        let incoming = self.opened(service.open(request)).await?;
        Ok((queue, incoming))
    }
}

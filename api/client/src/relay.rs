//! Streams of `clustermesh.v1.Relay`. Nodes and servers use the same queue, heartbeats and retries.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use clustermesh_api::v1::relay_client::RelayClient;
use clustermesh_api::v1::{RelayDatagram, RelayMessage};
use clustermesh_process::budget::{Budget, Reserved, Share};
use clustermesh_process::{Backoff, LastFault};
use tokio::sync::mpsc;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep};
use tokio_stream::{Stream, StreamExt as _};
use tonic::{Status, Streaming};
use tracing::{info, warn};

use crate::error::status_text;
use crate::{Client, ClientConfig, ClientError};

/// Longest message. It holds a datagram of a path with jumbo frames, or the names of 511 peers.
pub const MESSAGE_BYTES_MAX: usize = 32 << 10;
/// Memory of a queued message besides its data and names.
const OVERHEAD_BYTES: usize = 256;
/// Heartbeats also keep the mappings of NATs and load balancers alive.
const HEARTBEAT_EVERY: Duration = Duration::from_secs(1);
/// A stream counts as broken after so many own heartbeats without a message from the other side.
const SILENT_HEARTBEATS_MAX: u32 = 5;
const RECONNECT: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(2));

/// The sending side of a stream, which ends when this is dropped.
#[derive(Debug)]
pub struct Queue {
    /// The shares limit it.
    sender: mpsc::UnboundedSender<(RelayMessage, Reserved)>,
    budget: Budget,
    /// By cluster, so that one peer cannot crowd out another.
    shares: BTreeMap<String, Share>,
    heartbeats: Share,
}

/// The messages of a [`Queue`].
#[derive(Debug)]
pub struct Queued(mpsc::UnboundedReceiver<(RelayMessage, Reserved)>);

impl Stream for Queued {
    type Item = RelayMessage;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<RelayMessage>> {
        let polled = self.get_mut().0.poll_recv(cx);
        polled.map(|next| next.map(|(message, _)| message))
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
            heartbeats: budget.share(),
        };
        (queue, Queued(receiver))
    }

    /// Returns false if the datagram is dropped, as on any full link. The caller must have checked that its cluster is a peer.
    pub fn send(&mut self, datagram: RelayDatagram) -> bool {
        let share = self.shares.entry(datagram.cluster.clone());
        let share = share.or_insert_with(|| self.budget.share());
        let names = datagram.from_node.len() + datagram.to_node.len();
        let reserved = share.reserve(OVERHEAD_BYTES + names + datagram.data.len());
        let message = RelayMessage {
            datagram: Some(datagram),
            peers: Vec::new(),
        };
        reserved.is_some_and(|memory| self.sender.send((message, memory)).is_ok())
    }

    /// Sends a heartbeat.
    pub fn heartbeat(&self, peers: Vec<String>) {
        if let Some(memory) = self.heartbeats.reserve(OVERHEAD_BYTES * (1 + peers.len())) {
            let message = RelayMessage {
                datagram: None,
                peers,
            };
            // The reading side notices the end of the stream.
            let _ = self.sender.send((message, memory));
        }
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
    let mut silent = 0_u32;
    loop {
        tokio::select! {
            next = incoming.next() => match next {
                Some(Ok(message)) => {
                    silent = 0;
                    take(message);
                    // HTTP/2 may have megabytes ready, and the task that empties the queue needs its turn.
                    tokio::task::coop::consume_budget().await;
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

/// Opens a stream again and again, and gives each to `serve`. It has a connection of its own, so that records never wait behind
/// datagrams. Never returns.
pub async fn keep<F: Future<Output = Status>>(
    config: ClientConfig,
    budget: Budget,
    serve: impl Fn(Queue, Streaming<RelayMessage>) -> F,
) {
    let endpoints = config.endpoints.join(", ");
    let (mut backoff, mut last) = (RECONNECT, LastFault::default());
    let mut made = Client::new(&config);
    loop {
        let fault = match &made {
            Ok(client) => match client.relay(&budget).await {
                Ok((queue, incoming)) => {
                    last.clear();
                    info!(endpoint = client.endpoint(), "the relay stream is open");
                    let begun = Instant::now();
                    let status = serve(queue, incoming).await;
                    backoff.reset_if_stable(begun.elapsed());
                    client.hang_up();
                    status_text(&status)
                }
                Err(error) => error.to_string(),
            },
            Err(error) => error.to_string(),
        };
        if last.raise(&fault) {
            warn!(endpoints, fault, "no relay stream to this server; retrying");
        }
        sleep(backoff.jittered_pause()).await;
        if made.is_err() {
            made = Client::new(&config);
        }
    }
}

impl Client {
    /// Opens a relay stream.
    ///
    /// # Errors
    /// The server refuses, or cannot be reached.
    pub async fn relay(
        &self,
        budget: &Budget,
    ) -> Result<(Queue, Streaming<RelayMessage>), ClientError> {
        let (queue, queued) = Queue::new(budget);
        let mut service =
            RelayClient::new(self.channel()).max_decoding_message_size(MESSAGE_BYTES_MAX);
        let incoming = self.opened(service.open(queued)).await?;
        Ok((queue, incoming))
    }
}

//! The receiving side of a stream and of its lanes, and the heartbeats.

use std::pin::pin;
use std::sync::LazyLock;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use clustermesh_process::budget::{Budget, Reserved};
use clustermesh_process::tick::next_tick;
use clustermesh_relay_core::pulse::{IDLE_TICK, Pulse};
use clustermesh_relay_core::reorder::Reorder;
use clustermesh_rpc::v1::RelayMessage;
use tokio::sync::mpsc;
use tokio::time::{sleep_until, timeout};
use tonic::{Status, Streaming};

use super::TURN_BYTES;
use super::gate::Gate;
use super::queue::{Bundle, Lane, MAIN, Queue, Queued};

/// Batches between the lanes' tasks and the stream's.
const ARRIVALS_MAX: usize = 16;
/// A lane ends when it has carried nothing for this long, or twice that.
const LANE_IDLE: Duration = Duration::from_secs(15);
/// Memory of all streams for batches that wait for earlier ones. Without any, they pass out of order.
static HELD: LazyLock<Budget> = LazyLock::new(|| Budget::new(32 << 20));
/// Memory of a held batch besides its data, with the longest names.
const HELD_OVERHEAD_BYTES: usize = 1 << 10;

/// The receiving side of a stream.
#[derive(Debug)]
pub struct Incoming {
    /// Those of its own connection.
    pub messages: Streaming<RelayMessage>,
    pub(super) bundle: Bundle,
    pub(super) has_dialled: bool,
    pub(super) arrivals: mpsc::Receiver<Box<RelayMessage>>,
}

impl Incoming {
    /// Returns the parts of a stream that this side has accepted.
    #[must_use]
    pub fn accept(
        messages: Streaming<RelayMessage>,
        budget: &Budget,
        gate: Gate,
    ) -> (Queue, Queued, Self) {
        let (sender, arrivals) = Self::arrivals();
        let (queue, queued) = Queue::with_arrivals(budget, gate, sender);
        let incoming = Self {
            messages,
            bundle: queue.bundle(),
            has_dialled: false,
            arrivals,
        };
        (queue, queued, incoming)
    }

    pub(super) fn arrivals() -> (
        mpsc::Sender<Box<RelayMessage>>,
        mpsc::Receiver<Box<RelayMessage>>,
    ) {
        mpsc::channel(ARRIVALS_MAX)
    }
}

impl Lane {
    /// Gives the lane's batches to its stream, until either ends or the lane is idle.
    pub async fn carry(self, mut messages: Streaming<RelayMessage>) {
        let arrivals = &self.bundle.0.arrivals;
        let carried = async {
            loop {
                match timeout(LANE_IDLE, messages.message()).await {
                    Ok(Ok(Some(message))) => {
                        self.bundle.0.hear(self.outlet, &message);
                        if message.datagram.is_some() {
                            let _ = arrivals.send(Box::new(message)).await;
                        }
                    }
                    Err(_) if self.has_sent() => {}
                    _ => return,
                }
            }
        };
        tokio::select! {
            () = carried => {}
            () = arrivals.closed() => {}
        }
    }
}

type Held = (RelayMessage, Option<Reserved>);

/// Adds the messages that are in order now to `ready`.
fn put_in_order(
    reorder: &mut Reorder<Held>,
    mut message: RelayMessage,
    now: Duration,
    ready: &mut Vec<Held>,
) {
    let number = message.sequence;
    let Some(batch) = message.datagram.as_mut().filter(|_| number != 0) else {
        return ready.push((message, None));
    };
    // A slice would keep its whole receive buffer alive, which the budget does not count.
    batch.data = Bytes::copy_from_slice(&batch.data);
    let names = batch.cluster.len() + batch.from_node.len() + batch.to_node.len();
    let bytes = HELD_OVERHEAD_BYTES.max(names) + batch.data.len();
    let memory = HELD.reserve(bytes);
    let is_exhausted = memory.is_none();
    let message = RelayMessage {
        datagram: message.datagram,
        ..RelayMessage::default()
    };
    reorder.push(number, (message, memory), bytes, now, |held| {
        ready.push(held)
    });
    if is_exhausted {
        reorder.expire(Duration::MAX, |held| ready.push(held));
    }
}

/// Gives each message to `take`, and calls `heartbeat` at once and whenever one is due. Returns why the stream has ended.
pub async fn receive(
    mut incoming: Incoming,
    take: impl Fn(RelayMessage),
    heartbeat: impl Fn() -> Result<(), Status>,
) -> Status {
    let shared = &incoming.bundle.0;
    let mut pulse = if incoming.has_dialled {
        Pulse::on_ticks(next_tick(shared.begun, IDLE_TICK) - shared.begun)
    } else {
        Pulse::default()
    };
    let mut reorder = Reorder::<Held>::default();
    let (mut timer, mut bytes) = (pin!(sleep_until(shared.begun)), 0);
    let mut ready = Vec::new();
    loop {
        let due = pulse.due().min(reorder.deadline().unwrap_or(Duration::MAX));
        // A timer that is too early costs one wake. Moving it for each batch would cost more.
        if shared.begun + due < timer.deadline() {
            timer.as_mut().reset(shared.begun + due);
        }
        let (message, must_beat) = tokio::select! {
            next = incoming.messages.message() => match next {
                Ok(Some(message)) => {
                    shared.hear(MAIN, &message);
                    if let Some(batch) = &message.datagram {
                        shared.channels.lock().number_received(batch);
                    } else if message.stream != 0 {
                        *shared.offered.lock() = message.stream;
                    } else if message.wants_lanes {
                        shared.congested.notify_one();
                    }
                    let now = shared.begun.elapsed();
                    let must_answer = match message.datagram {
                        Some(_) => pulse.hear_batch(now),
                        None => pulse.hear(now),
                    };
                    (Some(message), must_answer)
                }
                Ok(None) => return Status::aborted("the other side has ended the stream"),
                Err(status) => return status,
            },
            Some(message) = incoming.arrivals.recv() => (Some(*message), false),
            () = shared.used.notified(), if !pulse.is_used() => {
                pulse.note_use();
                continue;
            }
            () = &mut timer => {
                let now = shared.begun.elapsed();
                reorder.expire(now, |held| ready.push(held));
                let is_due = now >= pulse.due();
                if is_due && !pulse.ask(now) {
                    return Status::deadline_exceeded("the other side sends no heartbeats");
                }
                timer.as_mut().reset(shared.begun + pulse.due());
                (None, is_due)
            }
        };
        if must_beat {
            shared.sent_batches.store(0, Ordering::Relaxed);
            if let Err(status) = heartbeat() {
                return status;
            }
        }
        if let Some(message) = message {
            put_in_order(&mut reorder, message, shared.begun.elapsed(), &mut ready);
        }
        for (message, _memory) in ready.drain(..) {
            let batch = message.datagram.as_ref();
            bytes += batch.map_or(0, |batch| batch.data.len());
            take(message);
            // HTTP/2 or a filled gap may have megabytes ready, and the task that empties the next queue needs its turn.
            if bytes >= TURN_BYTES {
                bytes = 0;
                tokio::task::yield_now().await;
            }
        }
        tokio::task::coop::consume_budget().await;
    }
}

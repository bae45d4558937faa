//! The sending side of a stream. Its connections take batches from one queue, each when its gate opens.

use std::collections::{BTreeMap, VecDeque};
use std::hash::{BuildHasher as _, RandomState};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use clustermesh_process::budget::{Budget, Reserved, Share};
use clustermesh_relay_core::channels::Channels;
use clustermesh_relay_core::fair::{FairQueue, Verdict};
use clustermesh_relay_core::pulse::TRAFFIC_BATCHES_MIN;
use clustermesh_relay_core::reorder::Numbers;
use clustermesh_relay_core::switch::is_probe;
use clustermesh_relay_core::window::Window;
use clustermesh_rpc::v1::{RelayDatagram, RelayMessage};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, mpsc};
use tokio::time::Instant;
use tonic::codegen::tokio_stream::Stream;

use super::gate::Gate;

/// Lanes of one stream.
pub const LANES_MAX: usize = 15;
/// A stream uses its lanes until this long after its last backlog.
const SPREAD_FOR: Duration = Duration::from_secs(5);
/// On a shorter path, one connection recovers from loss fast enough, and lanes would only cost processor time.
const LANES_FROM_ROUND_TRIP: Duration = Duration::from_millis(3);
/// Pairs of one cluster are hashed to so many flows, as in RFC 8290. A peer can invent any number of names.
const FLOWS_MAX: u64 = 1_024;
const ASK_EVERY: Duration = Duration::from_secs(1);
/// Batches for lanes are cut to this size. All later batches of a pair wait for the slowest lane to send its piece.
const PIECE_BYTES: usize = 8 << 10;
/// Memory of a queued message besides its data and names, and of each link in it.
const OVERHEAD_BYTES: usize = 512;
const LINK_BYTES: usize = 128;
/// The outlet of the stream's own connection.
pub(super) const MAIN: u64 = 0;

/// Batches that were lost after they had been queued.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Drops {
    /// They, or one of their datagrams, had waited too long.
    pub delay: u64,
    /// They made room for newer ones.
    pub full: u64,
}

/// A connection that takes from the queue.
#[derive(Debug, Default)]
struct Outlet {
    waker: Option<Waker>,
    /// The other end has confirmed the lane.
    is_ready: bool,
    has_sent: bool,
    window: Window,
    /// The other end's last mark, until it is sent back; otherwise 0.
    echo: u64,
}

#[derive(Debug, Default)]
struct State {
    /// Probes and messages without datagrams. They pass the gate, so that a full path does not seem down.
    urgent: VecDeque<(Box<RelayMessage>, Reserved)>,
    /// By the hashes of cluster and pair.
    batches: FairQueue<(u64, u64), (RelayDatagram, Reserved)>,
    outlets: BTreeMap<u64, Outlet>,
    last_outlet: u64,
    /// Outlets that wait for a batch, the longest first.
    idle: VecDeque<u64>,
    numbers: Numbers,
    /// A backlog would be shorter with lanes.
    gains_from_lanes: bool,
    is_indirect: bool,
    spread_until: Duration,
    ask_at: Duration,
    drops: Drops,
    is_closed: bool,
}

impl State {
    fn wake(&mut self, outlet: u64) {
        if let Some(waker) = self.outlets.get_mut(&outlet).and_then(|it| it.waker.take()) {
            waker.wake();
        }
    }

    fn uses_lanes(&self, now: Duration) -> bool {
        now < self.spread_until && self.outlets.len() > 1
    }

    /// Wakes one outlet if a batch waits. That one calls this again.
    fn offer(&mut self, now: Duration) {
        let uses_lanes = self.uses_lanes(now);
        if !self.batches.is_empty()
            && let Some(place) = self.idle.iter().position(|id| uses_lanes || *id == MAIN)
            && let Some(outlet) = self.idle.remove(place)
        {
            self.wake(outlet);
        }
    }

    fn remove(&mut self, outlet: u64, now: Duration) {
        self.wake(outlet);
        self.outlets.remove(&outlet);
        self.idle.retain(|id| *id != outlet);
        self.offer(now);
    }

    /// Returns the next batch that is not dropped, and the hash of its pair.
    fn pop(&mut self, now: Duration) -> Option<(u64, RelayDatagram)> {
        loop {
            let ((_, pair), (mut batch, _), verdict) = self.batches.pop(now)?;
            let spreads = match verdict {
                Verdict::Prompt => false,
                Verdict::Delayed => self.outlets.len() > 1,
                Verdict::Congested | Verdict::Stale => true,
            };
            if spreads && self.gains_from_lanes {
                self.spread_until = now + SPREAD_FOR;
            }
            let dropped_bytes = match verdict {
                // WireGuard repeats a lost handshake only after five seconds.
                _ if batch.data.first() != Some(&4) => 0,
                Verdict::Prompt | Verdict::Delayed => 0,
                Verdict::Congested => batch.data.len().min(batch.segment as usize),
                Verdict::Stale => batch.data.len(),
            };
            if dropped_bytes > 0 {
                self.drops.delay += 1;
                batch.data = batch.data.slice(dropped_bytes..);
            }
            if !batch.data.is_empty() {
                return Some((pair, batch));
            }
        }
    }
}

#[derive(Debug)]
pub(super) struct Shared {
    state: Mutex<State>,
    /// Never locked before `state`.
    pub channels: Mutex<Channels>,
    control: Share,
    pub begun: Instant,
    /// The next heartbeat should come within a second.
    pub used: Notify,
    /// Since the last heartbeat.
    pub sent_batches: AtomicU32,
    /// Either end has a backlog that lanes would carry.
    pub congested: Notify,
    /// The other end's number for the stream; 0 until it offers lanes.
    pub offered: Mutex<u64>,
    /// The lanes' batches, on their way to the stream's reader.
    pub arrivals: mpsc::Sender<Box<RelayMessage>>,
}

impl Shared {
    /// Takes the flow control's part of a message that has arrived on this outlet's connection.
    pub fn hear(&self, id: u64, message: &RelayMessage) {
        if message.mark == 0 && message.echo == 0 && !message.is_indirect {
            return;
        }
        let mut state = self.state.lock();
        state.is_indirect |= message.is_indirect;
        if let Some(outlet) = state.outlets.get_mut(&id) {
            outlet.echo = outlet.echo.max(message.mark);
            outlet.window.hear(message.echo, self.begun.elapsed());
        }
        state.wake(id);
    }
}

/// A stream with its lanes. Clones are the same.
#[derive(Clone, Debug)]
pub struct Bundle(pub(super) Arc<Shared>);

impl Bundle {
    /// Adds a lane, which carries nothing before [`Lane::start`]; `None` if the stream has ended, or has all its lanes.
    #[must_use]
    pub fn add_lane(&self, gate: Gate) -> Option<(Lane, Queued)> {
        let mut state = self.0.state.lock();
        if state.is_closed || state.outlets.len() > LANES_MAX {
            return None;
        }
        state.last_outlet += 1;
        let outlet = state.last_outlet;
        state.outlets.insert(outlet, Outlet::default());
        let (shared, bundle) = (Arc::clone(&self.0), self.clone());
        let queued = Queued {
            shared,
            outlet,
            gate,
            greeting: None,
        };
        Some((Lane { bundle, outlet }, queued))
    }
}

/// A further connection of a stream. It takes batches until this is dropped.
#[derive(Debug)]
pub struct Lane {
    pub(super) bundle: Bundle,
    pub(super) outlet: u64,
}

impl Lane {
    /// Lets it take batches.
    pub fn start(&self) {
        let mut state = self.bundle.0.state.lock();
        let outlet = state.outlets.entry(self.outlet);
        outlet.and_modify(|outlet| outlet.is_ready = true);
        state.wake(self.outlet);
    }

    /// Whether it has taken a batch since the last call.
    pub(super) fn has_sent(&self) -> bool {
        let mut state = self.bundle.0.state.lock();
        let outlet = state.outlets.get_mut(&self.outlet);
        outlet.is_some_and(|outlet| std::mem::take(&mut outlet.has_sent))
    }
}

impl Drop for Lane {
    fn drop(&mut self) {
        let shared = &self.bundle.0;
        let now = shared.begun.elapsed();
        shared.state.lock().remove(self.outlet, now);
    }
}

/// The messages for one connection.
#[derive(Debug)]
pub struct Queued {
    shared: Arc<Shared>,
    outlet: u64,
    gate: Gate,
    greeting: Option<u64>,
}

impl Queued {
    /// Begins with the stream's number. That offers lanes. On a lane, an end of 0.3.0 waits for it.
    #[must_use]
    pub fn greeting(mut self, number: u64) -> Self {
        self.greeting = Some(number);
        self
    }

    fn next(&self, waker: &Waker) -> Poll<Option<RelayMessage>> {
        let (id, now) = (self.outlet, self.shared.begun.elapsed());
        let mut guard = self.shared.state.lock();
        let state = &mut *guard;
        if id == MAIN
            && let Some((message, _)) = state.urgent.pop_front()
        {
            return Poll::Ready(Some(*message));
        }
        let (uses_lanes, is_closed) = (state.uses_lanes(now), state.is_closed);
        let lacks_lanes = state.outlets.len() <= LANES_MAX;
        if id == MAIN && lacks_lanes && (state.ask_at..state.spread_until).contains(&now) {
            state.ask_at = now + ASK_EVERY;
            self.shared.congested.notify_one();
            return Poll::Ready(Some(RelayMessage {
                wants_lanes: true,
                ..RelayMessage::default()
            }));
        }
        let Some(outlet) = state.outlets.get_mut(&id).filter(|_| !is_closed) else {
            return Poll::Ready(None);
        };
        if outlet.echo != 0 {
            return Poll::Ready(Some(RelayMessage {
                echo: std::mem::take(&mut outlet.echo),
                ..RelayMessage::default()
            }));
        }
        if id == MAIN {
            let is_far = outlet.window.round_trip() >= Some(LANES_FROM_ROUND_TRIP);
            state.gains_from_lanes = is_far && !self.gate.has_bbr();
        }
        outlet.waker = Some(waker.clone());
        state.idle.retain(|idle| *idle != id);
        let is_full = state.is_indirect && outlet.window.is_full();
        if !outlet.is_ready || is_full || !self.gate.is_open(waker) {
            state.offer(now);
            return Poll::Pending;
        }
        let may_take = id == MAIN || uses_lanes;
        let taken = may_take.then(|| state.pop(now)).flatten();
        let Some((pair, batch)) = taken else {
            state.idle.push_back(id);
            state.offer(now);
            return Poll::Pending;
        };
        self.gate.hand(batch.data.len());
        let mut mark = 0;
        if let Some(outlet) = state.outlets.get_mut(&id) {
            outlet.has_sent = true;
            if id == MAIN || state.is_indirect {
                mark = outlet.window.send(batch.data.len(), now);
            }
        }
        // Also while the lanes rest: otherwise a batch could overtake their last ones.
        let sequence = (state.outlets.len() > 1).then(|| state.numbers.next(pair));
        state.offer(now);
        drop(guard);
        if id == MAIN {
            self.shared.channels.lock().number_sent(&batch);
        }
        Poll::Ready(Some(RelayMessage {
            datagram: Some(batch),
            sequence: sequence.unwrap_or(0),
            mark,
            ..RelayMessage::default()
        }))
    }
}

impl Stream for Queued {
    type Item = RelayMessage;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<RelayMessage>> {
        let this = self.get_mut();
        match this.greeting.take() {
            Some(stream) => Poll::Ready(Some(RelayMessage {
                stream,
                ..RelayMessage::default()
            })),
            None => this.next(context.waker()),
        }
    }
}

impl Drop for Queued {
    fn drop(&mut self) {
        let now = self.shared.begun.elapsed();
        let mut state = self.shared.state.lock();
        state.is_closed |= self.outlet == MAIN;
        state.remove(self.outlet, now);
        // HTTP/2 discards the unwritten rest of a stream that is reset.
        self.gate.release(usize::MAX);
    }
}

/// The sending side of a stream, which ends when this is dropped.
#[derive(Debug)]
pub struct Queue {
    shared: Arc<Shared>,
    budget: Budget,
    /// By cluster, so that one peer cannot crowd out another. Probes have their own.
    shares: BTreeMap<(u64, bool), Share>,
    hasher: RandomState,
}

impl Queue {
    /// An empty queue that takes its memory from `budget`, and the messages for the stream's own connection.
    pub(super) fn with_arrivals(
        budget: &Budget,
        gate: Gate,
        arrivals: mpsc::Sender<Box<RelayMessage>>,
    ) -> (Self, Queued) {
        let main = Outlet {
            is_ready: true,
            ..Outlet::default()
        };
        let shared = Arc::new(Shared {
            state: Mutex::new(State {
                outlets: BTreeMap::from([(MAIN, main)]),
                ..State::default()
            }),
            channels: Mutex::default(),
            control: budget.share(),
            begun: Instant::now(),
            used: Notify::new(),
            sent_batches: AtomicU32::new(0),
            congested: Notify::new(),
            offered: Mutex::new(0),
            arrivals,
        });
        let queued = Queued {
            shared: Arc::clone(&shared),
            outlet: MAIN,
            gate,
            greeting: None,
        };
        let queue = Self {
            shared,
            budget: budget.clone(),
            shares: BTreeMap::new(),
            hasher: RandomState::new(),
        };
        (queue, queued)
    }

    /// A queue of no connection.
    #[cfg(test)]
    #[must_use]
    pub fn new(budget: &Budget) -> (Self, Queued) {
        Self::with_arrivals(budget, Gate::default(), mpsc::channel(1).0)
    }

    /// The handle by which lanes join.
    #[must_use]
    pub fn bundle(&self) -> Bundle {
        Bundle(Arc::clone(&self.shared))
    }

    /// The UDP channels beside the stream. They are numbered in the order in which batches leave. Call nothing else while this is held.
    pub fn channels(&self) -> MutexGuard<'_, Channels> {
        self.shared.channels.lock()
    }

    fn flow_of(&self, batch: &RelayDatagram) -> u64 {
        let pair = (&batch.cluster, &batch.from_node, &batch.to_node);
        self.hasher.hash_one(pair) % FLOWS_MAX
    }

    /// Returns false if the batch is dropped, as on any full link. The caller must have checked that its cluster is a peer.
    pub fn send(&mut self, mut batch: RelayDatagram) -> bool {
        if self.shared.sent_batches.fetch_add(1, Ordering::Relaxed) == TRAFFIC_BATCHES_MIN - 1 {
            self.hasten();
        }
        let (cluster, is_probe) = (self.hasher.hash_one(&batch.cluster), is_probe(&batch));
        let (pair, now) = (self.flow_of(&batch), self.shared.begun.elapsed());
        let share = self.shares.entry((cluster, is_probe));
        let share = share.or_insert_with(|| self.budget.share());
        let overhead = OVERHEAD_BYTES + batch.from_node.len() + batch.to_node.len();
        if is_probe {
            let reserved = share.reserve(overhead + batch.data.len());
            let message = RelayMessage {
                datagram: Some(batch),
                ..RelayMessage::default()
            };
            return self.push_urgent(message, reserved);
        }
        let mut state = self.shared.state.lock();
        let (mut rest, segment) = (std::mem::take(&mut batch.data), batch.segment as usize);
        let piece_bytes = if state.uses_lanes(now) {
            PIECE_BYTES.next_multiple_of(segment.max(1))
        } else {
            rest.len()
        };
        while !rest.is_empty() && !state.is_closed {
            let bytes = piece_bytes.min(rest.len());
            if let Some(memory) = share.reserve(overhead + bytes) {
                let data = rest.split_to(bytes);
                let piece = RelayDatagram {
                    data,
                    ..batch.clone()
                };
                let key = (cluster, pair);
                state.batches.push(key, (piece, memory), bytes, now);
            } else if state.batches.evict(|key| key.0 == cluster).is_some() {
                state.drops.full += 1;
            } else {
                break;
            }
        }
        state.offer(now);
        rest.is_empty()
    }

    /// Sends a message without datagrams. Returns false if it is dropped.
    pub fn tell(&self, message: RelayMessage) -> bool {
        let links = message.links.as_ref().map_or(0, |all| all.links.len());
        let bytes = OVERHEAD_BYTES + LINK_BYTES * links;
        self.push_urgent(message, self.shared.control.reserve(bytes))
    }

    fn push_urgent(&self, message: RelayMessage, reserved: Option<Reserved>) -> bool {
        let mut state = self.shared.state.lock();
        let Some(memory) = reserved.filter(|_| !state.is_closed) else {
            return false;
        };
        state.urgent.push_back((Box::new(message), memory));
        state.wake(MAIN);
        true
    }

    /// Makes both ends limit their bytes in flight.
    pub(super) fn declare_indirect(&self) {
        self.shared.state.lock().is_indirect = true;
        self.tell(RelayMessage {
            is_indirect: true,
            ..RelayMessage::default()
        });
    }

    /// Brings the next heartbeat within a second.
    pub fn hasten(&self) {
        self.shared.used.notify_one();
    }

    /// Returns the drops since the last call.
    pub fn take_drops(&self) -> Drops {
        std::mem::take(&mut self.shared.state.lock().drops)
    }

    /// The lanes that the other end has confirmed.
    #[must_use]
    pub fn lanes(&self) -> usize {
        let state = self.shared.state.lock();
        let lanes = state.outlets.range(MAIN + 1..);
        lanes.filter(|(_, lane)| lane.is_ready).count()
    }
}

impl Drop for Queue {
    fn drop(&mut self) {
        let mut state = self.shared.state.lock();
        (state.is_closed, state.batches) = (true, FairQueue::default());
        let wakers = state.outlets.values_mut().filter_map(|it| it.waker.take());
        wakers.for_each(Waker::wake);
    }
}

#[cfg(test)]
mod tests;

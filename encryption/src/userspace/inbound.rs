//! From the network to the TUN device: opens a run of datagrams and joins them into super-packets.

use std::net::IpAddr;
use std::ops::Range;
use std::sync::Arc;

use clustermesh_encryption_core::endpoint::Endpoint;
use clustermesh_encryption_core::merge::{Joins, Merger, PIECES_MAX};
use clustermesh_encryption_core::message::{Message, parse};
use clustermesh_encryption_core::packet;
use nix::errno::Errno;
use parking_lot::Mutex;

use super::events::{Event, Events, Handshake};
use super::peer::{Peer, Slot};
use super::shared::{Shared, Table, count};
use super::tun::{Queue, Writer};
use super::tunnel::{SCRATCH_BYTES, Tunnel, Unopened};
use super::tunnels::slot_of_index;
use super::turn::{HeldBytes, Turn, Way};
use super::udp::{MESSAGES_MAX, Received, Receiver, Socket};

/// A message with this many bytes is a run, and more of them are likely. Runs are processed one by one, while they are in
/// the processor's cache.
const RUN_BYTES: usize = 16_384;

/// The session that opened the last messages.
#[derive(Debug)]
struct Open {
    index: u32,
    epoch: u32,
    peer: Arc<Peer>,
    tunnel: Arc<Mutex<Tunnel>>,
    endpoint: Option<Endpoint>,
    /// Whether packets may have to be held.
    is_held: bool,
}

/// Held packets of one peer.
#[derive(Debug)]
struct Held {
    peer: Arc<Peer>,
    buffer: Vec<u8>,
    /// Their positions in the buffer.
    packets: Vec<Range<usize>>,
    bytes: HeldBytes,
}

/// State of one receiving thread. Keeps its memory between calls.
#[derive(Debug)]
pub struct Inbound {
    shared: Arc<Shared>,
    events: Events,
    receiver: Receiver,
    merger: Merger,
    writer: Writer,
    open: Option<Open>,
    last_source: Option<(IpAddr, Slot)>,
    most: usize,
    held: Vec<Held>,
    scratch: Vec<u8>,
}

/// Result of opening a run of messages.
#[derive(Default)]
struct Opened {
    bytes: usize,
    has_data: bool,
    is_authentic: bool,
    /// The peer has used a new session for the first time.
    is_renewed: bool,
}

impl Inbound {
    /// With empty memory.
    #[must_use]
    pub fn new(shared: Arc<Shared>, events: Events, joins: Joins) -> Self {
        Self {
            shared,
            events,
            receiver: Receiver::default(),
            merger: Merger::new(joins),
            writer: Writer::new(PIECES_MAX),
            open: None,
            last_source: None,
            most: MESSAGES_MAX,
            held: Vec::new(),
            scratch: vec![0; SCRATCH_BYTES],
        }
    }

    /// Forgets look-ups in an old table.
    pub fn reset(&mut self) {
        self.open = None;
        self.last_source = None;
    }

    /// Receives once. Returns whether more may wait.
    ///
    /// # Errors
    /// When the device or the socket is broken.
    pub fn receive(
        &mut self,
        table: &Table,
        socket: &Socket,
        queue: &Queue,
    ) -> std::io::Result<bool> {
        // Held packets go first.
        self.let_go(queue)?;
        let asked = self.most;
        let received = self.receiver.receive(socket, asked)?;
        let mut is_run = false;
        for index in 0..received {
            let Some(message) = self.receiver.message(index) else {
                count(&self.shared.counters.malformed_messages);
                continue;
            };
            is_run |= message.range.len() >= RUN_BYTES;
            self.take(table, &message);
            if self.merger.is_full() {
                self.write(queue)?;
            }
        }
        self.write(queue)?;
        if received > 0 {
            self.most = if is_run { 1 } else { MESSAGES_MAX };
        }
        Ok(received == asked)
    }

    /// Processes every datagram of a run.
    fn take(&mut self, table: &Table, message: &Received) {
        let mut at = message.range.start;
        while at < message.range.end {
            let end = (at + message.segment).min(message.range.end);
            let datagram = self.receiver.buffer().get(at..end).unwrap_or_default();
            match parse(datagram) {
                Ok(Message::Transport { receiver, .. }) => {
                    at = self.take_transport(table, message, at, receiver);
                }
                Ok(_) => {
                    let handshake = Handshake::new(datagram, message.from);
                    if let Some(handshake) = handshake
                        && !self.events.offer(Event::Handshake(handshake))
                    {
                        count(&self.shared.counters.handshakes_dropped);
                    }
                    at = end;
                }
                Err(_) => {
                    count(&self.shared.counters.malformed_messages);
                    at = end;
                }
            }
        }
    }

    /// Opens the datagrams from `at` on that belong to session `index`. Returns the position of the next other one.
    fn take_transport(
        &mut self,
        table: &Table,
        message: &Received,
        at: usize,
        index: u32,
    ) -> usize {
        if !self.find(table, index) {
            count(&self.shared.counters.unknown_sessions);
            return at + message.segment;
        }
        let Some(open) = self.open.take() else {
            return at + message.segment;
        };
        let (next, opened) = self.open_run(table, message, at, &open);
        if opened.is_authentic {
            self.heard(&open, &opened, message.from);
        }
        self.open = Some(open);
        next
    }

    /// Selects the tunnel of the session with this index. Returns false if there is none.
    fn find(&mut self, table: &Table, index: u32) -> bool {
        if let Some(open) = &self.open
            && open.index == index
            && open.epoch == open.peer.epoch()
        {
            return true;
        }
        let slot = slot_of_index(self.shared.index_mask, index);
        self.open = table.peer(slot).and_then(|peer| {
            let epoch = peer.epoch();
            let (tunnel, endpoint, turn) =
                peer.read(|state| (state.tunnel.clone(), state.endpoint, state.inward));
            let has_held = self.held.iter().any(|held| Arc::ptr_eq(&held.peer, peer));
            Some(Open {
                index,
                epoch,
                peer: Arc::clone(peer),
                tunnel: tunnel?,
                endpoint,
                is_held: turn != Turn::Open || has_held,
            })
        });
        self.open.is_some()
    }

    fn open_run(
        &mut self,
        table: &Table,
        message: &Received,
        mut at: usize,
        open: &Open,
    ) -> (usize, Opened) {
        let mut opened = Opened::default();
        let mut tunnel = open.tunnel.lock();
        let was_renewed = tunnel.is_renewed;
        while at < message.range.end {
            let end = (at + message.segment).min(message.range.end);
            let Some(datagram) = self.receiver.buffer().get(at..end) else {
                break;
            };
            let Ok(Message::Transport { receiver, .. }) = parse(datagram) else {
                break;
            };
            if receiver != open.index {
                break;
            }
            match tunnel.open(datagram, &mut self.scratch) {
                Ok(length) => {
                    opened.is_authentic = true;
                    opened.bytes += end - at;
                    if length > 0 {
                        opened.has_data = true;
                        self.take_packet(table, length, message.tos, open);
                    }
                }
                Err(error) => {
                    count(&open.peer.errors);
                    count(match error {
                        Unopened::UnknownSession => &self.shared.counters.unknown_sessions,
                        Unopened::Malformed => &self.shared.counters.malformed_messages,
                        Unopened::Replayed => &self.shared.counters.replayed,
                        Unopened::NotAuthentic => &self.shared.counters.not_authentic,
                    });
                }
            }
            at = end;
        }
        opened.is_renewed = tunnel.is_renewed && !was_renewed;
        (at, opened)
    }

    /// Accepts the decrypted packet in `scratch` if its peer may use the source address.
    fn take_packet(&mut self, table: &Table, length: usize, tos: u8, open: &Open) {
        let peer = &open.peer;
        let refused = |counter| {
            count(counter);
            count(&peer.errors);
        };
        let packet = self.scratch.get_mut(..length).unwrap_or_default();
        let Some((length, source)) = packet::stated_len(packet).zip(packet::source(packet)) else {
            return refused(&self.shared.counters.malformed_messages);
        };
        if self.last_source != Some((source, peer.slot)) {
            if table.allowed_ips.lookup(source) != Some(peer.slot) {
                return refused(&self.shared.counters.wrong_source);
            }
            self.last_source = Some((source, peer.slot));
        }
        if !packet::take_over_ecn(packet, tos) {
            return refused(&self.shared.counters.congestion_dropped);
        }
        if open.is_held {
            return self.hold(peer, length);
        }
        self.merger.push(&packet[..length]);
    }

    /// Keeps a packet that may have to be held. The caller then calls [`Self::let_go`] before it processes anything else of
    /// that peer.
    fn hold(&mut self, peer: &Arc<Peer>, length: usize) {
        let packet = self.scratch.get(..length).unwrap_or_default();
        let Some(handover) = &self.shared.handover else {
            return self.merger.push(packet);
        };
        let is_held = self.shared.holds(peer, Way::Inward);
        let place = self
            .held
            .iter()
            .position(|held| Arc::ptr_eq(&held.peer, peer));
        let place = place.unwrap_or_else(|| {
            self.held.push(Held {
                peer: Arc::clone(peer),
                buffer: Vec::new(),
                packets: Vec::new(),
                bytes: HeldBytes::new(&handover.held_bytes),
            });
            self.held.len() - 1
        });
        let Some(held) = self.held.get_mut(place) else {
            return;
        };
        let from = held.buffer.len();
        held.buffer.extend_from_slice(packet);
        held.packets.push(from..held.buffer.len());
        if !held.bytes.add(packet.len()) && is_held {
            // This is no more than the call has received.
            peer.open(Way::Inward);
        }
    }

    /// Writes held packets that may go now.
    ///
    /// # Errors
    /// When the device is broken.
    pub fn let_go(&mut self, queue: &Queue) -> std::io::Result<()> {
        let mut place = 0;
        while let Some(held) = self.held.get(place) {
            if held.peer.read(|state| state.inward) != Turn::Open {
                place += 1;
                continue;
            }
            let held = self.held.swap_remove(place);
            // `open` says that there are such packets.
            self.open = None;
            for range in held.packets {
                self.merger.push(&held.buffer[range]);
                if self.merger.is_full() {
                    self.write(queue)?;
                }
            }
            self.write(queue)?;
        }
        Ok(())
    }

    /// Records authentic messages: time, size, and the peer's current address.
    fn heard(&self, open: &Open, opened: &Opened, from: Endpoint) {
        let now_ms = self.shared.now_ms();
        open.peer
            .note_received(now_ms, opened.bytes, opened.has_data);
        if open.endpoint != Some(from) {
            open.peer.change(|state| state.endpoint = Some(from));
        }
        if opened.is_renewed {
            // If the queue is full, the next tick notices it.
            self.events.offer(Event::Wanted(open.peer.slot));
        }
    }

    /// Writes joined packets.
    fn write(&mut self, queue: &Queue) -> std::io::Result<()> {
        for index in 0..self.merger.len() {
            let mut write = |merger: &mut Merger| {
                let header = merger.complete(index).to_bytes();
                self.writer.write(queue, &header, merger.pieces(index))
            };
            let mut written = write(&mut self.merger);
            let is_refused = |error: &std::io::Error| error.raw_os_error() == Some(libc::EINVAL);
            if written.as_ref().is_err_and(is_refused) && self.merger.try_another_header(index) {
                written = write(&mut self.merger);
            }
            if let Err(error) = written {
                match error.raw_os_error().map(Errno::from_raw) {
                    // The device was removed.
                    Some(Errno::EBADFD) => return Err(error),
                    // Other kernels may expect other values in this header.
                    Some(Errno::EINVAL) => self.merger.leave_kind_of(index),
                    _ => {}
                }
                count(&self.shared.counters.write_errors);
            }
        }
        self.merger.clear();
        Ok(())
    }
}

//! From the TUN device to the network: cuts packets, seals them next to each other in one buffer, and sends them with one
//! call.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use clustermesh_encryption_core::endpoint::Endpoint;
use clustermesh_encryption_core::message::{TRANSPORT_OVERHEAD_BYTES, padded_len};
use clustermesh_encryption_core::packet;
use clustermesh_encryption_core::split::Split;
use clustermesh_encryption_core::vnet::{VNET_HEADER_BYTES, VnetHeader};
use nix::errno::Errno;
use parking_lot::{Mutex, MutexGuard};

use super::events::{Event, Events};
use super::peer::{Peer, Route, Slot};
use super::shared::{Shared, Sockets, Table, count};
use super::tunnel::{SCRATCH_BYTES, Tunnel};
use super::turn::Way;
use super::udp::{SEGMENTS_MAX, SEND_BYTES_MAX, Socket};
use super::window::Unsent;

/// Space for one packet from the device with its header, bytes.
pub const PACKET_ROOM_BYTES: usize = VNET_HEADER_BYTES + 65_536;
/// Space for one batch: the content of one call and one more segment.
const BATCH_ROOM_BYTES: usize = 2 * 65_536;
/// Pause in which a thread that has fallen behind can send its batch.
const CATCH_UP: Duration = Duration::from_micros(100);

/// Datagrams of one size for one peer, sealed next to each other.
#[derive(Debug)]
struct Batch {
    buffer: Vec<u8>,
    len: usize,
    segment: usize,
    count: usize,
    /// A shorter datagram ends a run.
    is_closed: bool,
    tos: u8,
    to: Option<(Arc<Peer>, Endpoint)>,
    /// Other threads may wait for it while they have a peer's `staged` locked. So send the batch before locking that.
    unsent: Option<Unsent>,
}

impl Batch {
    /// Whether a datagram of this length can be appended.
    fn takes(&self, length: usize) -> bool {
        self.count == 0
            || (!self.is_closed
                && length <= self.segment
                && self.count < SEGMENTS_MAX
                && self.len + length <= SEND_BYTES_MAX)
    }

    /// Room for one more datagram.
    fn grow(&mut self, length: usize) -> Option<&mut [u8]> {
        let from = self.len;
        if self.count == 0 {
            self.segment = length;
        }
        self.is_closed = length < self.segment;
        self.count += 1;
        self.len += length;
        self.buffer.get_mut(from..from + length)
    }

    fn clear(&mut self) {
        self.len = 0;
        self.segment = 0;
        self.count = 0;
        self.is_closed = false;
        self.unsent = None;
    }
}

/// State of one sending thread. Keeps its memory between calls.
#[derive(Debug)]
pub struct Outbound {
    shared: Arc<Shared>,
    events: Events,
    batch: Batch,
    routes: BTreeMap<Slot, Option<Route>>,
    last: Option<(std::net::IpAddr, Slot)>,
    mtu: usize,
    scratch: Vec<u8>,
}

impl Outbound {
    /// With empty memory.
    #[must_use]
    pub fn new(shared: Arc<Shared>, events: Events) -> Self {
        Self {
            shared,
            events,
            batch: Batch {
                buffer: vec![0; BATCH_ROOM_BYTES],
                len: 0,
                segment: 0,
                count: 0,
                is_closed: false,
                tos: 0,
                to: None,
                unsent: None,
            },
            routes: BTreeMap::new(),
            last: None,
            mtu: 0,
            scratch: vec![0; SCRATCH_BYTES],
        }
    }

    /// Forgets look-ups in an old table.
    pub fn reset(&mut self) {
        self.routes.clear();
        self.last = None;
        self.mtu = self.shared.mtu.load(Ordering::Relaxed);
    }

    /// Takes one packet from the device, header first. It is sent with [`Self::flush`] at the latest. Cutting overwrites it.
    pub fn push(&mut self, table: &Table, sockets: &Sockets, packet: &mut [u8]) {
        let Some((_, bytes)) = packet.split_first_chunk::<VNET_HEADER_BYTES>() else {
            return count(&self.shared.counters.malformed_packets);
        };
        let Some(slot) = self.slot_of(table, bytes) else {
            return;
        };
        let Some(route) = self.route(table, slot) else {
            return count(&self.shared.counters.no_peer);
        };
        let Some((tunnel, to)) = route.tunnel.clone().zip(route.endpoint) else {
            let peer = Arc::clone(&route.peer);
            return self.stage(&peer, sockets, packet);
        };
        let (peer, is_held) = (Arc::clone(&route.peer), route.is_held);
        if is_held && self.hold(&peer, sockets, packet) {
            return;
        }
        if peer.has_staged.load(Ordering::Acquire) {
            // Keep the order: packets that waited go first.
            self.send_staged(&peer, &tunnel, to, sockets);
        }
        if !self.seal(&peer, &tunnel, to, sockets, packet) {
            self.stage(&peer, sockets, packet);
        }
    }

    /// Keeps a packet that must wait. Returns false if it may go, or if there is no more room; then held packets go before
    /// it.
    fn hold(&mut self, peer: &Arc<Peer>, sockets: &Sockets, packet: &[u8]) -> bool {
        self.flush(sockets);
        // Keep the lock to the end, so that the releasing thread does not miss this packet.
        let mut staged = peer.staged.lock();
        let Some(handover) = &self.shared.handover else {
            return false;
        };
        if !self.shared.holds(peer, Way::Outward) {
            return false;
        }
        let is_held = staged.hold(packet, &handover.held_bytes);
        if is_held {
            peer.has_staged.store(true, Ordering::Release);
        } else {
            peer.open(Way::Outward);
        }
        is_held
    }

    fn slot_of(&mut self, table: &Table, packet: &[u8]) -> Option<Slot> {
        let Some(destination) = packet::destination(packet) else {
            count(&self.shared.counters.malformed_packets);
            return None;
        };
        if let Some((last, slot)) = self.last
            && last == destination
        {
            return Some(slot);
        }
        let Some(slot) = table.allowed_ips.lookup(destination) else {
            count(&self.shared.counters.no_peer);
            return None;
        };
        self.last = Some((destination, slot));
        Some(slot)
    }

    fn route(&mut self, table: &Table, slot: Slot) -> Option<&Route> {
        let route = self.routes.entry(slot).or_default();
        if !route.as_ref().is_some_and(Route::is_fresh) {
            *route = Some(Route::new(table.peer(slot)?));
        }
        route.as_ref()
    }

    /// Keeps a packet until there is a session, and requests one.
    fn stage(&mut self, peer: &Arc<Peer>, sockets: &Sockets, packet: &[u8]) {
        self.flush(sockets);
        let dropped = {
            let mut staged = peer.staged.lock();
            let dropped = staged.push(packet);
            peer.has_staged.store(true, Ordering::Release);
            dropped
        };
        for counter in [&self.shared.counters.staged_dropped, &peer.errors] {
            counter.fetch_add(dropped, Ordering::Relaxed);
        }
        if !peer.is_handshake_wanted.swap(true, Ordering::AcqRel)
            && !self.events.offer(Event::Wanted(peer.slot))
        {
            // The next packet requests it again.
            peer.is_handshake_wanted.store(false, Ordering::Release);
        }
    }

    /// Seals and sends waiting packets.
    pub fn send_staged(
        &mut self,
        peer: &Arc<Peer>,
        tunnel: &Mutex<Tunnel>,
        to: Endpoint,
        sockets: &Sockets,
    ) {
        self.flush(sockets);
        // Keep the lock to the end, so that no other thread sends to this peer in between.
        let mut staged = peer.staged.lock();
        while let Some(mut packet) = staged.pop() {
            if !self.seal(peer, tunnel, to, sockets, &mut packet) {
                count(&self.shared.counters.staged_dropped);
                count(&peer.errors);
            }
        }
        staged.end_hold();
        // Send before others see that nothing waits, because their packets must come later.
        self.flush(sockets);
        peer.has_staged.store(false, Ordering::Release);
    }

    /// Sends an empty message.
    pub fn keepalive(
        &mut self,
        peer: &Arc<Peer>,
        tunnel: &Mutex<Tunnel>,
        to: Endpoint,
        sockets: &Sockets,
    ) {
        self.flush(sockets);
        self.turn_to(peer, to, 0);
        let sealed = self
            .batch
            .grow(TRANSPORT_OVERHEAD_BYTES)
            .is_some_and(|room| tunnel.lock().seal(&[], room));
        if sealed {
            self.flush(sockets);
        } else {
            self.batch.clear();
        }
    }

    fn turn_to(&mut self, peer: &Arc<Peer>, to: Endpoint, tos: u8) {
        self.batch.tos = tos;
        let is_same = self
            .batch
            .to
            .as_ref()
            .is_some_and(|(old, place)| Arc::ptr_eq(old, peer) && *place == to);
        if !is_same {
            self.batch.to = Some((Arc::clone(peer), to));
        }
    }

    /// Seals a packet into the batch. Returns false, and leaves the packet as it is, if the session has ended.
    fn seal(
        &mut self,
        peer: &Arc<Peer>,
        tunnel: &Mutex<Tunnel>,
        to: Endpoint,
        sockets: &Sockets,
        packet: &mut [u8],
    ) -> bool {
        let plan = packet
            .split_first_chunk_mut::<VNET_HEADER_BYTES>()
            .and_then(|(header, packet)| {
                let vnet = VnetHeader::from_bytes(header);
                let plan = Split::plan(vnet, packet, packet.len()).ok()?;
                Some((packet, plan))
            });
        let Some((packet, plan)) = plan else {
            count(&self.shared.counters.malformed_packets);
            return true;
        };
        let tos = packet::outer_ecn(packet::ecn(packet));
        let is_other = self.batch.tos != tos
            || self
                .batch
                .to
                .as_ref()
                .is_none_or(|(old, place)| !Arc::ptr_eq(old, peer) || *place != to);
        if is_other {
            self.flush(sockets);
            self.turn_to(peer, to, tos);
        }
        let segments = plan.count();
        let mut tunnel = tunnel.lock();
        let unsent = loop {
            if let Some(unsent) = tunnel.window.admit(segments) {
                break unsent;
            }
            count(&self.shared.counters.window_waits);
            MutexGuard::unlocked(&mut tunnel, || {
                // The late batch may be this thread's own.
                self.flush(sockets);
                std::thread::park_timeout(CATCH_UP);
            });
        };
        if !tunnel.can_seal() {
            return false;
        }
        for index in 0..segments {
            let length = plan.segment_len(index);
            let padded = padded_len(length, self.mtu);
            let datagram = padded + TRANSPORT_OVERHEAD_BYTES;
            if !self.batch.takes(datagram) {
                self.flush(sockets);
            }
            let segment = plan.cut(index, packet).ok();
            let sealed = segment
                .and_then(|segment| pad(segment, padded, &mut self.scratch))
                .zip(self.batch.grow(datagram))
                .is_some_and(|(padded, room)| tunnel.seal(padded, room));
            if !sealed {
                self.batch.clear();
                count(&self.shared.counters.malformed_packets);
                return true;
            }
        }
        drop(tunnel);
        self.batch.unsent.get_or_insert(unsent);
        if segments > 1 {
            self.flush(sockets);
        }
        true
    }

    /// Sends what was sealed.
    pub fn flush(&mut self, sockets: &Sockets) {
        if self.batch.count == 0 {
            return;
        }
        if let Some((peer, to)) = &self.batch.to {
            let now_ms = self.shared.now_ms();
            peer.note_sent(now_ms, self.batch.len);
            let datagrams = self.batch.buffer.get(..self.batch.len).unwrap_or_default();
            let socket = sockets.towards(*to);
            let sent = socket.map_or(Err(Errno::EAFNOSUPPORT), |socket| {
                send(
                    &self.shared,
                    socket,
                    peer,
                    *to,
                    self.batch.tos,
                    datagrams,
                    self.batch.segment,
                )
            });
            if sent.is_err() {
                count(&self.shared.counters.send_errors);
                count(&peer.errors);
            }
        }
        self.batch.clear();
    }
}

/// The segment with zeros up to `length` bytes. One of the MTU's size needs none, and is not copied.
fn pad<'a>(segment: &'a [u8], length: usize, scratch: &'a mut [u8]) -> Option<&'a [u8]> {
    if segment.len() == length {
        return Some(segment);
    }
    let padded = scratch.get_mut(..length)?;
    let (copy, padding) = padded.split_at_mut_checked(segment.len())?;
    copy.copy_from_slice(segment);
    padding.fill(0);
    Some(padded)
}

/// Sends a run. The machine may have lost the local address that the peer knows.
///
/// # Errors
/// As [`Socket::send`].
pub fn send(
    shared: &Shared,
    socket: &Socket,
    peer: &Peer,
    to: Endpoint,
    tos: u8,
    datagrams: &[u8],
    segment: usize,
) -> Result<(), Errno> {
    match send_run(shared, socket, peer, to, tos, datagrams, segment) {
        Err(Errno::EINVAL | Errno::ENETUNREACH) if to.local.is_some() => {
            peer.forget_local(to);
            let to = to.without_local();
            send_run(shared, socket, peer, to, tos, datagrams, segment)
        }
        result => result,
    }
}

/// Sends a run with one call, or one by one if the path refuses that.
fn send_run(
    shared: &Shared,
    socket: &Socket,
    peer: &Peer,
    to: Endpoint,
    tos: u8,
    datagrams: &[u8],
    segment: usize,
) -> Result<(), Errno> {
    let is_run = segment < datagrams.len();
    let is_refused = segment >= peer.refused_segment.load(Ordering::Relaxed);
    if !is_run || !is_refused {
        match socket.send(to, tos, datagrams, segment) {
            // The run is too long for the first link, or the link has no checksum offload. The kernel cuts only what fits.
            Err(Errno::EMSGSIZE | Errno::EIO | Errno::EINVAL) if is_run => {
                peer.refused_segment.fetch_min(segment, Ordering::Relaxed);
            }
            result => return result,
        }
    }
    count(&shared.counters.unsegmented_sends);
    datagrams
        .chunks(segment)
        .try_for_each(|datagram| socket.send(to, tos, datagram, datagram.len()))
}

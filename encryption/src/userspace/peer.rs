//! A peer as the data path sees it: its sessions, its endpoint, waiting packets and counters.
//!
//! Sessions and endpoint are behind a lock. Workers take it only when the peer's epoch has changed.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use clustermesh_encryption_core::endpoint::Endpoint;
use clustermesh_encryption_core::engine::{Activity, Sessions, Slot};
use clustermesh_encryption_core::key::PublicKey;
use parking_lot::Mutex;

use super::cipher::{Cipher, Tunnel};
use super::turn::{HeldBytes, Turn, Way};

/// Packets that wait for a handshake with one peer. Past it, the oldest is dropped.
pub const STAGED_PACKETS_MAX: usize = 128;
/// Their bytes.
pub const STAGED_BYTES_MAX: usize = 1 << 20;

/// A packet from the TUN device, with its header.
pub type StagedPacket = Vec<u8>;

/// Packets that wait for a session, or are held.
#[derive(Debug, Default)]
pub struct Staged {
    packets: VecDeque<StagedPacket>,
    bytes: usize,
    held: Option<HeldBytes>,
}

impl Staged {
    /// Adds a packet. Returns the number of old ones that were dropped.
    pub fn push(&mut self, packet: &[u8]) -> u64 {
        self.bytes += packet.len();
        self.packets.push_back(packet.to_vec());
        let mut dropped = 0;
        while self.packets.len() > STAGED_PACKETS_MAX || self.bytes > STAGED_BYTES_MAX {
            self.pop();
            dropped += 1;
        }
        dropped
    }

    /// Adds a held packet. Held packets are never dropped, so it returns false if there are too many.
    pub fn hold(&mut self, packet: &[u8], total: &Arc<AtomicUsize>) -> bool {
        let held = self.held.get_or_insert_with(|| HeldBytes::new(total));
        let is_taken = held.add(packet.len());
        if is_taken {
            self.bytes += packet.len();
            self.packets.push_back(packet.to_vec());
        }
        is_taken
    }

    /// Nothing is held any more.
    pub fn end_hold(&mut self) {
        self.held = None;
    }

    /// Takes the eldest.
    pub fn pop(&mut self) -> Option<StagedPacket> {
        let packet = self.packets.pop_front()?;
        self.bytes -= packet.len();
        Some(packet)
    }

    /// Whether nothing waits.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.packets.is_empty()
    }
}

/// Sessions and endpoint of a peer.
#[derive(Debug, Default)]
pub struct PathState {
    /// Sessions that seal and open its messages.
    pub sessions: Sessions,
    /// The same with boringtun as the engine.
    pub tunnel: Option<Arc<Mutex<Tunnel>>>,
    /// It has a session for sending.
    pub can_tunnel_seal: bool,
    /// The peer's endpoint, if known.
    pub endpoint: Option<Endpoint>,
    /// Whether packets to it are held.
    pub outward: Turn,
    /// Whether packets from it are held.
    pub inward: Turn,
}

impl PathState {
    /// The keys for sending.
    #[must_use]
    pub fn sealing(&self) -> Option<Cipher> {
        match &self.tunnel {
            Some(tunnel) => self
                .can_tunnel_seal
                .then(|| Cipher::Boringtun(Arc::clone(tunnel))),
            None => self.sessions.current.clone().map(Cipher::Own),
        }
    }

    /// The keys for a message to the session `index`.
    #[must_use]
    pub fn opening(&self, index: u32) -> Option<Cipher> {
        let own = || self.sessions.find(index).cloned().map(Cipher::Own);
        self.tunnel.clone().map(Cipher::Boringtun).or_else(own)
    }

    /// The turn of one direction.
    pub fn turn(&mut self, way: Way) -> &mut Turn {
        match way {
            Way::Outward => &mut self.outward,
            Way::Inward => &mut self.inward,
        }
    }
}

/// A peer as the data path sees it.
#[derive(Debug)]
pub struct Peer {
    /// Its slot.
    pub slot: Slot,
    /// Its public key.
    pub key: PublicKey,
    epoch: AtomicU32,
    state: Mutex<PathState>,
    /// Packets that wait.
    pub staged: Mutex<Staged>,
    /// Whether there are any.
    pub has_staged: AtomicBool,
    /// Whether a handshake was requested from the control thread and is not finished.
    pub is_handshake_wanted: AtomicBool,
    /// Smallest segment size that the path refused to cut; [`usize::MAX`] if none.
    pub refused_segment: AtomicUsize,
    data_sent_ms: AtomicU64,
    any_sent_ms: AtomicU64,
    data_received_ms: AtomicU64,
    any_received_ms: AtomicU64,
    rx_bytes: AtomicU64,
    tx_bytes: AtomicU64,
    received_data: AtomicU64,
    /// Packets to the peer and datagrams from it that did not pass.
    pub errors: AtomicU64,
}

impl Peer {
    /// A peer without sessions. `turn` is [`Turn::Fresh`] on a device that takes over from another.
    #[must_use]
    pub fn new(slot: Slot, key: PublicKey, turn: Turn) -> Self {
        let state = PathState {
            outward: turn,
            inward: turn,
            ..PathState::default()
        };
        Self {
            slot,
            key,
            epoch: AtomicU32::new(1),
            state: Mutex::new(state),
            staged: Mutex::default(),
            has_staged: AtomicBool::new(false),
            is_handshake_wanted: AtomicBool::new(false),
            refused_segment: AtomicUsize::new(usize::MAX),
            data_sent_ms: AtomicU64::new(0),
            any_sent_ms: AtomicU64::new(0),
            data_received_ms: AtomicU64::new(0),
            any_received_ms: AtomicU64::new(0),
            rx_bytes: AtomicU64::new(0),
            tx_bytes: AtomicU64::new(0),
            received_data: AtomicU64::new(0),
            errors: AtomicU64::new(0),
        }
    }

    /// A number that grows whenever sessions or endpoint change.
    #[must_use]
    #[inline]
    pub fn epoch(&self) -> u32 {
        self.epoch.load(Ordering::Acquire)
    }

    /// Reads sessions and endpoint.
    pub fn read<T>(&self, read: impl FnOnce(&PathState) -> T) -> T {
        read(&self.state.lock())
    }

    /// Changes sessions or endpoint.
    pub fn change<T>(&self, change: impl FnOnce(&mut PathState) -> T) -> T {
        let mut state = self.state.lock();
        let result = change(&mut state);
        // With a new endpoint or key, sizes that the old path refused may pass.
        self.refused_segment.store(usize::MAX, Ordering::Relaxed);
        self.epoch.fetch_add(1, Ordering::Release);
        result
    }

    /// Forgets the local address for `endpoint`, because this machine no longer has it.
    pub fn forget_local(&self, endpoint: Endpoint) {
        self.change(|state| {
            if state.endpoint == Some(endpoint) {
                state.endpoint = Some(endpoint.without_local());
            }
        });
    }

    /// Nothing is held any more.
    pub fn open(&self, way: Way) {
        self.change(|state| *state.turn(way) = Turn::Open);
    }

    /// Records that `bytes` were sent in a session. `is_data` means more than a keepalive.
    #[inline]
    pub fn note_sent(&self, now_ms: u64, bytes: usize, is_data: bool) {
        self.any_sent_ms.store(now_ms, Ordering::Relaxed);
        if is_data {
            self.data_sent_ms.store(now_ms, Ordering::Relaxed);
        }
        self.tx_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    /// Records that `bytes` of authentic messages were received.
    #[inline]
    pub fn note_received(&self, now_ms: u64, bytes: usize, is_data: bool) {
        self.any_received_ms.store(now_ms, Ordering::Relaxed);
        if is_data {
            self.data_received_ms.store(now_ms, Ordering::Relaxed);
            self.received_data.fetch_add(1, Ordering::Relaxed);
        }
        self.rx_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    /// For the timers.
    #[must_use]
    pub fn activity(&self) -> Activity {
        let read = |time: &AtomicU64| Duration::from_millis(time.load(Ordering::Relaxed));
        Activity {
            data_sent: read(&self.data_sent_ms),
            any_sent: read(&self.any_sent_ms),
            data_received: read(&self.data_received_ms),
            any_received: read(&self.any_received_ms),
        }
    }

    /// Number of times that packets arrived, without keepalives and handshakes.
    #[must_use]
    pub fn received_data(&self) -> u64 {
        self.received_data.load(Ordering::Relaxed)
    }

    /// Bytes received and sent.
    #[must_use]
    pub fn bytes(&self) -> (u64, u64) {
        (
            self.rx_bytes.load(Ordering::Relaxed),
            self.tx_bytes.load(Ordering::Relaxed),
        )
    }
}

/// The session to seal with, and the endpoint. Workers remember this until the peer changes.
#[derive(Clone, Debug)]
pub struct Route {
    /// The peer.
    pub peer: Arc<Peer>,
    /// The session that seals messages.
    pub session: Option<Cipher>,
    /// The peer's endpoint, if known.
    pub endpoint: Option<Endpoint>,
    /// Whether packets may have to be held.
    pub is_held: bool,
    epoch: u32,
}

impl Route {
    /// Looks a peer up.
    #[must_use]
    pub fn new(peer: &Arc<Peer>) -> Self {
        // Read the epoch first. Then a later change makes the route stale at worst.
        let epoch = peer.epoch();
        let (session, endpoint, turn) =
            peer.read(|state| (state.sealing(), state.endpoint, state.outward));
        Self {
            peer: Arc::clone(peer),
            session,
            endpoint,
            is_held: turn != Turn::Open,
            epoch,
        }
    }

    /// Whether the peer is still unchanged.
    #[must_use]
    #[inline]
    pub fn is_fresh(&self) -> bool {
        self.epoch == self.peer.epoch()
    }
}

//! A peer as the data path sees it: its sessions, its endpoint, waiting packets and counters.
//!
//! Sessions and endpoint are behind a lock. Workers take it only when the peer's epoch has changed.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use clustermesh_encryption_core::endpoint::Endpoint;
use clustermesh_encryption_core::key::PublicKey;
use parking_lot::Mutex;

use super::tunnel::Tunnel;
use super::turn::{HeldBytes, Turn, Way};

/// Packets that wait for a handshake with one peer. Past it, the oldest is dropped.
pub const STAGED_PACKETS_MAX: usize = 128;
/// Their bytes.
pub const STAGED_BYTES_MAX: usize = 1 << 20;

/// Number of a peer within a device. Numbers of removed peers are reused.
pub type Slot = u32;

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
}

/// Sessions and endpoint of a peer.
#[derive(Debug, Default)]
pub struct PathState {
    /// Seals and opens its messages, from the first handshake on.
    pub tunnel: Option<Arc<Mutex<Tunnel>>>,
    /// The tunnel had a session for sending when the control thread last looked.
    pub can_seal: bool,
    /// The peer's endpoint, if known.
    pub endpoint: Option<Endpoint>,
    /// Whether packets to it are held.
    pub outward: Turn,
    /// Whether packets from it are held.
    pub inward: Turn,
}

impl PathState {
    /// The tunnel, if it has a session for sending.
    #[must_use]
    pub fn sealing(&self) -> Option<Arc<Mutex<Tunnel>>> {
        self.tunnel.clone().filter(|_| self.can_seal)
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
    sent_ms: AtomicU64,
    received_ms: AtomicU64,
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
            sent_ms: AtomicU64::new(0),
            received_ms: AtomicU64::new(0),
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

    /// Records that `bytes` were sent.
    #[inline]
    pub fn note_sent(&self, now_ms: u64, bytes: usize) {
        self.sent_ms.store(now_ms, Ordering::Relaxed);
        self.tx_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    /// Records that `bytes` of authentic messages were received. `is_data` means more than keepalives and handshakes.
    #[inline]
    pub fn note_received(&self, now_ms: u64, bytes: usize, is_data: bool) {
        self.received_ms.store(now_ms, Ordering::Relaxed);
        if is_data {
            self.received_data.fetch_add(1, Ordering::Relaxed);
        }
        self.rx_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    /// Time of its last authentic message, since the device started; zero: never.
    #[must_use]
    pub fn last_received(&self) -> Duration {
        Duration::from_millis(self.received_ms.load(Ordering::Relaxed))
    }

    /// Time of the last message in either direction.
    #[must_use]
    pub fn last_active(&self) -> Duration {
        Duration::from_millis(self.sent_ms.load(Ordering::Relaxed)).max(self.last_received())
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

/// The tunnel to seal with, and the endpoint. Workers remember this until the peer changes.
#[derive(Clone, Debug)]
pub struct Route {
    /// The peer.
    pub peer: Arc<Peer>,
    /// Its tunnel, if that has a session for sending.
    pub tunnel: Option<Arc<Mutex<Tunnel>>>,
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
        let (tunnel, endpoint, turn) =
            peer.read(|state| (state.sealing(), state.endpoint, state.outward));
        Self {
            peer: Arc::clone(peer),
            tunnel,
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

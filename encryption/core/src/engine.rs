//! Handshakes and timers of all peers (the paper, 6), as a state machine: messages and time in, messages and keys out.
//!
//! The data path reports in [`Activity`] when it last sent and received. [`Engine::tick`] evaluates that, so no packet has
//! to arm a timer. A tick every [`TICK`] keeps all timers within their tolerance.

use std::collections::{BTreeSet, HashMap};
use std::time::Duration;

use zeroize::Zeroizing;

use crate::endpoint::Endpoint;
use crate::key::{KEY_BYTES, PresharedKey, PrivateKey, PublicKey};
use crate::message::{COOKIE_REPLY_BYTES, INITIATION_BYTES, RESPONSE_BYTES, word};
use crate::noise::{Initiator, NoiseError, Responder, Seed, TIMESTAMP_BYTES};

mod peer;
mod sessions;

use peer::{Due, Initiation, Peer};
pub use sessions::Sessions;

/// How often to call [`Engine::tick`].
pub const TICK: Duration = Duration::from_millis(100);
/// First keepalives in one tick. If all were sent at once, the answers of many peers would look like a flood.
pub const GREETINGS_PER_TICK_MAX: usize = 10;
/// Time after which an unanswered initiation is repeated, plus a random delay.
pub const REKEY_TIMEOUT: Duration = Duration::from_secs(5);
/// Time after which unanswered data gets an empty message as an answer.
pub const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(10);
/// Initiations before a peer is given up (90 s).
pub const HANDSHAKE_ATTEMPTS_MAX: u32 = 18;
/// Shortest accepted interval between two initiations of one peer (50 a second).
pub const INITIATION_INTERVAL_MIN: Duration = Duration::from_millis(20);
/// Largest random delay of a retry, milliseconds.
const JITTER_MS_MAX: u64 = 333;
/// Bits of a session's index that count within a peer.
pub const INDEX_COUNTER_BITS: u32 = 8;
/// Seconds between TAI64 and the Unix epoch's label (the leap seconds before 1972 are all that is counted).
const TAI64_UNIX_EPOCH: u64 = 0x4000_0000_0000_000a;

/// Fills a slice with random bytes.
pub type Random<'a> = &'a mut dyn FnMut(&mut [u8]);

/// Number of a peer within a device. Numbers of removed peers are reused.
pub type Slot = u32;

/// Now, by both clocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Now {
    /// Time since the device started. Never goes back.
    pub monotonic: Duration,
    /// Since the Unix epoch; may jump.
    pub wall: Duration,
}

/// Times of the data path's last actions, on the monotonic clock; zero: never.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Activity {
    /// Sent a packet.
    pub data_sent: Duration,
    /// Sent any sealed message or handshake message.
    pub any_sent: Duration,
    /// Received a packet.
    pub data_received: Duration,
    /// Received any authentic message.
    pub any_received: Duration,
}

/// An action for the device to carry out.
#[derive(Debug)]
pub enum Output {
    /// Send a handshake message.
    Send {
        /// The receiver.
        slot: Slot,
        /// Destination: the source of the message that is answered, otherwise the peer's endpoint.
        to: Option<Endpoint>,
        /// The datagram.
        datagram: Vec<u8>,
    },
    /// The peer does not answer. The machine's routes may know a better local address.
    Unheard {
        /// The peer.
        slot: Slot,
    },
    /// An authentic message of the peer came from this endpoint.
    Heard {
        /// The sender.
        slot: Slot,
        /// The endpoint.
        from: Endpoint,
    },
    /// These sessions open messages from now on. The first one that seals is in use.
    Sessions {
        /// The peer.
        slot: Slot,
        /// The sessions.
        sessions: Sessions,
    },
    /// A session for sealing exists: send waiting packets.
    Flush {
        /// The peer.
        slot: Slot,
        /// If nothing waits, send an empty message. The peer sends nothing before it has heard from us.
        confirm: bool,
    },
    /// Send an empty message.
    Keepalive {
        /// The receiver.
        slot: Slot,
    },
    /// The peer does not answer: drop waiting packets.
    GiveUp {
        /// The peer.
        slot: Slot,
    },
}

/// Why a handshake message gets no answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum HandshakeError {
    /// The device has no private key.
    #[error("the device has no private key")]
    NoPrivateKey,
    /// Not a peer of ours.
    #[error("{0} is no peer of this device")]
    UnknownPeer(PublicKey),
    /// No handshake with this index is in progress.
    #[error("no handshake with this index is under way")]
    UnknownIndex,
    /// A replay, or the peer's clock went back.
    #[error("the initiation of {0} is not newer than the last one")]
    NotNewer(PublicKey),
    /// Too fast.
    #[error("{0} sends initiations faster than every {INITIATION_INTERVAL_MIN:?}")]
    TooFast(PublicKey),
    /// The handshake library refused it.
    #[error(transparent)]
    Noise(#[from] NoiseError),
    /// A cookie that does not belong to our last message.
    #[error("the cookie is not authentic")]
    BadCookie,
}

/// The handshakes of one device.
#[derive(Debug)]
pub struct Engine {
    private_key: Option<PrivateKey>,
    public_key: Option<PublicKey>,
    peers: Vec<Option<Peer>>,
    /// Empty places among them.
    free: Vec<usize>,
    slots: HashMap<PublicKey, Slot>,
    /// The peers that may have a running timer. In a large mesh, most have none.
    awake: BTreeSet<Slot>,
    /// Hides the order of indices from others.
    index_mask: u32,
    last_timestamp: Duration,
}

impl Engine {
    /// An engine without key and peers.
    pub fn new(random: Random<'_>) -> Self {
        let mut mask = [0; 4];
        random(&mut mask);
        Self {
            private_key: None,
            public_key: None,
            peers: Vec::new(),
            free: Vec::new(),
            slots: HashMap::new(),
            awake: BTreeSet::new(),
            index_mask: u32::from_le_bytes(mask),
            last_timestamp: Duration::ZERO,
        }
    }

    /// The slot of the peer that the session with this index belongs to, if it is one of ours.
    #[must_use]
    #[inline]
    pub const fn slot_of_index(index_mask: u32, index: u32) -> Slot {
        (index ^ index_mask) >> INDEX_COUNTER_BITS
    }

    /// For [`Self::slot_of_index`].
    #[must_use]
    pub const fn index_mask(&self) -> u32 {
        self.index_mask
    }

    /// Sets or removes our key. All sessions end.
    pub fn set_private_key(&mut self, key: Option<PrivateKey>, out: &mut Vec<Output>) {
        if self.private_key == key {
            return;
        }
        self.public_key = key.as_ref().map(PrivateKey::public);
        self.private_key = key;
        for (slot, peer) in (0..).zip(self.peers.iter_mut()) {
            if let Some(peer) = peer {
                // Somebody still waits for the result of this handshake.
                peer.is_initiation_wanted |= peer.initiation.take().is_some();
                peer.sessions = Sessions::default();
                let sessions = Sessions::default();
                out.push(Output::Sessions { slot, sessions });
            }
        }
    }

    /// Adds a peer, or returns the slot of an existing one.
    pub fn add_peer(&mut self, key: PublicKey, random: Random<'_>) -> Slot {
        if let Some(slot) = self.slots.get(&key) {
            return *slot;
        }
        let mut counter = [0; 4];
        random(&mut counter);
        let peer = Peer::new(key, u32::from_le_bytes(counter));
        let place = self.free.pop().unwrap_or_else(|| {
            self.peers.push(None);
            self.peers.len() - 1
        });
        self.peers[place] = Some(peer);
        let slot = Slot::try_from(place).unwrap_or(Slot::MAX);
        self.slots.insert(key, slot);
        slot
    }

    /// Removes a peer with all its keys. Returns its slot.
    pub fn remove_peer(&mut self, key: &PublicKey) -> Option<Slot> {
        let slot = self.slots.remove(key)?;
        let place = slot as usize;
        if let Some(peer) = self.peers.get_mut(place) {
            *peer = None;
            self.free.push(place);
        }
        Some(slot)
    }

    /// Sets the preshared key for the next handshake and the keepalive interval. If keepalives were off, one is sent now.
    pub fn set_peer(
        &mut self,
        slot: Slot,
        preshared_key: Option<PresharedKey>,
        keepalive: Option<Duration>,
    ) {
        if let Some(peer) = self.peer_mut(slot) {
            peer.preshared_key = preshared_key;
            peer.is_keepalive_due |= keepalive.is_some() && peer.keepalive.is_none();
            peer.keepalive = keepalive;
        }
    }

    /// The slot of a peer.
    #[must_use]
    pub fn slot(&self, key: &PublicKey) -> Option<Slot> {
        self.slots.get(key).copied()
    }

    /// Time of the last finished handshake with a peer, since the Unix epoch.
    #[must_use]
    pub fn last_handshake(&self, slot: Slot) -> Option<Duration> {
        self.peers.get(slot as usize)?.as_ref()?.last_handshake
    }

    /// Number of finished handshakes with a peer.
    #[must_use]
    pub fn handshakes(&self, slot: Slot) -> u64 {
        let peer = self.peers.get(slot as usize).and_then(Option::as_ref);
        peer.map_or(0, |peer| peer.handshakes)
    }

    fn peer_mut(&mut self, slot: Slot) -> Option<&mut Peer> {
        let peer = self.peers.get_mut(slot as usize)?.as_mut()?;
        self.awake.insert(slot);
        Some(peer)
    }

    /// Reports that a packet for the peer waits without a session. Starts a handshake, unless one is in progress.
    pub fn wanted(&mut self, slot: Slot, now: Now, random: Random<'_>, out: &mut Vec<Output>) {
        let Some(peer) = self.peer_mut(slot) else {
            return;
        };
        if peer.sessions.current.is_some() {
            // A session was created meanwhile.
            out.push(Output::Flush {
                slot,
                confirm: false,
            });
        } else if let Some(initiation) = &mut peer.initiation {
            // Somebody still waits, so attempts count from now.
            initiation.attempts = initiation.attempts.min(1);
        } else {
            self.initiate(slot, 0, now, random, out);
        }
    }

    fn initiate(
        &mut self,
        slot: Slot,
        attempts: u32,
        now: Now,
        random: Random<'_>,
        out: &mut Vec<Output>,
    ) {
        let timestamp = self.timestamp(now.wall);
        let (index_mask, private_key) = (self.index_mask, self.private_key.clone());
        let Some(peer) = self.peer_mut(slot) else {
            return;
        };
        // It is not possible yet. A later tick tries again.
        peer.is_initiation_wanted = true;
        let Some(private_key) = private_key else {
            return;
        };
        let is_early = peer
            .last_initiation_sent
            .is_some_and(|sent| now.monotonic < sent + REKEY_TIMEOUT);
        if is_early {
            return;
        }
        let index = peer.next_index(slot, index_mask);
        let begun = Initiator::begin(
            &private_key,
            &peer.key,
            peer.preshared_key.as_ref(),
            index,
            &timestamp,
            seed(random),
        );
        // Keys of 32 bytes are always usable.
        let Ok((noise, mut datagram)) = begun else {
            return;
        };
        peer.stamper.stamp(&mut datagram, now.monotonic);
        peer.is_initiation_wanted = false;
        peer.last_initiation_sent = Some(now.monotonic);
        peer.initiation = Some(Initiation {
            noise,
            attempts: attempts + 1,
            retry_at: now.monotonic + REKEY_TIMEOUT + jitter(random),
        });
        out.push(Output::Send {
            slot,
            to: None,
            datagram: datagram.to_vec(),
        });
    }

    /// TAI64N of the current time, but always newer than the last one, even if the clock goes back.
    fn timestamp(&mut self, wall: Duration) -> [u8; TIMESTAMP_BYTES] {
        self.last_timestamp = wall.max(self.last_timestamp + Duration::from_nanos(1));
        let mut stamp = [0; TIMESTAMP_BYTES];
        let seconds = TAI64_UNIX_EPOCH.wrapping_add(self.last_timestamp.as_secs());
        stamp[..8].copy_from_slice(&seconds.to_be_bytes());
        stamp[8..].copy_from_slice(&self.last_timestamp.subsec_nanos().to_be_bytes());
        stamp
    }

    /// Processes an initiation whose first authentication code is valid.
    ///
    /// # Errors
    /// When it is not answered.
    pub fn take_initiation(
        &mut self,
        message: &[u8; INITIATION_BYTES],
        from: Endpoint,
        now: Now,
        random: Random<'_>,
        out: &mut Vec<Output>,
    ) -> Result<Slot, HandshakeError> {
        let private_key = self
            .private_key
            .as_ref()
            .ok_or(HandshakeError::NoPrivateKey)?;
        let responder = Responder::read(private_key, message, seed(random))?;
        let key = *responder.peer();
        let unknown = HandshakeError::UnknownPeer(key);
        let slot = *self.slots.get(&key).ok_or(unknown)?;
        let (index_mask, own) = (self.index_mask, self.public_key);
        let peer = self.peer_mut(slot).ok_or(unknown)?;
        if *responder.timestamp() <= peer.newest_timestamp {
            // The timestamp is older than the last one. Either the peer has restarted with an earlier clock, or somebody
            // repeats an old message. So we start a handshake ourselves: only the real peer can answer it, and its clock
            // does not matter. An attacker causes no more than one handshake per REKEY_TIMEOUT.
            peer.is_initiation_wanted |= *responder.timestamp() < peer.newest_timestamp;
            return Err(HandshakeError::NotNewer(key));
        }
        if peer
            .last_initiation_taken
            .is_some_and(|last| now.monotonic < last + INITIATION_INTERVAL_MIN)
        {
            return Err(HandshakeError::TooFast(key));
        }
        peer.newest_timestamp = *responder.timestamp();
        peer.last_initiation_taken = Some(now.monotonic);
        let index = peer.next_index(slot, index_mask);
        let (keys, mut datagram) = responder.answer(peer.preshared_key.as_ref(), index)?;
        peer.stamper.stamp(&mut datagram, now.monotonic);
        peer.last_response_index = Some(index);
        peer.install(&keys, own, now);
        out.push(Output::Sessions {
            slot,
            sessions: peer.sessions.clone(),
        });
        out.push(Output::Heard { slot, from });
        out.push(Output::Send {
            slot,
            to: Some(from),
            datagram: datagram.to_vec(),
        });
        Ok(slot)
    }

    /// Processes a response whose first authentication code is valid.
    ///
    /// # Errors
    /// When it belongs to no handshake of ours.
    pub fn take_response(
        &mut self,
        message: &[u8; RESPONSE_BYTES],
        from: Endpoint,
        now: Now,
        out: &mut Vec<Output>,
    ) -> Result<Slot, HandshakeError> {
        let index = word(message, 8).ok_or(HandshakeError::UnknownIndex)?;
        let slot = Self::slot_of_index(self.index_mask, index);
        let own = self.public_key;
        let peer = self.peer_mut(slot).ok_or(HandshakeError::UnknownIndex)?;
        let initiation = peer
            .initiation
            .as_mut()
            .filter(|initiation| initiation.noise.local_index() == index)
            .ok_or(HandshakeError::UnknownIndex)?;
        let keys = initiation.noise.finish(message)?;
        peer.initiation = None;
        peer.is_initiation_wanted = false;
        peer.install(&keys, own, now);
        peer.note_handshake(now);
        out.push(Output::Sessions {
            slot,
            sessions: peer.sessions.clone(),
        });
        out.push(Output::Heard { slot, from });
        out.push(Output::Flush {
            slot,
            confirm: true,
        });
        Ok(slot)
    }

    /// Stores the cookie of a peer under load, for the next retry.
    ///
    /// # Errors
    /// When it does not answer our last message.
    pub fn take_cookie(
        &mut self,
        message: &[u8; COOKIE_REPLY_BYTES],
        now: Now,
    ) -> Result<Slot, HandshakeError> {
        let index = word(message, 4).ok_or(HandshakeError::UnknownIndex)?;
        let slot = Self::slot_of_index(self.index_mask, index);
        let peer = self.peer_mut(slot).ok_or(HandshakeError::UnknownIndex)?;
        let initiation = peer.initiation.as_ref();
        let is_ours = initiation.map(|initiation| initiation.noise.local_index()) == Some(index)
            || peer.last_response_index == Some(index);
        if !is_ours {
            return Err(HandshakeError::UnknownIndex);
        }
        if peer.stamper.take_cookie(message, now.monotonic) {
            Ok(slot)
        } else {
            Err(HandshakeError::BadCookie)
        }
    }

    /// Checks all running timers.
    pub fn tick(
        &mut self,
        now: Now,
        activity: impl Fn(Slot) -> Activity,
        random: Random<'_>,
        out: &mut Vec<Output>,
    ) {
        if self.private_key.is_none() {
            return;
        }
        let mut greetings = GREETINGS_PER_TICK_MAX;
        let mut next = 0;
        while let Some(&slot) = self.awake.range(next..).next() {
            next = slot + 1;
            let Some(peer) = self.peer_mut(slot).filter(|peer| !peer.is_idle()) else {
                self.awake.remove(&slot);
                continue;
            };
            match peer.due(slot, now, activity(slot), &mut greetings, out) {
                Due::Nothing => {}
                Due::Initiation { attempts } => self.initiate(slot, attempts, now, random, out),
                Due::Keepalive => out.push(Output::Keepalive { slot }),
            }
        }
    }
}

fn seed(random: Random<'_>) -> Seed {
    let mut bytes = Zeroizing::new([0; KEY_BYTES]);
    random(&mut bytes[..]);
    bytes
}

fn jitter(random: Random<'_>) -> Duration {
    let mut bytes = [0; 8];
    random(&mut bytes);
    Duration::from_millis(u64::from_le_bytes(bytes) % (JITTER_MS_MAX + 1))
}

#[cfg(test)]
mod tests;

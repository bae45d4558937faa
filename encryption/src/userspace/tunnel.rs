//! One peer's handshakes, sessions, timers and replay windows: boringtun's `Tunn`, behind the checks that it lacks.
//!
//! `Tunn` panics if a buffer is too small, queues packets while it has no session, and accepts any message counter. It also
//! seals with whatever session is at the current place of its ring. Every eighth response puts a session there that the peer may
//! never have received. A path that works in one direction only would then look like a finished handshake.

use std::fmt;

use boringtun::noise::errors::WireGuardError;
use boringtun::noise::{Tunn, TunnResult};
use clustermesh_encryption_core::message::{
    INITIATION_BYTES, Message, RESPONSE_BYTES, TRANSPORT_OVERHEAD_BYTES, parse, word,
};

use super::window::Window;

/// Room for any packet. boringtun works only from one buffer into another.
pub const SCRATCH_BYTES: usize = 65 << 10;
/// Places in the ring of a `Tunn`. A session's place is its index modulo this.
const SESSIONS: usize = 8;
/// The first counter that is refused (the paper, 6.1). At the end of the range, the replay window of a `Tunn` overflows.
const REJECT_AFTER_MESSAGES: u64 = u64::MAX - (1 << 13);

/// Why a transport message is dropped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unopened {
    /// Its session has ended, or never existed.
    UnknownSession,
    /// It was seen before, or is more than 1,023 messages late.
    Replayed,
    /// Its tag is wrong.
    NotAuthentic,
    /// It is no transport message, or holds no IP packet.
    Malformed,
}

/// boringtun's state for one peer. Lock it before the peer's `PathState`.
pub struct Tunnel {
    tunn: Tunn,
    /// Index of the last session that the peer is known to have, while it lasts.
    confirmed: Option<u32>,
    /// Indices of the sessions of our responses, by place, until the peer uses them.
    unconfirmed: [Option<u32>; SESSIONS],
    /// A handshake has finished since the control thread last looked.
    pub(super) is_renewed: bool,
    pub(super) window: Window,
}

impl fmt::Debug for Tunnel {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("Tunnel")
    }
}

const fn place(index: u32) -> usize {
    index as usize % SESSIONS
}

fn to_network(result: TunnResult<'_>) -> Option<Vec<u8>> {
    match result {
        TunnResult::WriteToNetwork(datagram) => Some(datagram.to_vec()),
        _ => None,
    }
}

impl Tunnel {
    pub(super) fn new(tunn: Tunn) -> Self {
        Self {
            tunn,
            confirmed: None,
            unconfirmed: [None; SESSIONS],
            is_renewed: false,
            window: Window::default(),
        }
    }

    pub(super) const fn can_seal(&self) -> bool {
        self.confirmed.is_some()
    }

    /// Whether it has no session, no handshake and no running timer.
    pub(super) fn is_expired(&self) -> bool {
        self.tunn.is_expired()
    }

    /// Fills `datagram` with the message for a padded packet. Returns false without a session, or if the lengths do not match.
    #[inline]
    pub fn seal(&mut self, packet: &[u8], datagram: &mut [u8]) -> bool {
        self.can_seal()
            && datagram.len() == packet.len() + TRANSPORT_OVERHEAD_BYTES
            && matches!(
                self.tunn.encapsulate(packet, datagram),
                TunnResult::WriteToNetwork(_)
            )
    }

    /// Opens a transport message into `room`, which must be as long. Returns the packet's length; a keepalive has 0.
    ///
    /// # Errors
    /// When the message is dropped.
    #[inline]
    pub fn open(&mut self, datagram: &[u8], room: &mut [u8]) -> Result<usize, Unopened> {
        let index = match parse(datagram) {
            Ok(Message::Transport { receiver, counter })
                if counter < REJECT_AFTER_MESSAGES && datagram.len() <= room.len() =>
            {
                receiver
            }
            _ => return Err(Unopened::Malformed),
        };
        let length = match self.tunn.decapsulate(None, datagram, room) {
            TunnResult::Done => 0,
            TunnResult::WriteToTunnelV4(packet, _) | TunnResult::WriteToTunnelV6(packet, _) => {
                packet.len()
            }
            TunnResult::Err(WireGuardError::NoCurrentSession | WireGuardError::WrongIndex) => {
                return Err(Unopened::UnknownSession);
            }
            TunnResult::Err(WireGuardError::DuplicateCounter | WireGuardError::InvalidCounter) => {
                return Err(Unopened::Replayed);
            }
            TunnResult::Err(WireGuardError::InvalidAeadTag) => return Err(Unopened::NotAuthentic),
            TunnResult::Err(_) | TunnResult::WriteToNetwork(_) => return Err(Unopened::Malformed),
        };
        if self.unconfirmed[place(index)] == Some(index) {
            self.confirm(index);
        }
        Ok(length)
    }

    const fn confirm(&mut self, index: u32) {
        self.unconfirmed[place(index)] = None;
        (self.confirmed, self.is_renewed) = (Some(index), true);
    }

    /// Takes a handshake message. The answer to an initiation is a response, and that to a response is a keepalive.
    pub(super) fn take(&mut self, datagram: &[u8]) -> Result<Option<Vec<u8>>, WireGuardError> {
        let mut room = [0; INITIATION_BYTES];
        let answer = match self.tunn.decapsulate(None, datagram, &mut room) {
            TunnResult::Err(error) => return Err(error),
            other => to_network(other),
        };
        if datagram.len() == RESPONSE_BYTES {
            if let Some(index) = word(datagram, 8) {
                self.confirm(index);
            }
        } else if let Some(index) = answer.as_deref().and_then(|response| word(response, 4)) {
            self.unconfirmed[place(index)] = Some(index);
            self.confirmed.take_if(|old| place(*old) == place(index));
        }
        Ok(answer)
    }

    /// An initiation, unless a handshake is in progress.
    pub(super) fn initiate(&mut self) -> Option<Vec<u8>> {
        let mut room = [0; INITIATION_BYTES];
        to_network(self.tunn.format_handshake_initiation(&mut room, false))
    }

    /// Runs the timers. Returns an initiation or a keepalive if one is due.
    pub(super) fn tick(&mut self) -> Option<Vec<u8>> {
        let mut room = [0; INITIATION_BYTES];
        let due = to_network(self.tunn.update_timers(&mut room));
        if self.tunn.time_since_last_handshake().is_none() {
            self.confirmed = None;
        }
        due
    }
}

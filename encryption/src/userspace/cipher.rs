//! The workers' view of an engine: the code that seals and opens transport messages.

use std::fmt;
use std::sync::Arc;

use boringtun::noise::errors::WireGuardError;
use boringtun::noise::{Tunn, TunnResult};
use clustermesh_encryption_core::message::{TAG_BYTES, TRANSPORT_HEADER_BYTES};
use clustermesh_encryption_core::session::{self, Session, SessionError};
use parking_lot::{Mutex, MutexGuard};

/// Room for any packet. boringtun works only from one buffer into another, and panics if that is too small.
pub(super) const SCRATCH_BYTES: usize = 65 << 10;

/// boringtun's state for one peer. Lock it before the peer's `PathState`.
pub struct Tunnel {
    pub(super) tunn: Tunn,
    /// Without a session, `Tunn` would queue a packet and write a handshake in its place.
    pub(super) can_seal: bool,
    /// The session of our last response, until the peer uses it.
    pub(super) unconfirmed: Option<u32>,
    /// A handshake has finished since the control thread last looked.
    pub(super) is_renewed: bool,
}

impl fmt::Debug for Tunnel {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("Tunnel")
    }
}

/// The keys for one peer's transport messages.
#[derive(Clone, Debug)]
pub enum Cipher {
    /// One session of our engine.
    Own(Arc<Session>),
    /// All sessions of boringtun.
    Boringtun(Arc<Mutex<Tunnel>>),
}

impl Cipher {
    /// Begins to seal `count` messages; `None` if a handshake is needed first.
    #[inline]
    pub(super) fn sealer(&self, count: usize) -> Option<Sealer<'_>> {
        Some(match self {
            Self::Own(session) => Sealer::Own(session, session.reserve(count as u64).ok()?),
            Self::Boringtun(tunnel) => {
                Sealer::Boringtun(Some(tunnel.lock()).filter(|of| of.can_seal)?)
            }
        })
    }

    #[inline]
    pub(super) fn opener(&self) -> Opener<'_> {
        match self {
            Self::Own(session) => Opener::Own(session.opener()),
            Self::Boringtun(tunnel) => Opener::Boringtun(tunnel.lock()),
        }
    }

    /// Records an authentic message of the session `index`. Returns true if that finishes a handshake.
    pub(super) fn confirm(&self, index: u32) -> bool {
        match self {
            Self::Own(session) => session.confirm(),
            Self::Boringtun(tunnel) => {
                let mut tunnel = tunnel.lock();
                let is_first = tunnel.unconfirmed.take_if(|of| *of == index).is_some();
                tunnel.is_renewed |= is_first;
                is_first
            }
        }
    }
}

pub(super) enum Sealer<'a> {
    /// With the next counter.
    Own(&'a Session, u64),
    Boringtun(MutexGuard<'a, Tunnel>),
}

impl Sealer<'_> {
    /// Fills `datagram` with one message. `write` supplies the padded packet.
    #[inline]
    pub(super) fn seal(
        &mut self,
        datagram: &mut [u8],
        scratch: &mut [u8],
        write: impl FnOnce(&mut [u8]) -> bool,
    ) -> bool {
        let packet = TRANSPORT_HEADER_BYTES..datagram.len() - TAG_BYTES;
        match self {
            Self::Own(session, next) => {
                *next += 1;
                write(&mut datagram[packet]) && session.seal(*next - 1, datagram).is_ok()
            }
            Self::Boringtun(tunnel) => scratch.get_mut(..packet.len()).is_some_and(|packet| {
                write(packet)
                    && matches!(
                        tunnel.tunn.encapsulate(packet, datagram),
                        TunnResult::WriteToNetwork(_)
                    )
            }),
        }
    }
}

/// Why a transport message is dropped.
pub(super) enum Unopened {
    UnknownSession,
    Replayed,
    NotAuthentic,
    Malformed,
}

pub(super) enum Opener<'a> {
    Own(session::Opener<'a>),
    Boringtun(MutexGuard<'a, Tunnel>),
}

impl Opener<'_> {
    /// As [`session::Opener::open`].
    #[inline]
    pub(super) fn open(
        &mut self,
        counter: u64,
        datagram: &mut [u8],
        scratch: &mut [u8],
    ) -> Result<usize, Unopened> {
        match self {
            Self::Own(opener) => opener.open(counter, datagram).map_err(|error| match error {
                SessionError::Replay(_) => Unopened::Replayed,
                _ => Unopened::NotAuthentic,
            }),
            Self::Boringtun(_) if datagram.len() > scratch.len() => Err(Unopened::Malformed),
            Self::Boringtun(tunnel) => match tunnel.tunn.decapsulate(None, datagram, scratch) {
                TunnResult::Done => Ok(0),
                TunnResult::WriteToTunnelV4(packet, _) | TunnResult::WriteToTunnelV6(packet, _) => {
                    datagram[TRANSPORT_HEADER_BYTES..][..packet.len()].copy_from_slice(packet);
                    Ok(packet.len())
                }
                TunnResult::Err(WireGuardError::NoCurrentSession | WireGuardError::WrongIndex) => {
                    Err(Unopened::UnknownSession)
                }
                TunnResult::Err(
                    WireGuardError::DuplicateCounter | WireGuardError::InvalidCounter,
                ) => Err(Unopened::Replayed),
                TunnResult::Err(WireGuardError::InvalidAeadTag) => Err(Unopened::NotAuthentic),
                TunnResult::Err(_) | TunnResult::WriteToNetwork(_) => Err(Unopened::Malformed),
            },
        }
    }
}

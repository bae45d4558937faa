//! Probes between two nodes. They travel on the ports and paths of WireGuard, whose devices ignore them.
//!
//! Their key comes from the two WireGuard keys. So neither a relay nor another host at the same private address can answer.
//!
//! ```text
//! kind 1 │ zero 3 │ sender 8 │ zero 4 │ time 8 │ public endpoint 18 │ version 1 │ padding │ HMAC-SHA256 32
//! ```
//!
//! The zeros stand where a WireGuard transport message has them, so a relay labels both alike.

use std::net::SocketAddr;
use std::time::Duration;

use ring::hmac::{self, HMAC_SHA256};
use serde::{Deserialize, Serialize};
use x25519_dalek::{PublicKey, StaticSecret};

use crate::wire::{MAC_BYTES, PING, PONG, decode_address, encode_address};

/// The largest UDP payload on the internet.
pub const PROBE_BYTES_MAX: usize = 1_472;

/// A node of 0.3.0 probes with every [shape](crate::shape) only if the answers have this version.
const VERSION: u8 = 1;

/// Names the sender to the receiver, and to nobody else.
pub type Sender = [u8; 8];

/// The keys of a pair of devices, one for each direction. They reveal nothing of the WireGuard keys.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Keys {
    send: Vec<u8>,
    receive: Vec<u8>,
}

/// A probe, or its answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Probe {
    /// It is the answer.
    pub is_pong: bool,
    /// The time of the probe, by the clock of the node that asks.
    pub sent: Duration,
    /// The sender's own public endpoint, if it knows one.
    pub public: Option<SocketAddr>,
}

fn sign(key: &[u8], data: &[u8]) -> hmac::Tag {
    hmac::sign(&hmac::Key::new(HMAC_SHA256, key), data)
}

fn sender_with(key: &[u8]) -> Sender {
    let tag = sign(key, b"sender");
    tag.as_ref().first_chunk().copied().unwrap_or_default()
}

/// Returns the claimed sender; `None` if the datagram is no probe.
#[must_use]
pub fn sender_of(datagram: &[u8]) -> Option<Sender> {
    match datagram {
        [PING | PONG, 0, 0, 0, rest @ ..] => rest.first_chunk().copied(),
        _ => None,
    }
}

impl Keys {
    /// Derives them from this device's private key and the other one's public key.
    #[must_use]
    pub fn agree(private: &[u8; 32], other: &[u8; 32]) -> Self {
        let private = StaticSecret::from(*private);
        let shared = private.diffie_hellman(&PublicKey::from(*other));
        let towards = |receiver: &[u8; 32]| {
            let context = [&b"clustermesh path probes v1"[..], &receiver[..]].concat();
            sign(&context, shared.as_bytes()).as_ref().to_vec()
        };
        Self {
            send: towards(other),
            receive: towards(PublicKey::from(&private).as_bytes()),
        }
    }

    /// The sender in the other device's probes.
    #[must_use]
    pub fn other(&self) -> Sender {
        sender_with(&self.receive)
    }

    /// Returns the datagram, padded to `bytes`.
    #[must_use]
    pub fn seal(&self, probe: Probe, bytes: usize) -> Vec<u8> {
        let mut datagram = vec![if probe.is_pong { PONG } else { PING }, 0, 0, 0];
        datagram.extend(sender_with(&self.send));
        datagram.extend([0_u8; 4]);
        let nanos = u64::try_from(probe.sent.as_nanos()).unwrap_or(u64::MAX);
        datagram.extend(nanos.to_be_bytes());
        datagram.extend(encode_address(probe.public));
        datagram.push(VERSION);
        datagram.resize(
            datagram
                .len()
                .max(bytes.min(PROBE_BYTES_MAX).saturating_sub(MAC_BYTES)),
            0,
        );
        let mac = sign(&self.send, &datagram);
        datagram.extend_from_slice(mac.as_ref());
        datagram
    }

    /// Returns `None` unless the other device's node has sealed the datagram.
    #[must_use]
    pub fn open(&self, datagram: &[u8]) -> Option<Probe> {
        let (signed, mac) = datagram.split_last_chunk::<MAC_BYTES>()?;
        let (head, rest) = signed.split_first_chunk::<16>()?;
        let (sent, rest) = rest.split_first_chunk()?;
        let probe = Probe {
            is_pong: head[0] == PONG,
            sent: Duration::from_nanos(u64::from_be_bytes(*sent)),
            public: decode_address(rest.first_chunk()?),
        };
        hmac::verify(&hmac::Key::new(HMAC_SHA256, &self.receive), signed, mac).ok()?;
        Some(probe)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shape::Shape;

    fn keys(own: u8, other: u8) -> Keys {
        let other = PublicKey::from(&StaticSecret::from([other; 32]));
        Keys::agree(&[own; 32], other.as_bytes())
    }

    #[test]
    fn shaped_probes_have_the_sizes_of_wireguard_and_tell_their_version() {
        let probe = Probe {
            is_pong: false,
            sent: Duration::ZERO,
            public: None,
        };
        for (shape, is_pong, asked, bytes) in [
            (Shape::Plain, false, 0, 75),
            (Shape::Handshake, false, 0, 148),
            (Shape::Handshake, true, 148, 92),
            (Shape::Transport, false, 0, 96),
            (Shape::Transport, true, 9_000, PROBE_BYTES_MAX),
        ] {
            let datagram = shape.wrap(is_pong, asked, |bytes| keys(1, 2).seal(probe, bytes));
            let (found, sealed) = Shape::of(&datagram);
            assert_eq!((found, datagram.len()), (shape, bytes));
            assert_eq!(keys(2, 1).open(sealed), Some(probe));
            assert_eq!(sealed[42], VERSION);
        }
    }

    #[test]
    fn only_the_other_device_opens_a_probe_and_only_unchanged() {
        let probe = Probe {
            is_pong: true,
            sent: Duration::from_nanos(7),
            public: Some(([192, 0, 2, 1], 9).into()),
        };
        let (sealed, receiver) = (keys(1, 2).seal(probe, 100), keys(2, 1));
        assert_eq!(sealed.len(), 100);
        assert_eq!(sender_of(&sealed), Some(receiver.other()));
        assert_eq!(receiver.open(&sealed), Some(probe));
        for stranger in [keys(1, 2), keys(3, 1), keys(2, 3)] {
            assert_eq!(stranger.open(&sealed), None);
        }
        for at in 0..sealed.len() {
            let mut changed = sealed.clone();
            changed[at] ^= 1;
            assert_eq!(receiver.open(&changed), None, "{at}");
        }
    }
}

//! Gives probes the headers and sizes of WireGuard's messages, so that a firewall that drops those drops the probes too.
//!
//! ```text
//! WireGuard's type 1 │ zero 3 │ MARKER 4 │ sealed probe
//! ```
//!
//! Devices discard them, as messages of an unknown session or with a wrong MAC.

/// It stands in place of a session's index, and lets the forwarder's socket filter skip real traffic.
pub const MARKER: u32 = 0xd1c3_5e7b;
const HEADER_BYTES: usize = 8;

/// The look of a probe on the wire. A path must pass them in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shape {
    /// No message of WireGuard. Probes through a relay have only this one.
    Plain,
    /// An initiation, or as an answer a response.
    Handshake,
    /// A transport message.
    Transport,
}

impl Shape {
    /// Returns a datagram of `bytes`, as far as this shape allows. `seal` makes a probe of a given size.
    pub fn wrap(self, is_pong: bool, bytes: usize, seal: impl FnOnce(usize) -> Vec<u8>) -> Vec<u8> {
        let (kind, bytes) = match self {
            Self::Plain => return seal(bytes),
            Self::Handshake if is_pong => (2, 92),
            Self::Handshake => (1, 148),
            Self::Transport => (4, bytes.clamp(96, crate::probe::PROBE_BYTES_MAX)),
        };
        let mut datagram: Vec<u8> = vec![kind, 0, 0, 0];
        datagram.extend(MARKER.to_be_bytes());
        datagram.extend(seal(bytes - HEADER_BYTES));
        datagram
    }

    /// Returns the shape of a datagram, and its content.
    #[must_use]
    pub fn of(datagram: &[u8]) -> (Self, &[u8]) {
        let content = datagram
            .get(4..)
            .and_then(|rest| rest.strip_prefix(&MARKER.to_be_bytes()));
        match (datagram, content) {
            ([1 | 2, 0, 0, 0, ..], Some(probe)) => (Self::Handshake, probe),
            ([4, 0, 0, 0, ..], Some(probe)) => (Self::Transport, probe),
            _ => (Self::Plain, datagram),
        }
    }
}

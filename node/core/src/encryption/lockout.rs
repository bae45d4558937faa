//! Finds the peers behind NAT that the kernel's WireGuard may have locked out.
//!
//! It silently refuses a handshake with an earlier timestamp than the peer's last, as after that one's clock was set back. A
//! handshake from our side needs no clock, but cannot find a peer with a new NAT mapping. Only removing the peer clears the timestamp.

use std::collections::BTreeMap;

use crate::records::WireguardKey;

/// No session outlasts this silence.
const SILENT_MS_MAX: u64 = 190_000;
/// A peer answers data within ten seconds. After 15, the kernel itself gives the session up and begins a handshake.
const UNANSWERED_MS_MAX: u64 = 20_000;
/// Fewer bytes may be a response and a keepalive, which get no answer.
const ASKING_BYTES_MIN: u64 = 148;

/// One reading of a peer behind NAT.
#[derive(Clone, Copy, Debug)]
pub struct Reading {
    /// Its key.
    pub key: WireguardKey,
    /// Bytes from it since the device got it.
    pub received_bytes: u64,
    /// Bytes to it.
    pub sent_bytes: u64,
    /// This node sends keepalives to it, so sent bytes prove nothing.
    pub gets_keepalives: bool,
}

#[derive(Debug)]
struct Silence {
    first: Reading,
    due_ms: u64,
}

/// The present silence of each peer.
#[derive(Debug, Default)]
pub struct Lockouts(BTreeMap<WireguardKey, Silence>);

impl Lockouts {
    /// Returns the peers to remove and add again. That clears their counters, so it happens once for each silence.
    pub fn due(&mut self, now_ms: u64, readings: &[Reading]) -> Vec<WireguardKey> {
        let (mut before, mut due) = (std::mem::take(&mut self.0), Vec::new());
        for peer in readings.iter().filter(|peer| peer.received_bytes > 0) {
            let lasting = before
                .remove(&peer.key)
                .filter(|silence| silence.first.received_bytes == peer.received_bytes);
            let mut silence = lasting.unwrap_or(Silence {
                first: *peer,
                due_ms: now_ms + SILENT_MS_MAX,
            });
            if !peer.gets_keepalives
                && peer.sent_bytes.saturating_sub(silence.first.sent_bytes) >= ASKING_BYTES_MIN
            {
                silence.due_ms = silence.due_ms.min(now_ms + UNANSWERED_MS_MAX);
            }
            if now_ms >= silence.due_ms {
                due.push(peer.key);
            } else {
                self.0.insert(peer.key, silence);
            }
        }
        due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_peer_is_reset_once_and_only_after_its_session_is_dead() {
        for (gets_keepalives, bytes, expected) in
            [(false, 148, 521), (false, 0, 690), (true, 32, 690)]
        {
            let mut peer = Reading {
                key: [1; 32],
                received_bytes: 0,
                sent_bytes: 0,
                gets_keepalives,
            };
            let (mut lockouts, mut resets) = (Lockouts::default(), Vec::new());
            for second in 0..2_000 {
                peer.received_bytes += 32 * u64::from(second <= 500 && second % 100 == 0);
                peer.sent_bytes += bytes * u64::from(second > 500);
                if !lockouts.due(second * 1_000, &[peer]).is_empty() {
                    peer.received_bytes = 0;
                    resets.push(second);
                }
            }
            assert_eq!(resets, [expected]);
        }
    }
}

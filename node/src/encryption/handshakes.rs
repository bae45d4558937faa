//! Ages of handshakes with peers. They stay right when the wall clock is changed.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use clustermesh_encryption_core::control::PeerStatus;
use clustermesh_encryption_core::key::PublicKey;

/// Ages of the last handshakes. Devices report the time of day of each. It is compared with the clock only once, when
/// it is new.
#[derive(Clone, Debug, Default)]
pub struct Handshakes {
    done: HashMap<PublicKey, Handshake>,
    /// Time of the first packet to each peer that has never shaken hands.
    awaited: HashMap<PublicKey, Instant>,
}

#[derive(Clone, Copy, Debug)]
struct Handshake {
    /// Time of the handshake as the device reports it, since 1970.
    at: Duration,
    age_when_seen: Duration,
    seen: Instant,
}

impl Handshakes {
    /// Reads the devices' reports on all their peers; `wall` is the time since 1970.
    pub fn note<'a>(
        &mut self,
        peers: impl Iterator<Item = &'a (PublicKey, PeerStatus)>,
        wall: Duration,
        now: Instant,
    ) {
        let known = std::mem::take(self);
        for (key, status) in peers {
            let Some(at) = status.last_handshake else {
                if status.tx_bytes > 0 {
                    let since = known.awaited.get(key).copied();
                    self.awaited.insert(*key, since.unwrap_or(now));
                }
                continue;
            };
            let same = known.done.get(key).filter(|known| known.at == at);
            let new = Handshake {
                at,
                age_when_seen: wall.saturating_sub(at),
                seen: now,
            };
            self.done.insert(*key, same.copied().unwrap_or(new));
        }
    }

    /// Returns how long the first handshake with this key's owner has been awaited; `None` if it is not.
    pub fn awaited(&self, key: &PublicKey, now: Instant) -> Option<Duration> {
        let since = self.awaited.get(key)?;
        Some(now.duration_since(*since))
    }

    /// Returns the time since the last handshake with this key's owner; `None` if there was none.
    pub fn age(&self, key: &PublicKey, now: Instant) -> Option<Duration> {
        let handshake = self.done.get(key)?;
        Some(handshake.age_when_seen + now.duration_since(handshake.seen))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_clock_that_is_set_back_makes_no_dead_peer_young() {
        let key = PublicKey([7; 32]);
        let (begun, seconds) = (Instant::now(), Duration::from_secs);
        let mut handshakes = Handshakes::default();
        let told = |at, tx_bytes| {
            let status = PeerStatus {
                last_handshake: at,
                tx_bytes,
                ..PeerStatus::default()
            };
            [(key, status)]
        };
        let at = |time| told(Some(seconds(time)), 148);
        handshakes.note(at(10_000).iter(), seconds(10_020), begun);
        assert_eq!(handshakes.age(&key, begun), Some(seconds(20)));
        // The clock is set back by an hour, then into the future.
        for wall in [6_500, 900_000] {
            let now = begun + seconds(100);
            handshakes.note(at(10_000).iter(), seconds(wall), now);
            assert_eq!(handshakes.age(&key, now), Some(seconds(120)));
        }
        let now = begun + seconds(200);
        handshakes.note(at(6_600).iter(), seconds(6_600), now);
        assert_eq!(handshakes.age(&key, now), Some(seconds(0)));
        // The device was started again. The first packet begins the wait.
        for (second, tx_bytes) in [(0, 0), (50, 148), (57, 296)] {
            let now = now + seconds(second);
            handshakes.note(told(None, tx_bytes).iter(), seconds(7_000), now);
        }
        let later = now + seconds(57);
        assert_eq!(handshakes.age(&key, later), None);
        assert_eq!(handshakes.awaited(&key, later), Some(seconds(7)));
    }
}

//! Keeps traffic off the paths on which probes pass, but WireGuard gets no answer.
//!
//! Only real traffic can test such a path again, so bans grow steeply. The other node's device may be at fault instead, so a ban
//! counts only once WireGuard works on a worse path.

use std::time::Duration;

use super::Path;

/// The lengths of successive bans.
const SECONDS: [u64; 4] = [20, 600, 7_200, 86_400];
/// Earlier bans are forgotten so long after the last one has ended. A filter of handshakes shows only when a session expires, after 180 s.
const FORGOTTEN_AFTER: Duration = Duration::from_secs(210);
/// A ban ends if no other path answers for this long.
const PATHLESS_MAX: Duration = Duration::from_secs(3);
/// Time that WireGuard gets after a failover. It repeats a handshake after five seconds, and the agent's readings lag by two.
const SETTLES_WITHIN: Duration = Duration::from_secs(8);

#[derive(Debug, Default)]
pub(super) struct Ban {
    /// The worst rank that it covers.
    rank: u8,
    until: Duration,
    is_confirmed: bool,
    /// Confirmed bans in a row.
    count: usize,
    /// The last times with and without a working path.
    working_at: Duration,
    pathless_at: Duration,
}

impl Ban {
    pub(super) fn covers(&self, path: Path, now: Duration) -> bool {
        now < self.until && path.rank() <= self.rank
    }

    /// A first ban may be chance, as when the other device has restarted just then.
    pub(super) fn is_repeated(&self, now: Duration) -> bool {
        now < self.until && self.is_confirmed && self.count > 1
    }

    pub(super) fn follow(&mut self, has_path: bool, now: Duration) {
        if has_path {
            self.working_at = now;
        } else {
            self.pathless_at = now;
        }
        if now >= self.working_at + PATHLESS_MAX {
            self.until = self.until.min(now);
        }
    }

    pub(super) fn note_unanswered(&mut self, path: Path, now: Duration) {
        if now < self.pathless_at + SETTLES_WITHIN {
            return;
        }
        // No firewall sees into TLS, so the fault is not the path's.
        if path.is_tcp() {
            (self.until, self.count) = (self.until.min(now), 0);
            return;
        }
        if now >= self.until + FORGOTTEN_AFTER {
            self.count = 0;
        }
        // The two nodes may call one path `direct` and `public`.
        self.rank = path.rank().max(1);
        (self.until, self.is_confirmed) = (now + Duration::from_secs(SECONDS[0]), false);
    }

    pub(super) fn note_answered(&mut self, now: Duration) {
        if now < self.until && !self.is_confirmed {
            self.until = now + Duration::from_secs(SECONDS[self.count.min(SECONDS.len() - 1)]);
            (self.count, self.is_confirmed) = (self.count + 1, true);
        }
    }
}

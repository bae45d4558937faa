//! Decides whether a gateway may have the addresses that it shares with others.
//!
//! The server gives the addresses of a lost gateway to the next one after `EGRESS_FENCE_SECONDS`. The lost one may go on all
//! the same, and nobody can tell it. So it gives them up by itself, and earlier. A gateway that only the servers do not answer
//! keeps them: while other nodes answer it, the server does not take it for lost.

use std::collections::BTreeMap;

use clustermesh_api::limits::{EGRESS_FENCE_SECONDS, EGRESS_LEASE_SECONDS};

/// Time without an answer of a server after which a gateway depends on the other nodes, milliseconds.
const LEASE_MS: u64 = EGRESS_LEASE_SECONDS * 1_000;
/// Time for which servers must answer again, milliseconds. The records say by then who has the addresses now.
const BACK_MS: u64 = 3_000;
/// If a node had been silent for so long when a server last answered, that one had left the addresses where they were. So the
/// node is off, milliseconds.
const OFF_MS: u64 = 30_000;
// A gateway needs a moment to notice, and to give the addresses up.
const _: () = assert!(LEASE_MS + 2_000 < EGRESS_FENCE_SECONDS * 1_000);

/// The right to shared addresses. A gateway keeps it over a restart, because its agent may have been away for a moment only.
#[derive(Debug, Default)]
pub struct Lease {
    /// Time since which servers answer again.
    back_since_ms: Option<u64>,
    is_lost: bool,
}

impl Lease {
    /// Continues the lease of the agent's last run.
    #[must_use]
    pub const fn new(is_lost: bool) -> Self {
        Self {
            back_since_ms: None,
            is_lost,
        }
    }

    /// Returns whether the gateway may have the addresses now. `answered_ms` is the time of the last heartbeat that a server
    /// has answered. `is_alone` says whether too few other nodes answer. `has_records` is true while the record stream
    /// works: it may reconnect later than the session, and old records may still name this gateway.
    pub fn judge(
        &mut self,
        now_ms: u64,
        answered_ms: u64,
        has_records: bool,
        is_alone: impl FnOnce() -> bool,
    ) -> bool {
        if now_ms.saturating_sub(answered_ms) >= LEASE_MS {
            self.back_since_ms = None;
            self.is_lost = self.is_lost || is_alone();
        } else if !has_records {
            self.back_since_ms = None;
        } else if self.is_lost {
            let since_ms = *self.back_since_ms.get_or_insert(now_ms);
            self.is_lost = now_ms.saturating_sub(since_ms) < BACK_MS;
        }
        !self.is_lost
    }
}

/// The nodes that do not answer, and the times since which they do not.
#[derive(Debug, Default)]
pub struct Silence(BTreeMap<Box<str>, u64>);

impl Silence {
    /// Notes the nodes that do not answer now.
    pub fn note<'a>(&mut self, now_ms: u64, silent: impl Iterator<Item = &'a str>) {
        let before = std::mem::take(&mut self.0);
        let since = |node: &str| before.get(node).copied().unwrap_or(now_ms);
        self.0 = silent.map(|node| (node.into(), since(node))).collect();
    }

    /// Returns whether most of these nodes do not answer. Those that were off before do not count.
    pub fn is_alone<'a>(&self, answered_ms: u64, among: impl Iterator<Item = &'a str>) -> bool {
        let (mut silent, mut all) = (0, 0);
        for node in among {
            let since_ms = self.0.get(node);
            if since_ms.is_none_or(|since| answered_ms.saturating_sub(*since) < OFF_MS) {
                all += 1;
                silent += usize::from(since_ms.is_some());
            }
        }
        2 * silent > all
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lease_that_the_last_run_has_lost_returns_only_with_the_records() {
        let mut lease = Lease::new(true);
        assert!(!lease.judge(0, 0, false, || false));
        assert!(!lease.judge(BACK_MS, BACK_MS, true, || false));
        assert!(lease.judge(2 * BACK_MS, 2 * BACK_MS, true, || false));
    }

    #[test]
    fn a_gateway_that_is_cut_off_gives_shared_addresses_up_until_servers_answer_again() {
        let mut lease = Lease::default();
        // Only the servers are away.
        assert!(lease.judge(60_000, 0, true, || false));
        // Only the other nodes are.
        assert!(lease.judge(60_000, 60_000, true, || true));
        assert!(lease.judge(60_000 + LEASE_MS - 1, 60_000, true, || true));
        assert!(!lease.judge(60_000 + LEASE_MS, 60_000, true, || true));
        // The next gateway may have them already.
        assert!(!lease.judge(70_000, 60_000, true, || false));
        assert!(!lease.judge(80_000, 80_000, true, || false));
        // The servers are away again.
        assert!(!lease.judge(84_000, 80_000, true, || false));
        assert!(!lease.judge(90_000, 90_000, true, || false));
        assert!(lease.judge(90_000 + BACK_MS, 92_000, true, || false));
        // The session is back long before the record stream.
        assert!(!lease.judge(100_000, 92_000, true, || true));
        assert!(!lease.judge(101_000, 101_000, false, || false));
        assert!(!lease.judge(110_000, 110_000, false, || false));
        assert!(!lease.judge(111_000, 111_000, true, || false));
        assert!(lease.judge(111_000 + BACK_MS, 113_000, true, || false));
    }

    #[test]
    fn a_gateway_is_alone_if_most_nodes_fall_silent_that_were_not_off_before() {
        let all = || ["n2", "n3", "n4"].into_iter();
        let mut silence = Silence::default();
        silence.note(0, ["n4"].into_iter());
        assert!(!silence.is_alone(1_000, all()));
        silence.note(OFF_MS, ["n3", "n4"].into_iter());
        assert!(silence.is_alone(OFF_MS - 1, all()));
        // One of the two that were there answers.
        assert!(!silence.is_alone(OFF_MS, all()));
        silence.note(OFF_MS + 1, all());
        assert!(silence.is_alone(OFF_MS, all()));
        // All of them were off for long when the server last answered.
        assert!(!silence.is_alone(3 * OFF_MS, all()));
        assert!(!Silence::default().is_alone(0, std::iter::empty()));
        // It has answered in between.
        silence.note(OFF_MS + 2, std::iter::empty());
        silence.note(3 * OFF_MS, all());
        assert!(silence.is_alone(3 * OFF_MS, all()));
    }
}

//! Finds the WireGuard peers whose answers are overdue. It needs only the byte counters, which the kernel's device has too.

/// Less between two readings may be keepalives, which get no answer.
const ASKING_BYTES_MIN: u64 = 65;
/// Even one-way traffic gets a keepalive within ten seconds. If that is lost, a handshake follows after 15.
const ANSWER_MS_MAX: u64 = 18_000;
/// The limit for a node that has also stopped answering echo requests.
const DEAD_NODE_MS_MAX: u64 = 2_500;

/// Whether more than keepalives have passed between two readings of the received and the sent bytes.
#[must_use]
pub const fn is_traffic(before: (u64, u64), after: (u64, u64)) -> bool {
    after.0.abs_diff(before.0) >= ASKING_BYTES_MIN || after.1.abs_diff(before.1) >= ASKING_BYTES_MIN
}

/// The silence of one peer.
#[derive(Clone, Copy, Debug, Default)]
pub struct Unanswered {
    since_ms: Option<u64>,
    bytes: u64,
}

impl Unanswered {
    /// Takes two successive readings of the received and the sent bytes. Only a change counts, because a reading may be stale.
    pub fn note(&mut self, before: (u64, u64), after: (u64, u64), is_dead: bool, now_ms: u64) {
        // A device that was started again counts from zero.
        let Some(sent) = after
            .1
            .checked_sub(before.1)
            .filter(|_| after.0 == before.0)
        else {
            *self = Self::default();
            return;
        };
        let limit_ms = if is_dead {
            DEAD_NODE_MS_MAX
        } else {
            ANSWER_MS_MAX
        };
        if sent >= ASKING_BYTES_MIN && now_ms >= *self.since_ms.get_or_insert(now_ms) + limit_ms {
            self.bytes = self.bytes.saturating_add(sent);
        }
    }

    /// Whether the device should leave a direct path that no probe has tried. `reading` has the received and the sent bytes.
    #[must_use]
    pub const fn is_stalled(
        &self,
        reading: (u64, u64),
        has_session: bool,
        has_route: bool,
    ) -> bool {
        let has_asked = self.since_ms.is_some() || (reading.0 == 0 && reading.1 > 0);
        self.bytes > 0 || (!has_session && (has_asked || !has_route))
    }

    /// The bytes sent since an answer has become overdue.
    #[must_use]
    pub const fn bytes(&self) -> u64 {
        self.bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The first second with an overdue answer. `counters` gives the reading of each second.
    fn overdue_at(is_dead: bool, counters: impl Fn(u64) -> (u64, u64)) -> Option<u64> {
        let mut unanswered = Unanswered::default();
        (1..600).find(|second| {
            unanswered.note(
                counters(second - 1),
                counters(*second),
                is_dead,
                second * 1_000,
            );
            unanswered.is_stalled(counters(*second), true, true)
        })
    }

    #[test]
    fn a_peer_without_a_session_is_stalled_by_a_lost_handshake_or_a_missing_route() {
        let mut unanswered = Unanswered::default();
        for (reading, has_route, expected) in [
            ((0, 0), true, false),
            ((92, 180), true, false),
            ((0, 148), true, true),
            ((0, 0), false, true),
        ] {
            assert_eq!(
                unanswered.is_stalled(reading, false, has_route),
                expected,
                "{reading:?}"
            );
        }
        unanswered.note((92, 180), (92, 328), false, 0);
        assert!(unanswered.is_stalled((92, 328), false, true));
        assert!(is_traffic((92, 180), (92, 328)) && !is_traffic((92, 180), (124, 212)));
    }

    proptest::proptest! {
        #[test]
        fn only_data_without_any_answer_is_overdue(rate in 100..1_000_000_u64, answer_every in 1..18_u64, is_dead: bool) {
            assert_eq!(overdue_at(is_dead, |second| (92, second * rate)), Some(if is_dead { 4 } else { 19 }));
            assert_eq!(overdue_at(false, |second| (second / answer_every * 32, second * rate)), None, "one way");
            assert_eq!(overdue_at(is_dead, |second| (92, second / 25 * 32)), None, "keepalives");
            assert_eq!(overdue_at(is_dead, |second| (92, second.min(1) * rate)), None, "idle, or stale");
        }
    }
}

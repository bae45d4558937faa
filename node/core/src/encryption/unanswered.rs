//! Finds the WireGuard peers whose answers are overdue. It needs only the byte counters, which the kernel's device has too.

/// Less between two readings may be keepalives, which get no answer.
const ASKING_BYTES_MIN: u64 = 65;
/// Even one-way traffic gets a keepalive within ten seconds. If that is lost, a handshake follows after 15.
const ANSWER_MS_MAX: u64 = 18_000;
/// The limit for a node that has also stopped answering echo requests.
const DEAD_NODE_MS_MAX: u64 = 2_500;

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
            unanswered.bytes() > 0
        })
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

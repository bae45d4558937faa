//! Heartbeats that a server is to answer, and when it has done so.

use std::collections::BTreeMap;
use std::time::Instant;

use clustermesh_rpc::v1::Heartbeat;

/// Limit of unanswered heartbeats that are remembered. A server without a leader answers none.
const WAITING_MAX: usize = 64;

/// The heartbeats of one session that wait for an answer.
#[derive(Debug, Default)]
pub struct Beats {
    last: u64,
    /// Time of each by its number.
    waiting: BTreeMap<u64, Instant>,
}

impl Beats {
    /// Returns the next heartbeat, which is sent `now`.
    pub fn send(&mut self, now: Instant) -> Heartbeat {
        self.last += 1;
        self.waiting.insert(self.last, now);
        while self.waiting.len() > WAITING_MAX {
            self.waiting.pop_first();
        }
        Heartbeat {
            number: self.last,
            ..Heartbeat::default()
        }
    }

    /// Takes an answer. Returns the time at which its heartbeat was sent.
    pub fn answered(&mut self, number: u64) -> Option<Instant> {
        let sent = self.waiting.remove(&number);
        // Answers come in order.
        self.waiting.retain(|waiting, _| *waiting > number);
        sent
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn an_answer_counts_from_the_time_of_its_heartbeat() {
        let begin = Instant::now();
        let mut beats = Beats::default();
        let numbers = [0, 1, 2].map(|seconds| {
            let now = begin + Duration::from_secs(seconds);
            beats.send(now).number
        });
        assert_eq!(
            beats.answered(numbers[1]),
            Some(begin + Duration::from_secs(1))
        );
        assert_eq!(beats.answered(numbers[0]), None);
        assert_eq!(beats.answered(numbers[1]), None);
        assert!(beats.answered(numbers[2]).is_some());
        for _ in 0..=WAITING_MAX {
            beats.send(begin);
        }
        assert_eq!(beats.waiting.len(), WAITING_MAX);
    }
}

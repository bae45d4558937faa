//! Finds the backends that answer none of this node's handshakes. Only real calls count, because a policy may treat probes differently.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use super::outliers::SUSPECTS_MAX;

/// Passes with a failure, and without any answer between them, that make a backend silent.
const FAILURES_MIN: u32 = 3;
/// They must also span this time, milliseconds. The programs begin to count answers only after the first failure.
const SPAN_MS_MIN: u64 = 4_000;
/// A backend is forgotten this long after its last failure, milliseconds.
const KEPT_MS: u64 = 30_000;

#[derive(Debug, Default)]
struct Streak {
    failures: u32,
    first_ms: u64,
    last_ms: u64,
}

/// The backends with a recent failure, at most [`SUSPECTS_MAX`].
#[derive(Debug, Default)]
pub struct Unanswered(BTreeMap<SocketAddr, Streak>);

impl Unanswered {
    /// Takes the backends that have left a SYN unanswered since the last pass.
    pub fn failed(&mut self, backends: impl IntoIterator<Item = SocketAddr>, now_ms: u64) {
        self.0
            .retain(|_, streak| now_ms.saturating_sub(streak.last_ms) < KEPT_MS);
        for backend in backends {
            if self.0.len() < SUSPECTS_MAX || self.0.contains_key(&backend) {
                let streak = self.0.entry(backend).or_default();
                if streak.failures == 0 {
                    streak.first_ms = now_ms;
                }
                (streak.failures, streak.last_ms) = (streak.failures.saturating_add(1), now_ms);
            }
        }
    }

    /// The backend has answered a SYN.
    pub fn answered(&mut self, backend: SocketAddr) {
        self.0
            .entry(backend)
            .and_modify(|streak| streak.failures = 0);
    }

    /// The backends whose answers must be counted.
    pub fn watched(&self) -> impl Iterator<Item = SocketAddr> {
        self.0.keys().copied()
    }

    /// The backends that answer nothing.
    pub fn silent(&self) -> impl Iterator<Item = SocketAddr> {
        self.0.iter().filter_map(|(backend, streak)| {
            let span_ms = streak.last_ms.saturating_sub(streak.first_ms);
            (streak.failures >= FAILURES_MIN && span_ms >= SPAN_MS_MIN).then_some(*backend)
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn only_lasting_failures_without_an_answer_count(answers in prop::collection::vec(prop::bool::weighted(0.2), 1..40)) {
            let (backend, mut core) = (SocketAddr::from(([10, 0, 0, 1], 80)), Unanswered::default());
            let mut in_a_row = 0;
            for (second, is_answered) in (0_u64..).zip(answers) {
                core.failed([backend], second * 1_000);
                in_a_row += 1;
                if is_answered {
                    core.answered(backend);
                    in_a_row = 0;
                }
                prop_assert_eq!(core.silent().count(), usize::from(in_a_row >= 5));
            }
            core.failed([], 40_000 + KEPT_MS);
            prop_assert_eq!(core.watched().count(), 0);
        }
    }
}

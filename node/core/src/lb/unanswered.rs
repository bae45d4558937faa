//! Decides which of the kernel's streaks of unanswered calls are faults. Only real calls count, because a policy may treat probes differently.

use std::collections::BTreeMap;

use clustermesh_ebpf_abi::{ConnectionKey, Streak, UNANSWERED_DATA, UNANSWERED_MAX};

/// A lasting streak has so many failures, over at least this time.
const FAILURES_MIN: u32 = 3;
const SPAN_MS_MIN: u32 = 4_000;
/// A streak ends this long after its last failure. Denials are kept longer, because they explain it.
const KEPT_MS: u32 = 20_000;
/// A full map keeps so many streaks of each client, so that one pod's port scan leaves room for the others.
const PER_SOURCE_MAX: usize = 32;
/// Linux's `TCP_RTO_MAX`.
const BACKOFF_MS_MAX: u32 = 120_000;

#[derive(Clone, Copy, Debug)]
struct Seen {
    streak: Streak,
    changed_ms: u64,
    /// A streak that has not grown may be from a time when no agent ran.
    has_grown: bool,
}

/// The streaks at the last pass. The kernel's map limits them.
#[derive(Debug, Default)]
pub struct Unanswered(BTreeMap<ConnectionKey, Seen>);

/// The result of one pass.
#[derive(Debug, Default)]
pub struct Judged {
    /// These calls keep failing.
    pub lasting: Vec<ConnectionKey>,
    /// These must be deleted.
    pub expired: Vec<ConnectionKey>,
}

impl Unanswered {
    /// Takes all entries of the kernel's map.
    pub fn judge(&mut self, streaks: &[(ConnectionKey, Streak)], now_ms: u64) -> Judged {
        let (before, mut judged) = (std::mem::take(&mut self.0), Judged::default());
        let mut by_source = BTreeMap::<_, usize>::new();
        for &(call, streak) in streaks {
            let held = by_source.entry(call.source).or_default();
            *held += 1;
            if *held > PER_SOURCE_MAX && streaks.len() >= UNANSWERED_MAX as usize {
                judged.expired.push(call);
                continue;
            }
            let seen = match before.get(&call) {
                Some(seen) if seen.streak == streak => *seen,
                earlier => Seen {
                    streak,
                    changed_ms: now_ms,
                    has_grown: earlier.is_some(),
                },
            };
            self.0.insert(call, seen);
            // TCP doubles its timeout, so the next one takes about as long as all earlier ones.
            let backoff_ms = if call.kind == UNANSWERED_DATA {
                streak.span_ms().min(BACKOFF_MS_MAX)
            } else {
                0
            };
            if now_ms.saturating_sub(seen.changed_ms) >= u64::from(KEPT_MS + backoff_ms) {
                judged.expired.push(call);
            } else if seen.has_grown
                && streak.failures >= FAILURES_MIN
                && streak.span_ms() >= SPAN_MS_MIN
            {
                judged.lasting.push(call);
            }
        }
        judged
    }
}

#[cfg(test)]
mod tests {
    use clustermesh_ebpf_abi::{Exchange, UNANSWERED_SYN};
    use proptest::prelude::*;

    use super::*;

    const fn call(kind: u8) -> ConnectionKey {
        ConnectionKey {
            source: [1; 16],
            destination: [2; 16],
            source_port_be: [0; 2],
            destination_port_be: [0, 80],
            protocol: 6,
            kind,
            reserved: [0; 2],
        }
    }

    #[test]
    fn a_scan_that_fills_the_map_loses_only_its_own_streaks() {
        let scan = (1..UNANSWERED_MAX).map(|port| ConnectionKey {
            source: [9; 16],
            destination_port_be: u16::try_from(port).unwrap().to_be_bytes(),
            ..call(UNANSWERED_SYN)
        });
        let streaks = Vec::from_iter(
            scan.chain([call(UNANSWERED_SYN)])
                .map(|key| (key, Streak::default())),
        );
        let expired = Unanswered::default().judge(&streaks, 0).expired;
        assert_eq!(streaks.len() - expired.len(), PER_SOURCE_MAX + 1);
        assert!(!expired.contains(&call(UNANSWERED_SYN)));
    }

    proptest! {
        #[test]
        fn failures_count_from_the_fourth_second_until_they_expire(first_ms: u32, seconds in 0_u32..40) {
            let mut core = Unanswered::default();
            for now in 0..=seconds + 20 {
                let last = now.min(seconds);
                let streak = Streak { failures: last + 1, first_ms, last_ms: first_ms.wrapping_add(last * 1_000) };
                let judged = core.judge(&[(call(UNANSWERED_SYN), streak)], u64::from(now) * 1_000);
                let is_over = now == seconds + 20;
                prop_assert_eq!(judged.expired.len(), usize::from(is_over));
                prop_assert_eq!(judged.lasting.len(), usize::from(last >= 4 && !is_over));
                let restarted = Unanswered::default().judge(&[(call(UNANSWERED_SYN), streak)], 0);
                prop_assert!(restarted.lasting.is_empty());
            }
        }

        #[test]
        fn a_hanging_connection_counts_throughout_its_backoff(rto_ms in 200_u32..2_000) {
            let (mut core, mut pause_ms) = (Unanswered::default(), 4 * rto_ms);
            let mut streak = Streak { failures: 1, first_ms: 0, last_ms: 0 };
            for now_ms in (0_u32..900_000).step_by(1_000) {
                if now_ms >= streak.last_ms + pause_ms {
                    streak.failures += 1;
                    streak.last_ms += pause_ms;
                    pause_ms = (2 * pause_ms).min(BACKOFF_MS_MAX);
                }
                let judged = core.judge(&[(call(UNANSWERED_DATA), streak)], now_ms.into());
                prop_assert!(judged.expired.is_empty());
                prop_assert!(now_ms < 25_000 || judged.lasting.len() == 1);
            }
        }

        /// With the longest periods, no answer ever comes.
        #[test]
        fn udp_with_rare_answers_or_none_is_never_overdue(gap_ms in 1_u32..5_000, period in 1_u32..1_500) {
            let mut exchange = Exchange::default();
            for sent in 1..1_000 {
                prop_assert!(!exchange.sent(|| sent * gap_ms));
                if sent % period == 0 {
                    exchange.answered(|| sent * gap_ms);
                }
            }
        }

        #[test]
        fn udp_is_overdue_only_after_regular_answers(answers in 0..20) {
            let mut exchange = Exchange::default();
            for _ in 0..answers {
                exchange.sent(|| 0);
                exchange.answered(|| 0);
            }
            let overdue = [1_000, 2_000, 3_000].map(|now_ms| exchange.sent(|| now_ms));
            prop_assert_eq!(overdue, [false, false, answers >= 8]);
            prop_assert!(exchange.answered(|| 3_000));
            prop_assert!(!exchange.sent(|| 9_000));
        }
    }
}

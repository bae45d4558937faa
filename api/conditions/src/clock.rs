//! Compares two hosts' clocks.

use crate::Condition;
use crate::catalogue::certificates::CLOCK_DIFFERS;

/// Half of what tokens and JWT SVIDs tolerate by default.
const DIFFERENCE_SECONDS_MAX: u64 = 30;

/// How far another clock is at least ahead, if it was read between these two readings of ours.
///
/// A slow answer or a paused host only widens the interval, so neither looks like a wrong clock.
#[must_use]
pub fn ahead_seconds(their_unix_ms: i64, [before, after]: [i64; 2]) -> i64 {
    let nearest = their_unix_ms.clamp(before.min(after), before.max(after));
    their_unix_ms.saturating_sub(nearest) / 1_000
}

/// Whether this difference is a fault.
#[must_use]
pub const fn differs(ahead_seconds: i64) -> bool {
    ahead_seconds.unsigned_abs() > DIFFERENCE_SECONDS_MAX
}

/// The condition of `object`, whose clock is so far ahead of the server's. The cause is rounded, so that equal ones merge.
#[must_use]
pub fn condition(object: &str, ahead_seconds: i64) -> Option<Condition> {
    differs(ahead_seconds).then(|| {
        let amount = match ahead_seconds.unsigned_abs() {
            ..100 => "a minute".to_owned(),
            seconds @ ..7_000 => format!("{} minutes", (seconds + 30) / 60),
            seconds @ ..170_000 => format!("{} hours", (seconds + 1_800) / 3_600),
            seconds => format!("{} days", (seconds + 43_200) / 86_400),
        };
        let side = if ahead_seconds > 0 {
            "ahead of"
        } else {
            "behind"
        };
        CLOCK_DIFFERS.raise(
            object,
            format!("the clock is about {amount} {side} the server's"),
        )
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn no_delay_looks_like_a_wrong_clock(there_ms in 0..1_i64 << 32, back_ms in 0..1_i64 << 32) {
            prop_assert_eq!(ahead_seconds(there_ms, [0, there_ms + back_ms]), 0);
        }

        #[test]
        fn any_time_that_another_host_claims_is_judged(theirs: i64) {
            let found = condition("", ahead_seconds(theirs, [0, 0]));
            prop_assert_eq!(found.is_some(), theirs.unsigned_abs() >= 31_000);
        }
    }
}

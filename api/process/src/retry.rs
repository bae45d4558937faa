//! Parts of retry loops: exponential backoff, and logging a fault only once.

use std::fmt::Display;
use std::time::Duration;

/// A pause that doubles up to a limit.
#[derive(Debug, Clone)]
pub struct Backoff {
    first: Duration,
    max: Duration,
    next: Duration,
}

impl Backoff {
    /// Pauses grow from `first` to `max`.
    #[must_use]
    pub const fn new(first: Duration, max: Duration) -> Self {
        Self {
            first,
            max,
            next: first,
        }
    }

    /// The next pause.
    pub fn pause(&mut self) -> Duration {
        let pause = self.next.min(self.max);
        self.next = pause.saturating_mul(2);
        pause
    }

    /// Between half and all of the next pause, so that the clients of a restarted server do not return at once.
    pub fn jittered_pause(&mut self) -> Duration {
        self.pause().mul_f64(rand::random_range(0.5..1.0))
    }

    /// Starts again with the first pause.
    pub fn reset(&mut self) {
        self.next = self.first;
    }

    /// Resets if the attempt lasted longer than the longest pause.
    pub fn reset_if_stable(&mut self, lasted: Duration) {
        if lasted > self.max {
            self.reset();
        }
    }
}

/// Remembers a fault, so that a loop logs it once, until it changes or clears. The caller logs: the line then has the
/// caller's target and fields.
#[derive(Debug, Clone, Default)]
pub struct LastFault(Option<String>);

impl LastFault {
    /// Records `fault`. True if it differs from the last one, causes included.
    pub fn raise(&mut self, fault: impl Display) -> bool {
        let fault = Some(format!("{fault:#}"));
        std::mem::replace(&mut self.0, fault) != self.0
    }

    /// Forgets the fault. True if there was one.
    pub fn clear(&mut self) -> bool {
        self.0.take().is_some()
    }

    /// The fault that has not cleared yet.
    #[must_use]
    pub fn current(&self) -> Option<&str> {
        self.0.as_deref()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn pauses_double_up_to_the_limit_until_an_attempt_is_stable() {
        let mut backoff = Backoff::new(SECOND, 5 * SECOND);
        assert_eq!([(); 5].map(|()| backoff.pause().as_secs()), [1, 2, 4, 5, 5]);
        backoff.reset_if_stable(5 * SECOND);
        assert!((5 * SECOND / 2..=5 * SECOND).contains(&backoff.jittered_pause()));
        backoff.reset_if_stable(6 * SECOND);
        assert_eq!(backoff.pause(), SECOND);
    }

    #[test]
    fn a_fault_is_new_once_until_it_changes_or_clears() {
        let mut last = LastFault::default();
        let raised = ["a", "a", "b", "a"].map(|fault| last.raise(fault));
        assert_eq!(raised, [true, false, true, true]);
        assert_eq!(last.current(), Some("a"));
        assert!(last.clear() && !last.clear());
        assert!(last.raise("a"));
    }
}

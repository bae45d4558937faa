//! Orders the handshake messages that wait for their turn.
//!
//! A sender starts over after [`REKEY_TIMEOUT`], and refuses answers to its earlier message from then on. A device that works
//! through a long queue in order would therefore answer every message too late. So the newest goes first while the queue is slow.

use std::collections::VecDeque;
use std::time::Duration;

use crate::timers::REKEY_TIMEOUT;

/// Messages that may wait. Each further one pushes out the oldest.
pub const WAITING_MESSAGES_MAX: usize = 4_096;
/// This many waiting messages show that the device does not keep up. The kernel's device has the same number.
const LONG_FROM_MESSAGES: usize = 512;
/// Messages keep their order until the oldest has waited this long.
const IN_ORDER_WAIT_MAX: Duration = Duration::from_millis(500);

/// Waiting messages, each with the time when it came. Time never goes back.
#[derive(Debug)]
pub struct Backlog<T> {
    waiting: VecDeque<(Duration, T)>,
    dropped: u64,
}

impl<T> Default for Backlog<T> {
    fn default() -> Self {
        Self {
            waiting: VecDeque::new(),
            dropped: 0,
        }
    }
}

impl<T> Backlog<T> {
    /// Whether nothing waits.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    /// Whether so many messages wait that the device is under load.
    #[must_use]
    pub fn is_long(&self) -> bool {
        self.waiting.len() >= LONG_FROM_MESSAGES
    }

    /// Lets a message wait.
    pub fn push(&mut self, message: T, now: Duration) {
        if self.waiting.len() >= WAITING_MESSAGES_MAX {
            self.drop_oldest();
        }
        self.waiting.push_back((now, message));
    }

    /// The message whose turn it is. Drops those whose sender has given up.
    pub fn pop(&mut self, now: Duration) -> Option<T> {
        while self.longest_wait(now)? >= REKEY_TIMEOUT {
            self.drop_oldest();
        }
        let is_full = self.waiting.len() >= WAITING_MESSAGES_MAX;
        let next = if is_full || self.longest_wait(now)? > IN_ORDER_WAIT_MAX {
            self.waiting.pop_back()
        } else {
            self.waiting.pop_front()
        };
        next.map(|(_, message)| message)
    }

    /// Number of messages that were dropped since the last call.
    pub fn take_dropped(&mut self) -> u64 {
        std::mem::take(&mut self.dropped)
    }

    fn longest_wait(&self, now: Duration) -> Option<Duration> {
        let (came, _) = self.waiting.front()?;
        Some(now.saturating_sub(*came))
    }

    fn drop_oldest(&mut self) {
        self.dropped += u64::from(self.waiting.pop_front().is_some());
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const fn ms(count: u64) -> Duration {
        Duration::from_millis(count)
    }

    #[test]
    fn messages_keep_their_order_until_the_queue_is_slow() {
        let mut backlog = Backlog::default();
        (1..=5).for_each(|number| backlog.push(number, ms(0)));
        assert_eq!(backlog.pop(ms(0)), Some(1));
        assert_eq!(backlog.pop(ms(500)), Some(2));
        assert_eq!(backlog.pop(ms(501)), Some(5));
        assert_eq!(backlog.pop(ms(4_999)), Some(4), "late, but still of use");
        assert_eq!(backlog.take_dropped(), 0);
        assert_eq!(backlog.pop(ms(5_000)), None);
        assert_eq!(backlog.take_dropped(), 1);
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]

        /// The device takes one message in each turn, and more than one come.
        #[test]
        fn under_a_flood_every_answer_is_timely_and_every_message_counted(
            turn_ms in 1_u64..50,
            arrivals in prop::collection::vec(2_u64..200, 500),
        ) {
            let mut backlog = Backlog::default();
            let (mut came, mut left) = (0, 0);
            for (turn, count) in (0..).zip(arrivals) {
                let now = ms(turn * turn_ms);
                (0..count).for_each(|_| backlog.push(now, now));
                came += count;
                prop_assert!(backlog.waiting.len() <= WAITING_MESSAGES_MAX);
                let since = backlog.pop(now).unwrap();
                prop_assert!(now.saturating_sub(since) <= IN_ORDER_WAIT_MAX);
                left += 1 + backlog.take_dropped();
            }
            prop_assert_eq!(came, left + backlog.waiting.len() as u64);
        }
    }
}

//! Limits the bytes in flight on a connection that passes a proxy or a meeting point.
//!
//! Such a hop accepts megabytes, and sends them in order. So the sender marks some batches, and the receiver echoes the marks.
//! The limit is the amount that arrives in two round trips and `QUEUE_FOR`. The rest waits in the sender's fair queue.

use std::collections::VecDeque;
use std::time::Duration;

const QUEUE_FOR: Duration = Duration::from_millis(50);
/// The lower limit keeps some throughput where other traffic fills a router's queue.
const LIMIT_BYTES_MIN: u64 = 128 << 10;
const MARKS_PER_LIMIT: u64 = 8;
const MARKS_MAX: usize = 64;
/// After such a pause the queues are empty, so the next echo shows the path's own round trip. The route may have changed.
const PAUSE: Duration = Duration::from_secs(1);

/// The sender's side of one connection.
#[derive(Debug, Default)]
pub struct Window {
    sent_bytes: u64,
    next_mark: u64,
    /// Marks without an echo, and when they were sent. A mark is the number of bytes sent.
    marks: VecDeque<(u64, Duration)>,
    arrived_bytes: u64,
    round_trip: Option<Duration>,
    /// The time of the last mark, and the first mark after a pause.
    marked_at: Duration,
    mark_after_pause: u64,
    /// The start of this measurement, and `arrived_bytes` at that time.
    period: (Duration, u64),
    /// The results of the last two measurements. The larger counts, because a retransmission delays all echoes.
    measured_bytes: [u64; 2],
}

impl Window {
    fn limit_bytes(&self) -> u64 {
        let [last, before] = self.measured_bytes;
        last.max(before).max(LIMIT_BYTES_MIN)
    }

    /// The shortest round trip since the last pause; `None` before the first echo.
    #[must_use]
    pub const fn round_trip(&self) -> Option<Duration> {
        self.round_trip
    }

    /// Whether the next batch should wait for an echo.
    #[must_use]
    pub fn is_full(&self) -> bool {
        !self.marks.is_empty() && self.sent_bytes - self.arrived_bytes >= self.limit_bytes()
    }

    /// Notes a batch. Returns its mark, or 0.
    pub fn send(&mut self, bytes: usize, now: Duration) -> u64 {
        self.sent_bytes += bytes as u64;
        if self.sent_bytes < self.next_mark || self.marks.len() >= MARKS_MAX {
            return 0;
        }
        self.next_mark = self.sent_bytes + self.limit_bytes() / MARKS_PER_LIMIT;
        if now >= std::mem::replace(&mut self.marked_at, now) + PAUSE && self.marks.is_empty() {
            self.mark_after_pause = self.sent_bytes;
        }
        self.marks.push_back((self.sent_bytes, now));
        self.sent_bytes
    }

    /// Notes an echo, which also confirms all earlier marks.
    pub fn hear(&mut self, echo: u64, now: Duration) {
        let Some(place) = self.marks.iter().position(|(mark, _)| *mark == echo) else {
            return;
        };
        let sample = now.saturating_sub(self.marks[place].1);
        let is_first = self.marks[0].0 == self.mark_after_pause;
        self.marks.drain(..=place);
        let known = self.round_trip.filter(|_| !is_first);
        let round_trip = known.map_or(sample, |known| known.min(sample));
        (self.arrived_bytes, self.round_trip) = (echo, Some(round_trip));
        let (wanted, lasted) = (
            2 * round_trip + QUEUE_FOR,
            now.saturating_sub(self.period.0),
        );
        if lasted >= wanted {
            let bytes = u128::from(echo - self.period.1) * wanted.as_micros() / lasted.as_micros();
            let bytes = u64::try_from(bytes).unwrap_or(u64::MAX);
            self.measured_bytes = [bytes, self.measured_bytes[0]];
            self.period = (now, echo);
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const BATCH_BYTES: usize = 10_000;

    #[test]
    fn a_receiver_without_echoes_leaves_few_marks() {
        let mut window = Window::default();
        for _ in 0..1_000 {
            window.send(BATCH_BYTES, Duration::ZERO);
        }
        assert_eq!((window.marks.len(), window.round_trip()), (MARKS_MAX, None));
    }

    #[test]
    fn a_longer_round_trip_counts_after_a_pause_but_not_under_load() {
        let mut window = Window::default();
        let mut round_trip_ms = |sent_ms: u64, echo_ms: u64| {
            let mark = window.send(1 << 20, Duration::from_millis(sent_ms));
            window.hear(mark, Duration::from_millis(echo_ms));
            window.round_trip().unwrap().as_millis()
        };
        assert_eq!(round_trip_ms(0, 1), 1);
        assert_eq!(round_trip_ms(10, 50), 1);
        assert_eq!(round_trip_ms(2_000, 2_060), 60);
        assert_eq!(round_trip_ms(2_060, 2_100), 40);
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]
        #[test]
        fn a_hop_with_endless_buffers_stays_busy_and_holds_little(mbits in 30..500_u32, delay_ms in 1..150_u64) {
            let delay = Duration::from_millis(delay_ms);
            let per_batch = Duration::from_micros(8 * BATCH_BYTES as u64) / mbits;
            let (mut window, mut echoes) = (Window::default(), VecDeque::new());
            let mut busy_until = Duration::ZERO;
            echoes.push_back((delay, window.send(1, Duration::ZERO)));
            for now in (delay_ms..8_000).map(Duration::from_millis) {
                while let Some(&(_, echo)) = echoes.front().filter(|(at, _)| *at <= now) {
                    window.hear(echo, now);
                    echoes.pop_front();
                }
                if now.as_secs() >= 6 {
                    prop_assert!(busy_until > now, "idle at {:?}", now);
                    prop_assert!(busy_until < now + 2 * (delay + QUEUE_FOR), "{:?} at {:?}", busy_until, now);
                }
                while !window.is_full() {
                    busy_until = busy_until.max(now) + per_batch;
                    echoes.push_back((busy_until + delay, window.send(BATCH_BYTES, now)));
                }
            }
        }

        #[test]
        fn any_echoes_leave_a_mark_to_wait_for(steps in proptest::collection::vec((0..70_000_usize, 0..40_usize, any::<u64>()), 0..200)) {
            let (mut window, mut marks) = (Window::default(), Vec::new());
            for (now, (bytes, back, noise)) in (0..).map(Duration::from_millis).zip(steps) {
                marks.push(window.send(bytes + 1, now));
                window.hear(marks.iter().rev().nth(back).copied().unwrap_or(noise), now);
            }
            window.hear(marks.into_iter().max().unwrap_or(0), Duration::from_secs(1));
            prop_assert!(!window.is_full());
        }
    }
}

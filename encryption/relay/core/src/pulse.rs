//! Decides when one end of a relay stream sends a heartbeat, and when the stream counts as broken.
//!
//! An end answers traffic and heartbeats with a heartbeat, about once a second at most. It asks every second while it sends traffic
//! or has no answer, and otherwise rarely.
//!
//! A few batches between two heartbeats are no traffic. Otherwise each slow probe of an idle pair would cause several heartbeats.

use std::time::Duration;

const BUSY_EVERY: Duration = Duration::from_secs(1);
/// It keeps the mappings of NATs and load balancers, and comes before a server's HTTP/2 ping would.
const IDLE_EVERY: Duration = Duration::from_secs(9);
/// The end that has dialled asks earlier, at these ticks. Its streams then share packets with each other, and with its other calls.
pub const IDLE_TICK: Duration = Duration::from_secs(8);
/// So many batches since the last heartbeat are traffic. The probes of one path in use reach that in about a second.
pub const TRAFFIC_BATCHES_MIN: u32 = 8;
/// A message that comes sooner after an own heartbeat may be the answer to it.
const ANSWER_AFTER: Duration = Duration::from_millis(900);
/// Heartbeats are counted instead of seconds, so that a pause of this host ends no stream.
const UNANSWERED_MAX: u32 = 5;

/// One end. Its first heartbeat is due at once.
#[derive(Debug, Default)]
pub struct Pulse {
    sent: Option<Duration>,
    unanswered: u32,
    is_used: bool,
    /// Since the last own heartbeat.
    heard_batches: u32,
    first_tick: Option<Duration>,
}

impl Pulse {
    /// The end that has dialled. One [`IDLE_TICK`] of its process is at `first_tick`.
    #[must_use]
    pub fn on_ticks(first_tick: Duration) -> Self {
        Self {
            first_tick: Some(first_tick),
            ..Self::default()
        }
    }

    /// The time for [`Self::ask`].
    #[must_use]
    pub fn due(&self) -> Duration {
        let Some(sent) = self.sent else {
            return Duration::ZERO;
        };
        if self.is_used || self.unanswered > 0 {
            return sent + BUSY_EVERY;
        }
        self.first_tick.map_or(sent + IDLE_EVERY, |first| {
            let earliest = (sent + BUSY_EVERY).saturating_sub(first);
            let ticks = earliest.as_nanos().div_ceil(IDLE_TICK.as_nanos());
            first + IDLE_TICK * u32::try_from(ticks).unwrap_or(u32::MAX)
        })
    }

    /// Notes that this end has sent traffic, or has news for its next heartbeat.
    pub const fn note_use(&mut self) {
        self.is_used = true;
    }

    /// Whether [`Self::note_use`] would change nothing.
    #[must_use]
    pub const fn is_used(&self) -> bool {
        self.is_used
    }

    /// Notes the heartbeat that is due. Returns false if the stream is broken.
    pub const fn ask(&mut self, now: Duration) -> bool {
        (self.sent, self.is_used, self.heard_batches) = (Some(now), false, 0);
        self.unanswered += 1;
        self.unanswered <= UNANSWERED_MAX
    }

    /// Notes a message. Returns whether a heartbeat must answer it.
    pub fn hear(&mut self, now: Duration) -> bool {
        self.unanswered = 0;
        let must_answer = self.sent.is_none_or(|sent| now >= sent + ANSWER_AFTER);
        if must_answer {
            (self.sent, self.heard_batches) = (Some(now), 0);
        }
        must_answer
    }

    /// The same for a batch.
    pub fn hear_batch(&mut self, now: Duration) -> bool {
        (self.unanswered, self.heard_batches) = (0, self.heard_batches.saturating_add(1));
        self.heard_batches >= TRAFFIC_BATCHES_MIN && self.hear(now)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use proptest::prelude::*;

    use super::*;

    #[test]
    fn traffic_finds_a_broken_stream_in_five_seconds_after_any_pause() {
        let mut pulse = Pulse::default();
        assert!(pulse.ask(Duration::ZERO) && !pulse.hear(Duration::ZERO));
        assert_eq!(pulse.due(), IDLE_EVERY);
        pulse.note_use();
        let mut now = pulse.due();
        while pulse.ask(now) {
            now = pulse.due();
        }
        assert_eq!(now, 6 * BUSY_EVERY);
    }

    #[test]
    fn an_end_that_asks_every_second_gets_an_answer_each_time() {
        let mut pulse = Pulse::default();
        assert!((0..20_u32).all(|second| pulse.hear(second * BUSY_EVERY)));
    }

    #[test]
    fn slow_probes_get_no_heartbeat_and_traffic_gets_one_a_second() {
        let answers = |every_ms: usize| {
            let mut pulse = Pulse::default();
            pulse.ask(Duration::ZERO);
            let times = (0..9_000).step_by(every_ms).map(Duration::from_millis);
            times.filter(|now| pulse.hear_batch(*now)).count()
        };
        assert_eq!([3_000, 150, 1].map(answers), [0, 7, 9]);
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]
        #[test]
        fn an_idle_stream_stays_open_on_few_heartbeats(delay_ms in 1..400_u64, start_ms in 0..400_u64, tick_ms in 1..=8_000_u64) {
            let (mut ends, mut count) = ([Pulse::on_ticks(Duration::from_millis(tick_ms)), Pulse::default()], 0);
            let mut under_way: VecDeque<(u64, usize)> = VecDeque::new();
            for ms in 0..100_000_u64 {
                let now = Duration::from_millis(ms);
                for (end, pulse) in ends.iter_mut().enumerate().filter(|(end, _)| *end == 0 || ms >= start_ms) {
                    let is_heard = under_way.front().is_some_and(|(at, to)| *at <= ms && *to == end);
                    let answers = is_heard && under_way.pop_front().is_some() && pulse.hear(now);
                    let asks = now >= pulse.due();
                    prop_assert!(!asks || pulse.ask(now));
                    if asks && ms > 10_000 {
                        prop_assert_eq!((end, ms % 8_000), (0, tick_ms % 8_000));
                    }
                    if answers || asks {
                        under_way.push_back((ms + delay_ms, 1 - end));
                        count += 1;
                    }
                }
            }
            prop_assert!((24..=30).contains(&count), "{} heartbeats", count);
        }
    }
}

//! Timers of tasks that look at something again and again. They share one beat, so that the agent wakes up once for all of
//! them. Waking up costs more than most looks.

use std::sync::LazyLock;
use std::time::Duration;

use tokio::time::{Instant, sleep_until};

/// All ticks come at whole multiples of their period after this.
static FIRST_BEAT: LazyLock<Instant> = LazyLock::new(Instant::now);

/// A timer. Ticks that a busy task has missed are left out.
#[derive(Debug)]
pub struct Ticks {
    period: Duration,
    next: Instant,
}

/// Returns a timer that ticks at once, then within `period`, and from then on once in each period.
pub fn every(period: Duration) -> Ticks {
    Ticks {
        period,
        next: *FIRST_BEAT,
    }
}

impl Ticks {
    /// Waits for the next tick. No tick is lost if the caller stops waiting.
    pub async fn tick(&mut self) {
        sleep_until(self.next).await;
        self.next = next_beat(self.period);
    }

    /// Makes the next tick that of a timer with another period.
    pub fn next_as_every(&mut self, period: Duration) {
        self.next = next_beat(period);
    }
}

fn next_beat(period: Duration) -> Instant {
    let first = *FIRST_BEAT;
    let now = Instant::now();
    let into_period_ns = now.saturating_duration_since(first).as_nanos() % period.as_nanos().max(1);
    now + period.saturating_sub(Duration::from_nanos_u128(into_period_ns))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn timers_that_begin_at_different_times_tick_together() {
        const PERIOD: Duration = Duration::from_millis(40);
        let mut early = every(PERIOD);
        early.tick().await;
        tokio::time::sleep(PERIOD / 3).await;
        let mut late = every(PERIOD * 2);
        late.tick().await;
        let before = early.next;
        early.tick().await;
        assert!(early.next > before);
        for (ticks, periods) in [(&early, 1), (&late, 2)] {
            let since_ns = ticks.next.duration_since(*FIRST_BEAT).as_nanos();
            assert_eq!(since_ns % (PERIOD * periods).as_nanos(), 0);
        }
    }
}

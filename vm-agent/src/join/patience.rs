//! The time for which `join` waits for a server or a predecessor. Nobody watches a machine that boots, and nobody repeats its line.

use std::time::Duration;

use anyhow::ensure;
use clustermesh_client::enrolment::EnrolError;
use clustermesh_process::{Backoff, LastFault};
use tokio::time::{Instant, sleep};

const PAUSE_MIN: Duration = Duration::from_millis(500);
const PAUSE_MAX: Duration = Duration::from_secs(5);

/// One limit for all waits of a `join`.
pub struct Patience {
    begun: Instant,
    limit: Duration,
    backoff: Backoff,
    last: LastFault,
}

impl Patience {
    pub fn new(limit: Duration) -> Self {
        Self {
            begun: Instant::now(),
            limit,
            backoff: Backoff::new(PAUSE_MIN, PAUSE_MAX),
            last: LastFault::default(),
        }
    }

    /// The rest of the limit.
    pub fn left(&self) -> Duration {
        self.limit.saturating_sub(self.begun.elapsed())
    }

    /// Prints a reason, unless it is the last one.
    pub fn tell(&mut self, reason: &str) {
        if self.last.raise(reason) {
            eprintln!("waiting: {reason}");
        }
    }

    /// Pauses before the next attempt.
    ///
    /// # Errors
    /// The time is up.
    pub async fn wait(&mut self, error: EnrolError) -> anyhow::Result<()> {
        ensure!(
            !self.left().is_zero(),
            "{error}\ngave up after {} s; run the same command again, or raise --wait-seconds",
            self.begun.elapsed().as_secs()
        );
        self.tell(&error.to_string());
        sleep(self.backoff.jittered_pause()).await;
        Ok(())
    }
}

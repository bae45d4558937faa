//! Failures of work that is retried within seconds. Such a failure is a condition for as long as it keeps recurring, so a loop need
//! not report its success, nor the end of its replica's leadership.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::time::Duration;

use clustermesh_process::step::{self, Purpose, Step};
use parking_lot::Mutex;
use tokio::time::Instant;

/// Longer than a pause between two attempts, and shorter than the grace of `server-task-fails`, so a single failure raises nothing.
const LASTS: Duration = Duration::from_secs(12);

static RECENT: Mutex<BTreeMap<&'static str, (Step, Instant)>> = Mutex::new(BTreeMap::new());

/// `failure` says what does not work.
pub(crate) fn failed(failure: &'static str, error: impl Display) {
    let (mut recent, now) = (RECENT.lock(), Instant::now());
    let (step, last) = recent
        .entry(failure)
        .or_insert_with(|| (Step::new(Purpose::Task, failure), now));
    step.fail(error);
    *last = now;
}

/// The causes of all failing work of this process.
pub(crate) fn causes() -> impl Iterator<Item = String> {
    RECENT.lock().retain(|_, (_, last)| last.elapsed() < LASTS);
    step::failing().into_iter().map(|(_, cause)| cause)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_failure_lasts_while_it_recurs() {
        let is_listed = || causes().any(|cause| cause == "cannot count: no leader");
        for _ in 0..3 {
            failed("cannot count", "no leader");
            tokio::time::sleep(LASTS / 2).await;
            assert!(is_listed());
        }
        tokio::time::sleep(LASTS).await;
        assert!(!is_listed());
    }
}

//! Failures of work that is retried within seconds. Such a failure is a condition for as long as it keeps recurring, so a loop need
//! not report its success, nor the end of its replica's leadership.

use std::fmt::Display;
use std::time::Duration;

use clustermesh_process::step::{self, Purpose};

/// Longer than a pause between two attempts, and shorter than the grace of `server-task-fails`, so a single failure raises nothing.
const LASTS: Duration = Duration::from_secs(12);

/// `failure` says what does not work.
pub(crate) fn failed(failure: &'static str, error: impl Display) {
    step::fail_for(LASTS, Purpose::Task, failure, error);
}

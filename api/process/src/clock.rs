//! Time as plain numbers, for pure cores and records. Conversions saturate.

use std::time::{Duration, SystemTime};

use tokio::time::Instant;

/// A monotonic clock that starts at zero. In tests it follows tokio's paused time.
#[derive(Debug, Clone, Copy)]
pub struct Stopwatch(Instant);

impl Stopwatch {
    /// Starts now.
    #[must_use]
    pub fn start() -> Self {
        Self(Instant::now())
    }

    /// Milliseconds since the start.
    #[must_use]
    pub fn now_ms(&self) -> u64 {
        millis(self.0.elapsed())
    }
}

/// Whole milliseconds.
#[must_use]
pub fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// Time since 1970; zero for earlier times.
#[must_use]
pub fn since_epoch(time: SystemTime) -> Duration {
    time.duration_since(SystemTime::UNIX_EPOCH)
        .unwrap_or_default()
}

/// Seconds since 1970, signed as in certificates and protobuf.
#[must_use]
pub fn unix_seconds(time: SystemTime) -> i64 {
    i64::try_from(since_epoch(time).as_secs()).unwrap_or(i64::MAX)
}

/// Milliseconds since 1970, now.
#[must_use]
pub fn unix_ms() -> u64 {
    millis(since_epoch(SystemTime::now()))
}

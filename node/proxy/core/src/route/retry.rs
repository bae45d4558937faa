//! Decides which failures of a request lead to another try, and when.

use std::time::Duration;

use clustermesh_api::manifest::RouteRetry;
use http::{Method, StatusCode};

/// A request that crashes backends must not reach all of them.
const ATTEMPTS_DEFAULT: u32 = 2;
const BACKOFF_DEFAULT: Duration = Duration::from_millis(25);
/// The backoff doubles so many times.
const DOUBLINGS_MAX: u32 = 3;
/// Limit of a body that is kept for retries.
const REPLAY_BYTES_MAX: usize = 64 << 10;

/// How a try has ended that the backend may have got.
#[derive(Clone, Copy, Debug)]
pub enum Ended {
    /// With a response.
    Status(StatusCode),
    /// The connection has ended without one.
    Broken,
    /// The rule's limit for one try has passed.
    TimedOut,
}

/// The retries of one request.
#[derive(Debug)]
pub struct Retries<'a> {
    asked: Option<&'a RouteRetry>,
    is_safe: bool,
    used: u32,
}

impl<'a> Retries<'a> {
    pub(super) fn new(asked: Option<&'a RouteRetry>, method: &Method, is_empty: bool) -> Self {
        Self {
            asked,
            is_safe: is_empty && method.is_idempotent(),
            used: 0,
        }
    }

    /// How much of the body to keep.
    #[must_use]
    pub fn replay_bytes_max(&self) -> usize {
        self.asked.map_or(0, |_| REPLAY_BYTES_MAX)
    }

    /// Whether the request is tried again after such an end.
    #[must_use]
    pub fn allows(&self, ended: Ended) -> bool {
        let is_wanted = match (self.asked, ended) {
            (Some(asked), Ended::Status(status)) => asked.codes.contains(&status.as_u16()),
            (Some(_), _) => true,
            (None, ended) => self.is_safe && matches!(ended, Ended::Broken),
        };
        let attempts = self.asked.and_then(|asked| asked.attempts);
        is_wanted && self.used < attempts.unwrap_or(ATTEMPTS_DEFAULT)
    }

    /// Uses up a retry, and returns the wait before it. `None` if the request is not tried again.
    pub fn after(&mut self, ended: Ended, random: u64) -> Option<Duration> {
        if !self.allows(ended) {
            return None;
        }
        let shortest = self.asked.map_or(Duration::ZERO, |asked| {
            asked
                .backoff_ms
                .map_or(BACKOFF_DEFAULT, Duration::from_millis)
        });
        let wait = shortest.saturating_mul(1 << self.used.min(DOUBLINGS_MAX));
        self.used += 1;
        // Up to half of it on top, so that requests that have failed together do not return together.
        let jitter = (wait / 512).saturating_mul(random.to_le_bytes()[0].into());
        Some(wait.saturating_add(jitter))
    }
}

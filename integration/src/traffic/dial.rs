//! New connections at a fixed rate, whether or not earlier ones have ended, as clients of a service open them.

use std::net::SocketAddr;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::Result;
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval, timeout};

use super::end_signal;
use super::probe::ask_name;

const TIMED_OUT: &str = "timed out";

/// Result of one connection.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Outcome {
    /// Start, milliseconds since 1970.
    pub begun_ms: u64,
    /// How long the client has waited.
    pub lasted_ms: u64,
    /// Name of the server that answered, or the reason why none did.
    pub answer: Result<String, String>,
}

impl Outcome {
    /// Whether the client gave up waiting.
    #[must_use]
    pub fn has_timed_out(&self) -> bool {
        self.answer == Err(TIMED_OUT.to_owned())
    }

    /// Whether the client gave up waiting, on a machine that is too busy for promises.
    #[must_use]
    pub fn may_be_the_machines_fault(&self) -> bool {
        crate::promise::is_untimed() && self.has_timed_out()
    }
}

/// All connections, in the order of their start.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Outcomes {
    /// The connections.
    pub outcomes: Vec<Outcome>,
}

/// The machine's clock, which all machines of a lab share.
#[must_use]
pub fn now_ms() -> u64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH);
    now.map_or(0, |now| u64::try_from(now.as_millis()).unwrap_or(u64::MAX))
}

impl Outcomes {
    /// Connections that were started after the event. Times are rounded down, so one of the same millisecond may be older.
    #[must_use]
    pub fn since(&self, event_ms: u64) -> Self {
        let later = self.outcomes.iter().filter(|o| o.begun_ms > event_ms);
        Self {
            outcomes: later.cloned().collect(),
        }
    }

    /// Connections that failed.
    pub fn failed(&self) -> impl Iterator<Item = &Outcome> {
        self.outcomes.iter().filter(|o| o.answer.is_err())
    }

    /// Start of the last failed connection, milliseconds after the event.
    #[must_use]
    pub fn last_failure_ms(&self, event_ms: u64) -> Option<u64> {
        let later = self.failed().map(|o| o.begun_ms.saturating_sub(event_ms));
        later.max()
    }

    /// Start of the last connection that this server answered, milliseconds after the event; 0 if that was before.
    #[must_use]
    pub fn last_answer_ms(&self, name: &str, event_ms: u64) -> Option<u64> {
        let by = |outcome: &&Outcome| outcome.answer.as_deref() == Ok(name);
        let answered = self.outcomes.iter().filter(by);
        answered.map(|o| o.begun_ms.saturating_sub(event_ms)).max()
    }

    /// Number of connections that this server answered.
    #[must_use]
    pub fn answered_by(&self, name: &str) -> usize {
        let by = |outcome: &&Outcome| outcome.answer.as_deref() == Ok(name);
        self.outcomes.iter().filter(by).count()
    }
}

/// Opens a connection every `every` until SIGTERM or until `time` has passed, then waits for those that are under way.
///
/// # Errors
/// When the signal handler cannot be installed.
pub async fn dial(
    to: SocketAddr,
    every: Duration,
    attempt_timeout: Duration,
    time: Duration,
) -> Result<Outcomes> {
    let mut end = end_signal()?;
    let mut over = std::pin::pin!(tokio::time::sleep(time));
    let mut ticks = interval(every);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut under_way = JoinSet::new();
    let mut outcomes = Vec::new();
    clustermesh_process::notify_ready()?;
    loop {
        tokio::select! {
            _ = end.recv() => break,
            () = &mut over => break,
            _ = ticks.tick() => {
                under_way.spawn(attempt(to, attempt_timeout));
            }
            Some(ended) = under_way.join_next() => outcomes.push(ended?),
        }
    }
    while let Some(ended) = under_way.join_next().await {
        outcomes.push(ended?);
    }
    outcomes.sort_by_key(|outcome| outcome.begun_ms);
    Ok(Outcomes { outcomes })
}

async fn attempt(to: SocketAddr, limit: Duration) -> Outcome {
    let begun_ms = now_ms();
    let answer = match timeout(limit, ask_name(to)).await {
        Ok(Ok(name)) => Ok(name),
        Ok(Err(error)) => Err(error.kind().to_string()),
        Err(_) => Err(TIMED_OUT.to_owned()),
    };
    Outcome {
        begun_ms,
        lasted_ms: now_ms().saturating_sub(begun_ms),
        answer,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_failure_is_counted_from_the_event() {
        let outcome = |begun_ms, answer: Result<&str, &str>| Outcome {
            begun_ms,
            lasted_ms: 0,
            answer: answer.map(str::to_owned).map_err(str::to_owned),
        };
        let outcomes = Outcomes {
            outcomes: vec![
                outcome(50, Err("before")),
                outcome(100, Err("under way")),
                outcome(101, Ok("a")),
                outcome(900, Err("timed out")),
                outcome(950, Ok("b")),
            ],
        };
        let after = outcomes.since(100);
        assert_eq!((after.outcomes.len(), after.failed().count()), (3, 1));
        assert_eq!(after.last_failure_ms(100), Some(800));
        let last = ["a", "b", "c"].map(|name| after.last_answer_ms(name, 200));
        assert_eq!(last, [Some(0), Some(750), None]);
        assert_eq!((after.answered_by("b"), after.answered_by("c")), (1, 0));
    }
}

//! Drain: SIGTERM or SIGINT asks tasks to finish; past a deadline they are dropped.

use std::ops::Deref;
use std::time::Duration;

use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{mpsc, watch};
use tracing::{info, warn};

use crate::tasks::{TaskFailed, Tasks};

/// How far the end of the process has come.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum DrainPhase {
    /// Normal work.
    Running,
    /// Finish what is begun, take nothing new.
    Draining,
    /// Stop at once.
    Forced,
}

/// A task's handle of the drain and of the process's [`Tasks`]. The process waits for every clone to be dropped.
#[derive(Debug, Clone)]
pub struct Drain {
    tasks: Tasks,
    _alive: mpsc::Sender<()>,
}

/// The side that begins the drain and waits for its end.
#[derive(Debug)]
pub struct DrainTrigger {
    phase: watch::Sender<DrainPhase>,
    drained: mpsc::Receiver<()>,
    tasks: Tasks,
}

/// A trigger and the handle to clone into tasks.
#[must_use]
pub fn drain() -> (DrainTrigger, Drain) {
    let (phase, ending) = watch::channel(DrainPhase::Running);
    let (alive, drained) = mpsc::channel(1);
    let tasks = Tasks::new(ending);
    let drain = Drain {
        tasks: tasks.clone(),
        _alive: alive,
    };
    let trigger = DrainTrigger {
        phase,
        drained,
        tasks,
    };
    (trigger, drain)
}

impl Deref for Drain {
    type Target = Tasks;

    fn deref(&self) -> &Tasks {
        &self.tasks
    }
}

impl DrainTrigger {
    /// Waits for the first failure of a task.
    pub async fn failed(&self) -> TaskFailed {
        self.tasks.failed().await
    }

    /// Begins the drain, waits at most `deadline` until all clones of [`Drain`] are dropped, then forces the rest.
    /// True when everything ended in time.
    pub async fn drain(mut self, deadline: Duration) -> bool {
        self.phase.send_replace(DrainPhase::Draining);
        if tokio::time::timeout(deadline, self.drained.recv())
            .await
            .is_ok()
        {
            return true;
        }
        warn!(
            deadline_seconds = deadline.as_secs(),
            "the time for shutting down is over; ending the remaining tasks"
        );
        self.phase.send_replace(DrainPhase::Forced);
        false
    }
}

/// Waits for SIGTERM or SIGINT.
///
/// # Errors
/// When the handlers cannot be installed.
pub async fn shutdown_signal() -> std::io::Result<()> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let name = tokio::select! {
        _ = terminate.recv() => "SIGTERM",
        _ = interrupt.recv() => "SIGINT",
    };
    info!(signal = name, "draining");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_drain_ends_when_the_last_view_is_dropped() {
        let (trigger, ending) = drain();
        let task = tokio::spawn(async move {
            ending.draining().await;
            assert_eq!(ending.phase(), DrainPhase::Draining);
        });
        assert!(trigger.drain(Duration::from_secs(30)).await);
        task.await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn past_the_deadline_the_rest_is_forced() {
        let (trigger, ending) = drain();
        let task = tokio::spawn(async move {
            ending.forced().await;
            ending.phase()
        });
        assert!(!trigger.drain(Duration::from_secs(5)).await);
        assert_eq!(task.await.unwrap(), DrainPhase::Forced);
    }
}

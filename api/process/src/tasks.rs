//! Supervised tasks. The main function of a process waits for [`Tasks::failed`] and exits with that error, because a
//! process that has lost a task looks healthy and does only part of its work.

use std::any::Any;
use std::fmt::Display;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;

use futures_util::FutureExt as _;
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinHandle, JoinSet};
use tracing::{Instrument as _, error, error_span};

use crate::drain::DrainPhase;

/// Names a task that panics when it starts. Only debug builds read it.
pub const PANIC_VARIABLE: &str = "CLUSTERMESH_TEST_PANIC";

/// The tasks of a process. A [`crate::Drain`] dereferences to this; unlike it, this handle does not delay the drain.
#[derive(Debug, Clone)]
pub struct Tasks {
    phase: watch::Receiver<DrainPhase>,
    first_failure: watch::Sender<Option<TaskFailed>>,
}

/// A task that the process needs has stopped.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("task `{task}` {cause}")]
pub struct TaskFailed {
    /// The name of the task.
    pub task: &'static str,
    /// How it stopped.
    pub cause: Cause,
}

/// How a task stopped.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Cause {
    /// It panicked with this message.
    #[error("panicked: {0}; this is a bug, please report it")]
    Panicked(String),
    /// It returned this error.
    #[error("failed: {0}")]
    Failed(String),
    /// It returned before the drain.
    #[error("ended before the shutdown; this is a bug, please report it")]
    Ended,
}

/// The result of a task: `()`, a `Result`, or `!` if it never ends.
pub trait Outcome {
    /// The error as text.
    fn error(self) -> Option<String>;
}

impl Outcome for () {
    fn error(self) -> Option<String> {
        None
    }
}

impl Outcome for ! {
    fn error(self) -> Option<String> {
        self
    }
}

impl<E: Display> Outcome for Result<(), E> {
    fn error(self) -> Option<String> {
        self.err().map(|error| format!("{error:#}"))
    }
}

impl Tasks {
    pub(crate) fn new(phase: watch::Receiver<DrainPhase>) -> Self {
        Self {
            phase,
            first_failure: watch::Sender::new(None),
        }
    }

    /// Starts a task that runs until the drain. A panic, an error and an earlier end are failures. An abort through the
    /// returned handle is none.
    pub fn spawn<F>(&self, name: &'static str, task: F) -> JoinHandle<()>
    where
        F: Future<Output: Outcome> + Send + 'static,
    {
        tokio::spawn(self.supervised(name, || false, task))
    }

    /// Starts a task that may end. A panic and an error are failures.
    pub fn spawn_finite<F>(&self, name: &'static str, task: F) -> JoinHandle<()>
    where
        F: Future<Output: Outcome> + Send + 'static,
    {
        tokio::spawn(self.supervised(name, || true, task))
    }

    /// A group for tasks that must not outlive their owner.
    #[must_use]
    pub fn group(&self) -> TaskGroup {
        TaskGroup {
            alive: Arc::new(()),
            set: JoinSet::new(),
            tasks: self.clone(),
        }
    }

    /// Waits for the first failure.
    pub async fn failed(&self) -> TaskFailed {
        let mut changes = self.first_failure.subscribe();
        loop {
            if let Some(failure) = self.failure() {
                return failure;
            }
            // `self` holds a sender, so the channel stays open.
            let _ = changes.changed().await;
        }
    }

    /// The first failure so far.
    #[must_use]
    pub fn failure(&self) -> Option<TaskFailed> {
        self.first_failure.borrow().clone()
    }

    /// The phase now.
    #[must_use]
    pub fn phase(&self) -> DrainPhase {
        *self.phase.borrow()
    }

    /// Waits until the drain begins (a vanished trigger counts as that).
    pub async fn draining(&self) {
        self.reached(DrainPhase::Draining).await;
    }

    /// Waits until work must stop at once.
    pub async fn forced(&self) {
        self.reached(DrainPhase::Forced).await;
    }

    async fn reached(&self, wanted: DrainPhase) {
        let mut phase = self.phase.clone();
        let _ = phase.wait_for(|phase| *phase >= wanted).await;
    }

    fn is_running(&self) -> bool {
        self.phase() == DrainPhase::Running && self.phase.has_changed().is_ok()
    }

    fn supervised<F: Future<Output: Outcome>, M: FnOnce() -> bool>(
        &self,
        name: &'static str,
        may_end: M,
        task: F,
    ) -> impl Future<Output = ()> + use<F, M> {
        let tasks = self.clone();
        // Each wrapper below would hold another copy of a large future.
        let task = Box::pin(task);
        let run = async move {
            panic_if_asked(name);
            task.await.error()
        };
        let supervised = async move {
            let cause = match AssertUnwindSafe(run).catch_unwind().await {
                Err(panic) => Cause::Panicked(panic_message(&*panic)),
                Ok(Some(error)) => Cause::Failed(error),
                Ok(None) if !may_end() && tasks.is_running() => Cause::Ended,
                Ok(None) => return,
            };
            let failure = TaskFailed { task: name, cause };
            error!("{failure}");
            tasks.first_failure.send_modify(|first| {
                first.get_or_insert(failure);
            });
        };
        // At this level every filter keeps the span. In JSON, `name` is taken by the span's own name.
        supervised.instrument(error_span!(parent: None, "task", id = %name))
    }
}

/// Supervised tasks that are aborted when this is dropped. Their failures are those of the process.
#[derive(Debug)]
pub struct TaskGroup {
    /// Dropped before the set: a task may end because the abort of another one has closed its channel.
    alive: Arc<()>,
    set: JoinSet<()>,
    tasks: Tasks,
}

impl TaskGroup {
    /// Like [`Tasks::spawn`].
    pub fn spawn<F>(&mut self, name: &'static str, task: F) -> AbortHandle
    where
        F: Future<Output: Outcome> + Send + 'static,
    {
        let alive = Arc::downgrade(&self.alive);
        let is_dropped = move || alive.strong_count() == 0;
        self.add(self.tasks.supervised(name, is_dropped, task))
    }

    /// Like [`Tasks::spawn_finite`].
    pub fn spawn_finite<F>(&mut self, name: &'static str, task: F) -> AbortHandle
    where
        F: Future<Output: Outcome> + Send + 'static,
    {
        self.add(self.tasks.supervised(name, || true, task))
    }

    /// Aborts the tasks and waits until they are gone.
    pub async fn shutdown(&mut self) {
        self.alive = Arc::new(());
        self.set.shutdown().await;
    }

    fn add(&mut self, task: impl Future<Output = ()> + Send + 'static) -> AbortHandle {
        while self.set.try_join_next().is_some() {}
        self.set.spawn(task)
    }
}

/// Panics if this is a debug build and [`PANIC_VARIABLE`] holds `name`.
pub fn panic_if_asked(name: &str) {
    if cfg!(debug_assertions) && std::env::var_os(PANIC_VARIABLE).is_some_and(|asked| asked == name)
    {
        panic!("{PANIC_VARIABLE} names this task");
    }
}

/// The text of a caught panic.
#[must_use]
pub fn panic_message(panic: &(dyn Any + Send)) -> String {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    let text = text.or_else(|| panic.downcast_ref::<&str>().copied());
    text.unwrap_or("no message").to_owned()
}

#[cfg(test)]
mod tests {
    use std::future::pending;
    use std::time::Duration;

    use super::*;
    use crate::drain;

    async fn broken() {
        panic!("index {} is out of range", 7);
    }

    #[tokio::test]
    async fn a_panic_is_a_failure_that_names_the_task() {
        for may_end in [false, true] {
            let (trigger, drain) = drain();
            tokio::spawn(drain.supervised("dns", move || may_end, broken()));
            let failure = trigger.failed().await.to_string();
            assert!(failure.starts_with("task `dns` panicked: index 7 is out of range"));
        }
    }

    #[tokio::test]
    async fn an_error_is_a_failure_and_the_first_one_stays() {
        let (_trigger, drain) = drain();
        let first = drain.spawn_finite("first", async { Err("no disk") });
        first.await.unwrap();
        drain.spawn("second", broken()).await.unwrap();
        let failure = drain.failed().await.to_string();
        assert_eq!(failure, "task `first` failed: no disk");
    }

    #[tokio::test]
    async fn only_a_finite_task_may_end_before_the_drain() {
        let (_trigger, drain) = drain();
        drain.spawn_finite("once", async {}).await.unwrap();
        assert_eq!(drain.failure(), None);
        drain.spawn("loop", async {}).await.unwrap();
        let failure = drain.failure().unwrap();
        assert_eq!((failure.task, failure.cause), ("loop", Cause::Ended));
    }

    #[tokio::test]
    async fn a_group_ends_its_tasks_and_reports_their_failures() {
        let (_trigger, drain) = drain();
        let (held, released) = tokio::sync::oneshot::channel::<()>();
        let mut group = drain.group();
        group.spawn("holder", async move {
            let _held = held;
            pending::<()>().await;
        });
        drop(group);
        assert!(released.await.is_err());
        assert_eq!(drain.failure(), None);
        let mut group = drain.group();
        group.spawn("loop", async {});
        assert_eq!(drain.failed().await.cause, Cause::Ended);
    }

    #[tokio::test]
    async fn an_abort_and_an_end_with_the_drain_are_no_failures() {
        let (trigger, drain) = drain();
        let tasks = Tasks::clone(&drain);
        let aborted = tasks.spawn("aborted", pending::<()>());
        aborted.abort();
        assert!(aborted.await.unwrap_err().is_cancelled());
        tasks.spawn("endless", pending::<()>());
        let ended = tasks.spawn("loop", async move { drain.draining().await });
        assert!(trigger.drain(Duration::from_secs(60)).await);
        ended.await.unwrap();
        assert_eq!(tasks.failure(), None);
    }
}

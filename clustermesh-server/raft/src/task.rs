//! Tasks that end with the replica.

use std::{future::Future, sync::Arc};

use openraft::async_runtime::{AsyncRuntime, Select2, Watch, WatchReceiver, WatchSender};
use parking_lot::Mutex;
use tracing::{Instrument as _, error_span};

/// Tells tasks to stop.
pub(crate) struct Stopper<R: AsyncRuntime>(Mutex<<R::Watch as Watch>::Sender<bool>>);

/// Tells a task when to stop.
pub(crate) struct Stop<R: AsyncRuntime>(<R::Watch as Watch>::Receiver<bool>);

impl<R: AsyncRuntime> Clone for Stop<R> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<R: AsyncRuntime> Stopper<R> {
    pub(crate) fn new() -> (Self, Stop<R>) {
        let (sender, receiver) = R::Watch::channel(false);
        (Self(Mutex::new(sender)), Stop(receiver))
    }

    pub(crate) fn stop(&self) {
        // If no listener is left, all have stopped.
        self.0
            .lock()
            .send_if_modified(|stopped| !std::mem::replace(stopped, true));
    }
}

impl<R: AsyncRuntime> Stop<R> {
    /// Runs `future` until it ends, or until the replica stops (`None`).
    pub(crate) async fn or<T: Send>(&self, future: impl Future<Output = T> + Send) -> Option<T> {
        let mut receiver = self.0.clone();
        // A dropped sender means stop too.
        let stopped = async move {
            let _stopped_or_gone = receiver.wait_until(|stopped| *stopped).await;
        };
        match R::select2(stopped, future).await {
            Select2::First(()) => None,
            Select2::Second(value) => Some(value),
        }
    }
}

/// Starts a task that nobody waits for.
#[track_caller]
pub(crate) fn spawn<R: AsyncRuntime>(future: impl Future<Output = ()> + Send + 'static) {
    drop(R::spawn(future));
}

type TaskName = Option<&'static str>;
type Reporter<R> = Arc<Mutex<<<R as AsyncRuntime>::Watch as Watch>::Sender<TaskName>>>;

/// Starts the replica's long-lived tasks and learns of their panics. The supervisor of the process needs tokio, and a
/// replica also runs in the simulator.
pub(crate) struct Supervisor<R: AsyncRuntime> {
    reporter: Reporter<R>,
    panicked: <R::Watch as Watch>::Receiver<TaskName>,
}

impl<R: AsyncRuntime> Supervisor<R> {
    pub(crate) fn new() -> Self {
        let (sender, panicked) = R::Watch::channel(None);
        let reporter = Arc::new(Mutex::new(sender));
        Self { reporter, panicked }
    }

    /// The task may end: each one does so when Raft ends.
    #[track_caller]
    pub(crate) fn spawn(
        &self,
        name: &'static str,
        task: impl Future<Output = ()> + Send + 'static,
    ) {
        let report = ReportPanic::<R>(name, Arc::clone(&self.reporter));
        let task = Box::pin(task);
        let supervised = async move {
            let _report = report;
            task.await;
        };
        spawn::<R>(supervised.instrument(error_span!(parent: None, "task", id = %name)));
    }

    /// Waits for a panic, and returns the name of its task.
    pub(crate) async fn panicked(&self) -> &'static str {
        let mut panicked = self.panicked.clone();
        match panicked.wait_until(Option::is_some).await {
            Ok(Some(name)) => name,
            // `self` holds the sender.
            _ => std::future::pending().await,
        }
    }
}

/// Reports without catching, because the simulator must still see the panic.
struct ReportPanic<R: AsyncRuntime>(&'static str, Reporter<R>);

impl<R: AsyncRuntime> Drop for ReportPanic<R> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.1
                .lock()
                .send_if_modified(|first| *first.get_or_insert(self.0) == self.0);
        }
    }
}

#[cfg(test)]
mod tests {
    use openraft_rt_tokio::TokioRuntime;

    use super::*;

    #[tokio::test]
    async fn a_task_that_panics_is_named_and_one_that_ends_is_not() {
        let tasks = Supervisor::<TokioRuntime>::new();
        tasks.spawn("ends", async {});
        tasks.spawn("panics", async { panic!("on purpose") });
        assert_eq!(tasks.panicked().await, "panics");
    }
}

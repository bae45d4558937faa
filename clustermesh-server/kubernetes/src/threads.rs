//! Threads for the parts of the controller. Translation does not yield, so on a shared thread it would delay pods and the Lease.

use anyhow::{Context as _, Result};
use tokio::sync::oneshot;

/// As on the main thread. Debug builds have large futures.
const STACK_BYTES: usize = 8 << 20;

/// Runs `work` on a new thread with a runtime of its own. If this future is dropped, the work and its tasks end when they next yield.
///
/// The work must open its own connections, because a connection is driven by the thread that has opened it.
pub(crate) async fn run<F: Future<Output = Result<()>>>(
    name: &'static str,
    work: impl FnOnce() -> F + Send + 'static,
) -> Result<()> {
    let (mut report, outcome) = oneshot::channel::<Result<()>>();
    let body = move || {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build();
        let ended = match runtime {
            Ok(runtime) => runtime.block_on(async {
                tokio::select! {
                    biased;
                    () = report.closed() => Ok(()),
                    ended = work() => ended,
                }
            }),
            Err(error) => Err(error.into()),
        };
        // The caller may be gone.
        let _ = report.send(ended);
    };
    let thread = std::thread::Builder::new()
        .name(name.to_owned())
        .stack_size(STACK_BYTES);
    thread
        .spawn(body)
        .with_context(|| format!("cannot start thread `{name}`"))?;
    outcome
        .await
        .with_context(|| format!("thread `{name}` panicked; this is a bug, please report it"))?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn busy_work_does_not_block_its_caller_and_ends_with_it() {
        let (started, has_started) = oneshot::channel();
        let (release, released) = std::sync::mpsc::channel::<()>();
        let (write, written) = oneshot::channel();
        let work = run("busy", move || async move {
            started.send(()).unwrap();
            released.recv()?;
            tokio::task::yield_now().await;
            write.send(()).unwrap();
            Ok(())
        });
        tokio::select! {
            ended = work => panic!("{ended:?}"),
            _ = has_started => {}
        }
        release.send(()).unwrap();
        assert!(written.await.is_err(), "a former leader has written");
    }

    #[tokio::test]
    async fn a_panic_names_its_thread() {
        let ended = run("doomed", || async { panic!("on purpose") }).await;
        assert!(ended.unwrap_err().to_string().contains("`doomed` panicked"));
    }
}

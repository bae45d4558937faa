//! Threads outside the runtime, for work that blocks.

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::thread::{Builder, JoinHandle};

use tokio::runtime::{Handle, RuntimeFlavor};
use tracing::error;

/// Starts a thread. If it panics, the process exits, as for a supervised task.
pub fn spawn(
    name: &'static str,
    work: impl FnOnce() + Send + 'static,
) -> io::Result<JoinHandle<()>> {
    Builder::new().name(name.to_owned()).spawn(move || {
        if catch_unwind(AssertUnwindSafe(work)).is_err() {
            error!(
                thread = name,
                "a thread has panicked, so the agent exits; this is a bug, please report it"
            );
            std::process::exit(1);
        }
    })
}

/// Waits for such a thread. The runtime's other tasks move to another worker meanwhile, if it has workers.
pub fn blocking<T>(wait: impl FnOnce() -> T) -> T {
    match Handle::try_current().map(|runtime| runtime.runtime_flavor()) {
        Ok(RuntimeFlavor::MultiThread) => tokio::task::block_in_place(wait),
        _ => wait(),
    }
}

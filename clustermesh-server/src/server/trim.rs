//! Returns the allocator's free pages to the system, after the start and then daily.
//!
//! sled allocates a new buffer for each flush, and touches little of it. Over months, these buffers make every page of glibc's
//! arenas resident, although no more memory is in use.

use std::time::Duration;

use clustermesh_process::{Drain, memory};
use tokio::time::{MissedTickBehavior, interval};

/// Seldom, because a large store's allocations wait meanwhile; see [`memory::give_back`].
const TRIM_EVERY: Duration = Duration::from_hours(24);

pub(super) async fn run(drain: Drain) {
    let mut ticks = interval(TRIM_EVERY);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            _ = ticks.tick() => drop(tokio::task::spawn_blocking(memory::give_back)),
            () = drain.draining() => return,
        }
    }
}

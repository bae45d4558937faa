//! Spares a busy task the polls of the futures that only end it.

use futures_util::stream::{FuturesUnordered, StreamExt as _};

/// Polls `future` only after its own wakes. `select!` polls each branch at any wake of the task, and with thousands of
/// connections every such poll misses the processor's cache.
pub fn on_own_wakes<F: Future>(future: F) -> impl Future<Output = F::Output> {
    let mut one = FuturesUnordered::from_iter([future]);
    async move { one.select_next_some().await }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::future::poll_fn;
    use std::pin::{Pin, pin};
    use std::task::Poll;

    use futures_util::poll;

    use super::*;

    #[tokio::test]
    async fn other_wakes_of_the_task_poll_nothing() {
        let ((sender, mut receiver), polls) = (tokio::sync::oneshot::channel(), Cell::new(0));
        let mut rare = pin!(on_own_wakes(poll_fn(|context| {
            polls.set(polls.get() + 1);
            Pin::new(&mut receiver).poll(context)
        })));
        for _ in 0..10 {
            assert!(poll!(&mut rare).is_pending());
        }
        sender.send(7).unwrap();
        assert_eq!(poll!(&mut rare), Poll::Ready(Ok(7)));
        assert_eq!(polls.get(), 2);
    }
}

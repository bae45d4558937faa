//! Helpers for watch channels and for streamed gRPC responses.

use clustermesh_process::Drain;
use tokio::sync::{mpsc, watch};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

/// Limit of messages that wait in one stream.
const STREAM_MESSAGES_MAX: usize = 256;

/// The sending half of a [`ClientStream`].
pub type ClientSender<T> = mpsc::Sender<Result<T, Status>>;
/// A streamed response.
pub type ClientStream<T> = ReceiverStream<Result<T, Status>>;

/// Stores `value`, and wakes the receivers only if it differs from the last one.
pub fn send_if_new<T: PartialEq>(sender: &watch::Sender<T>, value: T) {
    sender.send_if_modified(|held| std::mem::replace(held, value) != *held);
}

/// Feeds a stream until the client leaves or the drain begins. The task is not supervised, so a panic closes only this
/// stream.
pub fn client_stream<T: Send + 'static, F: Future + Send + 'static>(
    drain: &Drain,
    feed: impl FnOnce(ClientSender<T>) -> F,
) -> ClientStream<T> {
    let (sender, receiver) = mpsc::channel(STREAM_MESSAGES_MAX);
    let (feeding, drain) = (feed(sender.clone()), drain.clone());
    tokio::spawn(async move {
        tokio::select! {
            _ = feeding => {}
            () = sender.closed() => {}
            () = drain.draining() => {}
        }
    });
    ReceiverStream::new(receiver)
}

#[cfg(test)]
mod tests {
    use tokio_stream::StreamExt as _;

    use super::*;

    #[tokio::test]
    async fn a_panic_closes_one_stream_and_the_drain_closes_the_others() {
        let (trigger, drain) = clustermesh_process::drain();
        let feed = |number: u8| {
            client_stream(&drain, move |client| async move {
                assert_ne!(number, 0);
                while client.send(Ok(number)).await.is_ok() {}
            })
        };
        let (mut bad, mut good) = (feed(0), feed(1));
        assert!(bad.next().await.is_none());
        assert_eq!(good.next().await.unwrap().unwrap(), 1);
        assert_eq!(drain.failure(), None);
        drop(trigger);
        while good.next().await.is_some() {}
    }
}

//! Carries one tunnel over successive calls, its *legs*, so that it can move to another TCP connection without losing a byte.
//!
//! Each end sends an empty message on the old leg, ends that, and goes on with the new one. It reads the old leg to its end first.

use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::BytesMut;
use clustermesh_client::Transport;
use clustermesh_client::tunnel::{MESSAGE_BYTES_MAX, QUEUE_MESSAGES};
use clustermesh_rpc::v1::TunnelData;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, split};
use tokio::sync::{Notify, mpsc};
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Streaming};

pub(super) const PEER_METADATA: &str = "clustermesh-peer";
/// A meeting point's response has the tunnel's number here. A `Take` with that number is the tunnel's next leg.
pub(super) const NUMBER_METADATA: &str = "clustermesh-tunnel";
/// Time limit for the next leg to open.
pub(super) const MOVE_TIMEOUT: Duration = Duration::from_secs(10);
/// [`Handle::grown`] is notified after so many bytes.
pub(super) const STEP_BYTES: usize = 32 << 10;

/// Returns the sender of a new call's messages, and its request.
pub(super) fn request(
    metadata: Option<(&'static str, &str)>,
) -> (
    mpsc::Sender<TunnelData>,
    Request<ReceiverStream<TunnelData>>,
) {
    let (outgoing, queued) = mpsc::channel(QUEUE_MESSAGES);
    let mut request = Request::new(ReceiverStream::new(queued));
    // Names of clusters and numbers are always valid values.
    if let Some((key, text)) = metadata
        && let Ok(value) = text.parse()
    {
        request.metadata_mut().insert(key, value);
    }
    (outgoing, request)
}

/// Both directions of one call.
pub(super) struct Leg<T> {
    pub incoming: Streaming<TunnelData>,
    pub outgoing: mpsc::Sender<T>,
}

/// One end of a running tunnel.
#[derive(Debug)]
pub(super) struct Handle<T> {
    /// Boxed, because a channel allocates room for many.
    incoming: mpsc::Sender<Box<Streaming<TunnelData>>>,
    outgoing: mpsc::Sender<mpsc::Sender<T>>,
    bytes: AtomicUsize,
    pub grown: Notify,
}

impl<T> Handle<T> {
    /// Goes on with `leg`. Returns false if the tunnel has ended.
    pub async fn move_to(&self, leg: Leg<T>) -> bool {
        self.outgoing.send(leg.outgoing).await.is_ok()
            && self.incoming.send(Box::new(leg.incoming)).await.is_ok()
    }

    /// Waits for `time`, and returns the bytes that have passed meanwhile, in both directions.
    pub async fn bytes_in(&self, time: Duration) -> usize {
        let before = self.bytes.load(Ordering::Relaxed);
        tokio::time::sleep(time).await;
        self.bytes.load(Ordering::Relaxed).wrapping_sub(before)
    }

    fn count(&self, bytes: usize) {
        let before = self.bytes.fetch_add(bytes, Ordering::Relaxed);
        if before % STEP_BYTES + bytes >= STEP_BYTES {
            self.grown.notify_one();
        }
    }
}

/// The future copies between `connection` and the legs, until one of the two ends.
pub(super) fn carry<T, C: Transport>(
    connection: C,
    first: Leg<T>,
    wrap: fn(TunnelData) -> T,
) -> (Arc<Handle<T>>, impl Future<Output = ()> + use<T, C>) {
    let (incoming, mut next_incoming) = mpsc::channel(1);
    let (outgoing, mut next_outgoing) = mpsc::channel(1);
    let handle = Arc::new(Handle {
        incoming,
        outgoing,
        bytes: AtomicUsize::new(0),
        grown: Notify::new(),
    });
    let counter = Arc::clone(&handle);
    let carried = async move {
        let (mut reader, mut writer) = split(connection);
        let (mut incoming, mut outgoing) = (first.incoming, first.outgoing);
        let send = async {
            loop {
                let mut buffer = BytesMut::with_capacity(MESSAGE_BYTES_MAX);
                let next = tokio::select! {
                    biased;
                    next = next_outgoing.recv() => next,
                    read = reader.read_buf(&mut buffer) => match read {
                        Ok(1..) => None,
                        _ => return,
                    },
                };
                counter.count(buffer.len());
                let message = TunnelData {
                    node: String::new(),
                    data: buffer.freeze(),
                };
                if outgoing.send(wrap(message)).await.is_err() {
                    // The call has ended, but its last messages may not have been written yet.
                    pending::<()>().await;
                }
                if let Some(next) = next {
                    outgoing = next;
                }
            }
        };
        let receive = async {
            while let Ok(Some(message)) = incoming.message().await {
                counter.count(message.data.len());
                if writer.write_all(&message.data).await.is_err() {
                    return;
                }
                if message.data.is_empty() {
                    let next = async {
                        // HTTP/2 resets a call that is dropped before its end, and discards its unsent messages.
                        let _ = incoming.message().await;
                        next_incoming.recv().await
                    };
                    match timeout(MOVE_TIMEOUT, next).await {
                        Ok(Some(next)) => incoming = *next,
                        _ => return,
                    }
                }
            }
        };
        tokio::select! {
            () = send => {}
            () = receive => {}
        }
    };
    (handle, carried)
}

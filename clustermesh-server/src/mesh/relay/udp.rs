//! The UDP sockets of links: one for each that this replica has dialled, and one for all that it has accepted.

use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use clustermesh_process::step::{Purpose, Step};
use clustermesh_process::{Backoff, LastFault};
use clustermesh_relay::udp::Socket;
use clustermesh_relay_core::switch::StreamId;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{MissedTickBehavior, interval, sleep};
use tracing::info;

use super::streams::Streams;

/// A NAT that forgets its mapping interrupts the link for at most this long.
const GREET_EVERY: Duration = Duration::from_millis(250);
const UNANSWERED_GREETINGS_MAX: u32 = 4;
const RETRY: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(5));

/// Serves the links that peers have dialled, and the channels of nodes. Never returns.
pub(super) async fn listen(streams: Arc<Mutex<Streams>>, address: SocketAddr) {
    let mut backoff = RETRY;
    let step = Step::new(
        Purpose::Listen,
        "cannot open the relay's UDP port, so it relays by TCP",
    );
    let socket = loop {
        match Socket::bind(address, None) {
            Ok(socket) => break Arc::new(socket),
            Err(error) => step.fail(format_args!("{address}: {error}")),
        }
        sleep(backoff.pause()).await;
    };
    step.clear();
    socket
        .serve(|batch| {
            streams.lock().take_udp(None, &socket, batch);
        })
        .await;
}

/// Keeps UDP open beside the stream to `endpoint`.
///
/// A load balancer may send it to another replica than the stream. Each attempt has a new source port, and so a new chance.
pub(super) async fn dial(streams: &Mutex<Streams>, link: StreamId, endpoint: &str) -> Infallible {
    let (mut backoff, mut last) = (RETRY, LastFault::default());
    loop {
        sleep(backoff.jittered_pause()).await;
        let Err(error) = attempt(streams, link, endpoint, &mut backoff).await;
        if last.raise(&error) {
            info!(endpoint, %error, "no UDP to the peer's entry point; relaying by TCP and retrying");
        }
    }
}

async fn attempt(
    streams: &Mutex<Streams>,
    link: StreamId,
    endpoint: &str,
    backoff: &mut Backoff,
) -> io::Result<Infallible> {
    let (socket, flow) = Socket::towards(endpoint).await?;
    let socket = Arc::new(socket);
    let (greeted, mut ticks) = (Notify::new(), interval(GREET_EVERY));
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut served = Box::pin(socket.serve(|batch| {
        if batch.flow.remote == flow.remote && streams.lock().take_udp(Some(link), &socket, batch) {
            greeted.notify_one();
        }
    }));
    let mut unanswered = 0;
    while unanswered <= UNANSWERED_GREETINGS_MAX {
        tokio::select! {
            () = &mut served => break,
            () = greeted.notified() => {
                unanswered = 0;
                backoff.reset();
            }
            _ = ticks.tick() => {
                unanswered += 1;
                let greeting = streams.lock().greet(link);
                if let Some(greeting) = greeting {
                    socket.send(flow, &greeting, greeting.len());
                }
            }
        }
    }
    Err(io::ErrorKind::TimedOut.into())
}

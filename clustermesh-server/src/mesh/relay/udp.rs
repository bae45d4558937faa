//! The UDP sockets of links: one for each that this replica has dialled, and one for all that it has accepted.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use clustermesh_process::step::{Purpose, Step};
use clustermesh_process::{Backoff, LastFault};
use clustermesh_relay::udp::Socket;
use clustermesh_relay_core::switch::StreamId;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};
use tracing::info;

use super::streams::Streams;

/// A NAT that forgets its mapping interrupts a link with traffic for at most this long.
const GREET_EVERY: Duration = Duration::from_millis(250);
/// Without traffic. NATs keep a mapping for at least 30 seconds.
const IDLE_GREET_EVERY: Duration = Duration::from_secs(20);
const UNANSWERED_GREETINGS_MAX: u32 = 4;
/// After so many attempts in a row, the next one waits for traffic, or for this long.
const EAGER_ATTEMPTS_MAX: u32 = 12;
const IDLE_RETRY_AFTER: Duration = Duration::from_secs(60);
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
pub(super) async fn dial(streams: &Mutex<Streams>, link: StreamId, endpoint: &str) -> ! {
    let (mut backoff, mut last) = (RETRY, LastFault::default());
    let (used, mut failures) = (streams.lock().uses_of(link), 0_u32);
    loop {
        sleep(backoff.jittered_pause()).await;
        if failures >= EAGER_ATTEMPTS_MAX {
            let _ = timeout(IDLE_RETRY_AFTER, used.notified()).await;
        }
        let answered = || {
            backoff.reset();
            failures = 0;
        };
        let Err(error) = attempt(streams, link, endpoint, &used, answered).await;
        failures = failures.saturating_add(1);
        if last.raise(&error) {
            info!(endpoint, %error, "no UDP to the peer's entry point; relaying by TCP and retrying");
        }
    }
}

async fn attempt(
    streams: &Mutex<Streams>,
    link: StreamId,
    endpoint: &str,
    used: &Notify,
    mut answered: impl FnMut(),
) -> io::Result<!> {
    let (socket, flow) = Socket::towards(endpoint).await?;
    let (socket, is_greeted) = (Arc::new(socket), AtomicBool::new(false));
    let served = socket.serve(|batch| {
        if batch.flow.remote == flow.remote && streams.lock().take_udp(Some(link), &socket, batch) {
            is_greeted.store(true, Ordering::Relaxed);
        }
    });
    let greetings = async {
        let mut unanswered = 0;
        while unanswered <= UNANSWERED_GREETINGS_MAX {
            let greeting = streams.lock().greet(link);
            if let Some(greeting) = greeting {
                socket.send(flow, &greeting, greeting.len());
            }
            sleep(GREET_EVERY).await;
            unanswered += 1;
            if is_greeted.swap(false, Ordering::Relaxed) {
                unanswered = 0;
                answered();
                let _ = timeout(IDLE_GREET_EVERY, used.notified()).await;
                // On a long path, the answer to an earlier greeting comes meanwhile.
                is_greeted.store(false, Ordering::Relaxed);
            }
        }
    };
    tokio::select! {
        () = Box::pin(served) => {}
        () = greetings => {}
    }
    Err(io::ErrorKind::TimedOut.into())
}

//! This node's connection to one relay.

use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use clustermesh_conditions::catalogue::wireguard::RELAY_UNREACHABLE;
use clustermesh_process::budget::Budget;
use clustermesh_process::{Backoff, ClientTls, TlsConnection, dial};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout};
use tokio_rustls::rustls::pki_types::ServerName;
use tracing::debug;

use super::metrics::Outcome;
use super::wire::{self, QUEUE_FRAMES_MAX, Waiting};
use crate::contract::findings::Findings;

/// Time limit for connecting and the TLS handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Pauses before a new connection.
const RECONNECT: Backoff = Backoff::new(Duration::from_secs(5), Duration::from_secs(30));
/// A relay that refuses this node ends the connection sooner. The same fault is then logged only once.
const LASTS_FOR: Duration = Duration::from_secs(60);
/// A relay refuses a node only after the handshake, so a shorter connection proves nothing.
const REFUSED_WITHIN: Duration = Duration::from_secs(2);

/// One relay.
pub struct Link {
    /// Name of the node that relays.
    node: String,
    /// Its host and port.
    address: String,
    queue: mpsc::Sender<Waiting>,
    budget: Budget,
    is_connected: AtomicBool,
    findings: Findings,
}

impl Link {
    /// Returns the link and the queue that [`Link::keep`] empties. `budget` is for frames that wait.
    pub fn new(
        node: &str,
        address: &str,
        budget: Budget,
        findings: Findings,
    ) -> (Self, mpsc::Receiver<Waiting>) {
        let (queue, frames) = mpsc::channel(QUEUE_FRAMES_MAX);
        let link = Self {
            node: node.to_owned(),
            address: address.to_owned(),
            queue,
            budget,
            is_connected: AtomicBool::new(false),
            findings,
        };
        (link, frames)
    }

    /// Name of the node that relays.
    pub fn node(&self) -> &str {
        &self.node
    }

    /// Returns whether the relay is connected.
    pub fn is_connected(&self) -> bool {
        self.is_connected.load(Ordering::Relaxed)
    }

    /// Gives a frame to the relay, or drops it if the queue is full.
    pub fn send(&self, frame: Vec<u8>) -> Outcome {
        let sent = self
            .budget
            .reserve(frame.len())
            .map(|memory| self.queue.try_send((frame, memory)));
        match sent {
            Some(Ok(())) => Outcome::Sent,
            _ => Outcome::Full,
        }
    }

    /// Connects again and again. `name` is the one that the relay's certificate must have. Never returns.
    pub async fn keep(
        &self,
        mut frames: mpsc::Receiver<Waiting>,
        tls: ClientTls,
        name: String,
        take: impl Fn(&[u8]),
    ) {
        let (relay, address) = (&self.node, &self.address);
        let (mut backoff, object) = (RECONNECT, format!("relay {relay}"));
        loop {
            let fault = match self.connect(&tls, &name).await {
                Ok(stream) => {
                    debug!(relay, address, "connected to the relay");
                    // Datagrams that have waited for a connection are too old.
                    while frames.try_recv().is_ok() {}
                    self.is_connected.store(true, Ordering::Relaxed);
                    let begun = Instant::now();
                    let mut carrying = pin!(wire::carry(stream, &mut frames, &take));
                    let error = match timeout(REFUSED_WITHIN, &mut carrying).await {
                        Ok(error) => error,
                        Err(_) => {
                            self.findings.replace(&object, None);
                            carrying.await
                        }
                    };
                    self.is_connected.store(false, Ordering::Relaxed);
                    if begun.elapsed() >= LASTS_FOR {
                        backoff.reset();
                    }
                    error.to_string()
                }
                Err(error) => error,
            };
            let cause = format!("no connection to {address}: {fault}");
            self.findings
                .replace(&object, Some(RELAY_UNREACHABLE.raise(&object, cause)));
            sleep(backoff.jittered_pause()).await;
        }
    }

    async fn connect(&self, tls: &ClientTls, name: &str) -> Result<TlsConnection, String> {
        let name = ServerName::try_from(name.to_owned()).map_err(|error| error.to_string())?;
        let opened = async {
            let stream = dial::connect(self.address.as_str()).await?;
            stream.set_nodelay(true)?;
            tls.connect(name, stream).await
        };
        match timeout(CONNECT_TIMEOUT, opened).await {
            Ok(Ok(stream)) => Ok(stream),
            Ok(Err(error)) => {
                let place = "connection to a relay";
                tls.refused(place, &self.address, &error);
                Err(error.to_string())
            }
            Err(_) => Err(format!("no answer within {} s", CONNECT_TIMEOUT.as_secs())),
        }
    }
}

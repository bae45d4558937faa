//! Offers reverse tunnels to a peer, which may be unable to dial this server. They lead only to this replica's client port.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow};
use clustermesh_api::v1::TunnelData;
use clustermesh_api::v1::reverse_tunnel_client::ReverseTunnelClient;
use clustermesh_client::tunnel::{MESSAGE_BYTES_MAX, QUEUE_MESSAGES, copy};
use clustermesh_client::{Client, ClientConfig};
use clustermesh_process::{Backoff, LastFault, dial};
use futures_util::future::try_join_all;
use tokio::sync::mpsc;
use tokio::time::sleep;
use tokio_stream::wrappers::ReceiverStream;
use tracing::warn;

/// Tunnels of one peer, waiting or in use. Five replicas need one each, and their leader a second one.
const TUNNELS: usize = 8;
/// Keeps a peer that ends each tunnel at once from occupying this server.
const REUSE_PAUSE: Duration = Duration::from_millis(200);
const RECONNECT: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(5));
/// After a connection of this age, the same fault is logged again.
const STEADY_AFTER: Duration = Duration::from_secs(60);

/// Runs until it is dropped. `own` is the client port's address; Linux takes an unspecified one for loopback.
pub(super) async fn keep(peer: String, mut config: ClientConfig, own: SocketAddr) {
    let (mut backoff, mut last) = (RECONNECT, LastFault::default());
    loop {
        let begun = Instant::now();
        let ended = connection(&config, own).await;
        if begun.elapsed() >= STEADY_AFTER {
            backoff.reset();
            last.clear();
        }
        if let Err(error) = ended
            && last.raise(&error)
        {
            warn!(
                peer,
                error = last.current(),
                "cannot offer reverse tunnels, so the peer may be unable to read this cluster; retrying"
            );
        }
        // A replica that takes connections may still not serve.
        config.endpoints.rotate_left(1);
        sleep(backoff.jittered_pause()).await;
    }
}

async fn connection(config: &ClientConfig, own: SocketAddr) -> Result<()> {
    let client = Client::connect(config).await?;
    let tunnels: Vec<_> = (0..TUNNELS).map(|_| offer(client.clone(), own)).collect();
    try_join_all(tunnels).await.map(drop)
}

/// Offers one tunnel after the other, until an offer fails.
async fn offer(peer: Client, own: SocketAddr) -> Result<()> {
    let mut client =
        ReverseTunnelClient::new(peer.channel()).max_decoding_message_size(2 * MESSAGE_BYTES_MAX);
    loop {
        let (outgoing, queued) = mpsc::channel::<TunnelData>(QUEUE_MESSAGES);
        let taken = client.offer(ReceiverStream::new(queued)).await;
        let taken = taken.map_err(|status| anyhow!("{}: {}", peer.endpoint(), status.message()))?;
        let stream = dial::connect(own).await;
        let stream = stream.with_context(|| format!("own client port {own}"))?;
        stream.set_nodelay(true)?;
        copy(stream, taken.into_inner(), outgoing, |data| data).await;
        sleep(REUSE_PAUSE).await;
    }
}

//! The call `clustermesh.v1.Relay/Open`. `clustermesh-relay` has the streams' queues, heartbeats and retries.

use std::sync::Arc;

use clustermesh_rpc::v1::RelayMessage;
use clustermesh_rpc::v1::relay_client::RelayClient;
use tokio::net::TcpStream;
use tokio_stream::Stream;
use tonic::{Request, Streaming};

use crate::connector::{Connector, connected_channel, relay_channel};
pub use crate::error::status_text;
use crate::{Client, ClientConfig, ClientError, Route, Transport};

/// Longest message. It holds a batch of 64 KiB.
pub const MESSAGE_BYTES_MAX: usize = 66 << 10;
/// The same from a server, which also lists its links.
const RESPONSE_BYTES_MAX: usize = 1 << 20;
/// Longest HTTP/2 frame. Each frame is flushed by itself, so the default of 16 KiB takes eight system calls for a batch.
pub const FRAME_BYTES_MAX: u32 = 128 << 10;

/// Gets each TCP connection before its TLS handshake.
pub type Wrap = Arc<dyn Fn(TcpStream) -> Box<dyn Transport> + Send + Sync>;

impl Client {
    /// A client for one relay stream at a time. It sends no HTTP/2 pings, because the stream has heartbeats.
    /// `wrap` is not used with a route.
    ///
    /// # Errors
    /// The configuration is invalid, or its files cannot be read.
    pub fn for_relay(
        config: &ClientConfig,
        route: Option<Arc<dyn Route>>,
        wrap: Wrap,
    ) -> Result<Self, ClientError> {
        let mut connector = Connector::new(config, route)?;
        connector.relay = Some(wrap);
        let connector = Arc::new(connector);
        let channel = relay_channel(&connector)?;
        Ok(Self { channel, connector })
    }

    /// As [`Self::connect_through`], for tunnels that carry relay streams. `wrap` is not used with a route.
    ///
    /// # Errors
    /// The configuration is invalid, or no endpoint accepts.
    pub async fn for_tunnels(
        config: &ClientConfig,
        route: Option<Arc<dyn Route>>,
        wrap: Wrap,
    ) -> Result<Self, ClientError> {
        let mut connector = Connector::new(config, route)?;
        connector.relay = Some(wrap);
        let connector = Arc::new(connector);
        let channel = connected_channel(&connector).await?;
        Ok(Self { channel, connector })
    }

    /// Opens a relay stream.
    ///
    /// # Errors
    /// The server refuses, or cannot be reached.
    pub async fn relay(
        &self,
        request: Request<impl Stream<Item = RelayMessage> + Send + 'static>,
    ) -> Result<Streaming<RelayMessage>, ClientError> {
        let mut service =
            RelayClient::new(self.channel()).max_decoding_message_size(RESPONSE_BYTES_MAX);
        self.opened(service.open(request)).await
    }
}

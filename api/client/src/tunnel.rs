//! Connections to node agents through the server, for clients that cannot reach the nodes.

use std::future::pending;

use bytes::{Bytes, BytesMut};
use clustermesh_rpc::v1::TunnelData;
use clustermesh_rpc::v1::agent_tunnel_client::AgentTunnelClient;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, duplex, split};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Response, Status, Streaming};

use crate::{Client, ClientError, Transport};

/// Most bytes in one message: about one TLS record.
pub const MESSAGE_BYTES_MAX: usize = 16 * 1024;
/// Messages that wait to be sent.
pub const QUEUE_MESSAGES: usize = 2;

impl Client {
    /// Opens a stream to the Hubble port of this node's agent.
    ///
    /// # Errors
    /// The server refuses, or cannot reach the agent.
    pub async fn tunnel(&self, node: &str) -> Result<DuplexStream, ClientError> {
        self.open_tunnel(
            node,
            |mut client, sent| async move { client.open(sent).await },
        )
        .await
    }

    /// Opens a stream to this node's agent, which dials the server for it.
    ///
    /// # Errors
    /// The server refuses, or the agent does not call. `NotFound` means that the node has no session with this replica.
    pub async fn call_back(&self, node: &str) -> Result<DuplexStream, ClientError> {
        self.open_tunnel(node, |mut client, sent| async move {
            client.call_back(sent).await
        })
        .await
    }

    /// Opens the agent's end of such a stream.
    ///
    /// # Errors
    /// No client waits for the node of this certificate.
    pub async fn answer_call_back(&self) -> Result<DuplexStream, ClientError> {
        self.open_tunnel(
            "",
            |mut client, sent| async move { client.answer(sent).await },
        )
        .await
    }

    async fn open_tunnel<F>(
        &self,
        node: &str,
        call: impl FnOnce(AgentTunnelClient<Channel>, ReceiverStream<TunnelData>) -> F,
    ) -> Result<DuplexStream, ClientError>
    where
        F: Future<Output = Result<Response<Streaming<TunnelData>>, Status>>,
    {
        let (outgoing, queued) = mpsc::channel(QUEUE_MESSAGES);
        let first = TunnelData {
            node: node.to_owned(),
            data: Bytes::new(),
        };
        // The queue is empty, and its receiver is alive.
        let _ = outgoing.try_send(first);
        let client = AgentTunnelClient::new(self.channel());
        let answer = call(client, ReceiverStream::new(queued)).await;
        // `fault` would leave this replica when a node is unavailable, and end all other tunnels.
        let answer = answer.map_err(|status| ClientError::from_status(self.endpoint(), status))?;
        let (near, far) = duplex(MESSAGE_BYTES_MAX);
        tokio::spawn(copy(far, answer.into_inner(), outgoing, |data| data));
        Ok(near)
    }
}

/// Copies between a connection and the messages of a tunnel, until one of the two ends.
pub async fn copy<T>(
    connection: impl Transport,
    mut incoming: Streaming<TunnelData>,
    outgoing: mpsc::Sender<T>,
    wrap: fn(TunnelData) -> T,
) {
    let (mut reader, mut writer) = split(connection);
    let send = async {
        loop {
            let mut buffer = BytesMut::with_capacity(MESSAGE_BYTES_MAX);
            if !matches!(reader.read_buf(&mut buffer).await, Ok(1..)) {
                return;
            }
            let message = TunnelData {
                node: String::new(),
                data: buffer.freeze(),
            };
            if outgoing.send(wrap(message)).await.is_err() {
                // The call has ended, but its last messages may not have been written yet.
                pending::<()>().await;
            }
        }
    };
    let receive = async {
        while let Ok(Some(message)) = incoming.message().await {
            if writer.write_all(&message.data).await.is_err() {
                return;
            }
        }
    };
    tokio::select! {
        () = send => {}
        () = receive => {}
    }
}

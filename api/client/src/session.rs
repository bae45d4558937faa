//! Calls of node agents: the stream of records and the session.

use clustermesh_api::limits::{MAX_GRPC_CLIENT_RECV_BYTES, SESSION_QUEUE_MESSAGES};
use clustermesh_rpc::v1::{
    AgentWatchRequest, AgentWatchResponse, Hello, SessionRequest, SessionResponse,
    agent_stream_client::AgentStreamClient, node_session_client::NodeSessionClient,
    session_request::Message,
};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Request;

use crate::watch::require_leader;
use crate::{Client, ClientError, Messages};

/// Records and watermarks, in revision order.
pub type AgentWatch = Messages<AgentWatchResponse>;

/// An open session: its sender, and the server's answers.
#[derive(Debug)]
pub struct NodeSession {
    /// Sends messages to the server. The session ends when all clones are dropped.
    pub sender: SessionSender,
    /// The answers; the first one is a Welcome or a Refused.
    pub responses: Messages<SessionResponse>,
}

/// The sending side of a session. Clones share it.
#[derive(Clone, Debug)]
pub struct SessionSender {
    client: Client,
    requests: mpsc::Sender<SessionRequest>,
}

impl Client {
    /// Lists the state and then follows changes. With a revision of a store that the caller holds, only follows changes
    /// from there.
    ///
    /// # Errors
    /// The call failed.
    pub async fn agent_watch(
        &self,
        store_id: u64,
        resume_after_revision: i64,
    ) -> Result<AgentWatch, ClientError> {
        let request = AgentWatchRequest {
            store_id,
            resume_after_revision,
            takes_watermarks: true,
            ..AgentWatchRequest::default()
        };
        self.watch_records(request).await
    }

    /// The same, with all that a request can say.
    ///
    /// # Errors
    /// The call failed.
    pub async fn watch_records(
        &self,
        request: AgentWatchRequest,
    ) -> Result<AgentWatch, ClientError> {
        self.watch_records_while(request, false).await
    }

    /// The same. With `has_leader`, the stream ends when its replica loses the leader, instead of staying silent.
    ///
    /// # Errors
    /// The call failed.
    pub async fn watch_records_while(
        &self,
        request: AgentWatchRequest,
        has_leader: bool,
    ) -> Result<AgentWatch, ClientError> {
        let mut request = Request::new(request);
        if has_leader {
            require_leader(&mut request);
        }
        let mut service = AgentStreamClient::new(self.channel())
            .max_decoding_message_size(MAX_GRPC_CLIENT_RECV_BYTES);
        let stream = self.opened(service.watch(request)).await?;
        Ok(Messages::new(self, stream))
    }

    /// Opens this machine's session.
    ///
    /// # Errors
    /// The call failed. A refused Hello is the first response.
    pub async fn node_session(&self, hello: Hello) -> Result<NodeSession, ClientError> {
        let (requests, receiver) = mpsc::channel(SESSION_QUEUE_MESSAGES);
        let first = requests.try_send(SessionRequest {
            message: Some(Message::Hello(hello)),
        });
        debug_assert!(first.is_ok(), "the queue is new");
        let mut service = NodeSessionClient::new(self.channel());
        let open = service.open(ReceiverStream::new(receiver));
        let stream = self.opened(open).await?;
        Ok(NodeSession {
            sender: SessionSender {
                client: self.clone(),
                requests,
            },
            responses: Messages::new(self, stream),
        })
    }
}

impl SessionSender {
    /// Queues a message; waits while the queue is full.
    ///
    /// # Errors
    /// The session has ended.
    pub async fn send(&self, message: Message) -> Result<(), ClientError> {
        let request = SessionRequest {
            message: Some(message),
        };
        self.requests
            .send(request)
            .await
            .map_err(|_| ClientError::Closed {
                endpoint: self.client.endpoint(),
            })
    }
}

//! `clustermesh.v1.AgentTunnel`: connects readers and operators to an agent, at its Hubble port or by its call back.
//!
//! The caller names only a node. The address comes from its record and the port from the configuration, so a caller
//! reaches nothing else through the server. The agent checks the caller's certificate itself.

use std::net::SocketAddr;
use std::time::Duration;

use clustermesh_api::RecordKey;
use clustermesh_api::keys::Tree;
use clustermesh_api::names::check_dns_subdomain;
use clustermesh_api::records::Node;
use clustermesh_client::Transport;
use clustermesh_client::tunnel::{MESSAGE_BYTES_MAX, QUEUE_MESSAGES, copy};
use clustermesh_core::auth::Access;
use clustermesh_decisions::Reader as _;
use clustermesh_process::permits::{Full, Permit, Permits};
use clustermesh_process::{Drain, dial};
use clustermesh_rpc::v1::TunnelData;
use clustermesh_rpc::v1::agent_tunnel_server::AgentTunnel;
use tokio::io::duplex;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use crate::auth::{Caller, PERMISSION_DENIED, Role};
use crate::mesh::agents::call_backs::CallBacks;
use crate::mesh::reader::StateReader;
use crate::store::Store;

/// Tunnels of one replica, and those of all readers together. Each takes a socket.
const TUNNELS_MAX: usize = 4_096;
const TUNNELS_OF_READERS_MAX: usize = 2_048;
/// Call backs of one agent to readers. The rest of the agent's 64 connections stay free for operators.
const CALL_BACKS_OF_READERS_MAX: usize = 16;
/// Ends both halves, also if the agent has stopped reading.
const CALL_BACK_LIFETIME: Duration = Duration::from_secs(60);
/// Time limit for the message that names the node.
const FIRST_MESSAGE_TIMEOUT: Duration = Duration::from_secs(10);
/// Time limit for the connection to the agent. Clients wait a little longer.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

type Outgoing = ReceiverStream<Result<TunnelData, Status>>;

/// The service.
#[derive(Debug)]
pub struct TunnelService {
    store: Store,
    cluster: String,
    agent_port: u16,
    call_backs: CallBacks,
    permits: Permits,
    readers_by_node: Permits,
    drain: Drain,
}

impl TunnelService {
    /// Tunnels to `agent_port` of the nodes of `cluster`.
    #[must_use]
    pub fn new(
        store: Store,
        cluster: String,
        agent_port: u16,
        call_backs: CallBacks,
        drain: Drain,
    ) -> Self {
        Self {
            store,
            cluster,
            agent_port,
            call_backs,
            readers_by_node: Permits::new(TUNNELS_MAX, CALL_BACKS_OF_READERS_MAX),
            permits: Permits::new(TUNNELS_MAX, TUNNELS_OF_READERS_MAX),
            drain,
        }
    }

    fn address(&self, name: &str) -> Result<SocketAddr, Status> {
        check_dns_subdomain(name)
            .map_err(|error| Status::invalid_argument(format!("node name: {error}")))?;
        let key = RecordKey::Node {
            tree: Tree::State,
            cluster: self.cluster.clone(),
            name: name.to_owned(),
        };
        let record = self
            .store
            .read(|state| StateReader(state).get(&key.to_bytes()));
        let address = record
            .and_then(|record| Node::decode(&record.value).ok())
            .and_then(|node| node.tunnel_endpoint(true).or(node.tunnel_endpoint(false)))
            .ok_or_else(|| Status::not_found(format!("node {name} has no address on record")))?;
        Ok(SocketAddr::new(address, self.agent_port))
    }

    /// Checks a client, and reads the name of the node that it wants.
    async fn admit(
        &self,
        request: Request<Streaming<TunnelData>>,
    ) -> Result<(String, Streaming<TunnelData>, Permit), Status> {
        let caller = Caller::of(&request)?;
        caller.check_access(Access::Read)?;
        let asker = self.store.asked_by(&request)?;
        asker.permit_records(Access::Read)?;
        let permit = self.permits.take(caller.holder()).map_err(|full| {
            let (Full::All(most) | Full::OfOne(most)) = full;
            Status::resource_exhausted(format!(
                "{most} tunnels to agents are open, which is the limit; ask fewer nodes with --node"
            ))
        })?;
        let mut incoming = request.into_inner();
        let first = timeout(FIRST_MESSAGE_TIMEOUT, incoming.message()).await;
        let Ok(Ok(Some(first))) = first else {
            return Err(Status::invalid_argument(
                "the first message must name a node",
            ));
        };
        Ok((first.node, incoming, permit))
    }

    fn carry(
        &self,
        connection: impl Transport + 'static,
        incoming: Streaming<TunnelData>,
        permits: Vec<Permit>,
        lifetime: Option<Duration>,
    ) -> Response<Outgoing> {
        let (outgoing, queued) = mpsc::channel(QUEUE_MESSAGES);
        let drain = self.drain.clone();
        tokio::spawn(async move {
            let _permits = permits;
            tokio::select! {
                () = copy(connection, incoming, outgoing, Ok) => {}
                () = sleep(lifetime.unwrap_or_default()), if lifetime.is_some() => {}
                () = drain.draining() => {}
            }
        });
        Response::new(ReceiverStream::new(queued))
    }
}

#[tonic::async_trait]
impl AgentTunnel for TunnelService {
    type OpenStream = Outgoing;
    type CallBackStream = Outgoing;
    type AnswerStream = Outgoing;

    async fn open(
        &self,
        request: Request<Streaming<TunnelData>>,
    ) -> Result<Response<Outgoing>, Status> {
        let (node, incoming, permit) = self.admit(request).await?;
        let address = self.address(&node)?;
        let connection = timeout(CONNECT_TIMEOUT, dial::connect(address))
            .await
            .unwrap_or_else(|late| Err(late.into()))
            .and_then(|stream| stream.set_nodelay(true).map(|()| stream))
            .map_err(|error| {
                Status::unavailable(format!("the server cannot connect to {address}: {error}"))
            })?;
        Ok(self.carry(connection, incoming, vec![permit], None))
    }

    async fn call_back(
        &self,
        request: Request<Streaming<TunnelData>>,
    ) -> Result<Response<Outgoing>, Status> {
        let is_limited = Caller::of(&request)?.holder().is_some();
        let (node, incoming, permit) = self.admit(request).await?;
        let of_node = self
            .readers_by_node
            .take(is_limited.then(|| node.clone()))
            .map_err(|_| {
                Status::resource_exhausted("too many readers are asking this agent; try again")
            })?;
        match timeout(CONNECT_TIMEOUT, self.call_backs.request(&node)?).await {
            Ok(Ok(connection)) => Ok(self.carry(
                connection,
                incoming,
                vec![permit, of_node],
                Some(CALL_BACK_LIFETIME),
            )),
            _ => Err(Status::deadline_exceeded(
                "the agent has a session, but does not answer",
            )),
        }
    }

    async fn answer(
        &self,
        request: Request<Streaming<TunnelData>>,
    ) -> Result<Response<Outgoing>, Status> {
        let caller = Caller::of(&request)?;
        caller.check_known()?;
        let Role::Node { name } = caller.role() else {
            return Err(Status::permission_denied(format!(
                "{PERMISSION_DENIED}: a call back needs a node's certificate"
            )));
        };
        let (of_agent, of_client) = duplex(MESSAGE_BYTES_MAX);
        self.call_backs.answer(name, of_client)?;
        // The client's permit counts for both halves.
        Ok(self.carry(
            of_agent,
            request.into_inner(),
            Vec::new(),
            Some(CALL_BACK_LIFETIME),
        ))
    }
}

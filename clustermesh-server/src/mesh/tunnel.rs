//! `clustermesh.v1.AgentTunnel`: connects readers and operators to the Hubble port of an agent.
//!
//! The caller names only a node. The address comes from its record and the port from the configuration, so a caller
//! reaches nothing else through the server. The agent checks the caller's certificate itself.

use std::net::SocketAddr;
use std::time::Duration;

use clustermesh_api::RecordKey;
use clustermesh_api::keys::Tree;
use clustermesh_api::names::check_dns_subdomain;
use clustermesh_api::records::Node;
use clustermesh_api::v1::TunnelData;
use clustermesh_api::v1::agent_tunnel_server::AgentTunnel;
use clustermesh_client::tunnel::{QUEUE_MESSAGES, copy};
use clustermesh_core::auth::Access;
use clustermesh_mesh::Reader as _;
use clustermesh_process::permits::{Full, Permits};
use clustermesh_process::{Drain, dial};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use crate::auth::Caller;
use crate::mesh::reader::StateReader;
use crate::store::Store;

/// Tunnels of one replica, and those of all readers together. Each takes a socket.
const TUNNELS_MAX: usize = 4_096;
const TUNNELS_OF_READERS_MAX: usize = 2_048;
/// Time limit for the message that names the node.
const FIRST_MESSAGE_TIMEOUT: Duration = Duration::from_secs(10);
/// Time limit for the connection to the agent. Clients wait a little longer.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// The service.
#[derive(Debug)]
pub struct TunnelService {
    store: Store,
    cluster: String,
    agent_port: u16,
    permits: Permits,
    drain: Drain,
}

impl TunnelService {
    /// Tunnels to `agent_port` of the nodes of `cluster`.
    #[must_use]
    pub fn new(store: Store, cluster: String, agent_port: u16, drain: Drain) -> Self {
        Self {
            store,
            cluster,
            agent_port,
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
}

#[tonic::async_trait]
impl AgentTunnel for TunnelService {
    type OpenStream = ReceiverStream<Result<TunnelData, Status>>;

    async fn open(
        &self,
        request: Request<Streaming<TunnelData>>,
    ) -> Result<Response<Self::OpenStream>, Status> {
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
        let address = self.address(&first.node)?;
        let connection = timeout(CONNECT_TIMEOUT, dial::connect(address))
            .await
            .unwrap_or_else(|late| Err(late.into()))
            .and_then(|stream| stream.set_nodelay(true).map(|()| stream))
            .map_err(|error| {
                Status::unavailable(format!("the server cannot connect to {address}: {error}"))
            })?;
        let (outgoing, queued) = mpsc::channel(QUEUE_MESSAGES);
        let drain = self.drain.clone();
        tokio::spawn(async move {
            let _permit = permit;
            tokio::select! {
                () = copy(connection, incoming, outgoing, Ok) => {}
                () = drain.draining() => {}
            }
        });
        Ok(Response::new(ReceiverStream::new(queued)))
    }
}

//! The local API on a Unix socket, for the CNI plugin, people and tools.

mod service;

use std::path::Path;

use clustermesh_api::v1::agent_server::AgentServer;
use clustermesh_api::v1::cni_server::CniServer;
use clustermesh_process::Drain;
use tokio::net::UnixListener;
use tokio_stream::wrappers::UnixListenerStream;

pub use service::AgentService;

use crate::base::root_socket::listen_for_root;
use crate::control::cni::CniService;

/// The bound socket.
pub struct LocalApi {
    listener: UnixListener,
}

impl LocalApi {
    /// Binds the socket, for root only. The state folder is locked, so an existing socket belongs to no running agent.
    ///
    /// # Errors
    /// The run folder or the socket cannot be made.
    pub fn bind(path: &Path) -> anyhow::Result<Self> {
        let listener = listen_for_root(path)?;
        Ok(Self { listener })
    }

    /// Serves until the drain.
    pub async fn serve(self, cni: CniService, agent: AgentService, drain: Drain) {
        let served = tonic::transport::Server::builder()
            .add_service(CniServer::new(cni))
            .add_service(AgentServer::new(agent))
            .serve_with_incoming_shutdown(UnixListenerStream::new(self.listener), async move {
                drain.draining().await;
            })
            .await;
        if let Err(error) = served {
            tracing::error!(%error, "the agent's socket is no longer served; CNI calls fail until the agent restarts");
        }
    }
}

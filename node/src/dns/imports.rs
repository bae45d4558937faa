//! The resolver of a connector. It answers the cluster's DNS server with the ClusterIPs of imports, and forwards nothing.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use clustermesh_node_core::Snapshot;
use clustermesh_node_core::connector::DNS_PORT;
use clustermesh_node_core::dns::{Names, Reply, answer, refused};
use clustermesh_process::permits::{Permit, Permits};
use tokio::sync::watch;

use super::listen::{Client, Listeners, Resolver};
use super::pending::Queries;
use super::redirect::Redirected;
use super::{CONNECTIONS_MAX, CONNECTIONS_OF_ONE_MAX};

/// Its sockets close when this is dropped.
#[derive(Default)]
pub struct ImportResolver {
    names: watch::Sender<Names>,
    listeners: Listeners,
}

struct Answering {
    names: watch::Receiver<Names>,
    device: Arc<str>,
    permits: Permits,
    pending: Queries,
}

impl ImportResolver {
    /// Takes the names from the records.
    pub fn follow(&self, model: &Snapshot) {
        let services = model.declared_services();
        let imports = services.filter(|(_, service)| service.import.is_some());
        self.names
            .send_replace(Names::of_declared(imports, |_, _| Vec::new()));
    }

    /// Keeps the sockets open, for queries that arrive by `device`. Returns why they are not.
    pub fn listen(&mut self, address: IpAddr, device: &Arc<str>) -> Option<String> {
        let answering = Arc::new(Answering {
            names: self.names.subscribe(),
            device: Arc::clone(device),
            permits: Permits::new(CONNECTIONS_MAX, CONNECTIONS_OF_ONE_MAX),
            pending: Queries::default(),
        });
        let fault = self.listeners.reconcile(&answering, &[address], DNS_PORT)?;
        Some(format!(
            "names in clusterset.local do not resolve here, and the connector retries: {fault}"
        ))
    }
}

impl Resolver for Answering {
    const SHARES_PORT: bool = false;

    fn device(&self) -> Option<&str> {
        Some(&self.device)
    }

    fn serves(&self, _: IpAddr) -> bool {
        true
    }

    fn permit(&self, client: IpAddr) -> Option<Permit> {
        self.permits.take(Some(client.to_string())).ok()
    }

    fn pending(&self) -> &Queries {
        &self.pending
    }

    fn redirected(
        &self,
        _: SocketAddr,
        _: SocketAddr,
        _: bool,
    ) -> anyhow::Result<Option<Redirected>> {
        Ok(None)
    }

    fn answer(&self, client: &Client, query: &[u8]) -> Result<Option<Vec<u8>>, ()> {
        let reply = answer(Some(&self.names.borrow()), query, client.by_udp);
        match reply {
            Reply::Answer { bytes, .. } => Ok(Some(bytes)),
            Reply::Ignore => Ok(None),
            Reply::Forward => Err(()),
        }
    }

    async fn forward(&self, _: &Client, query: &[u8]) -> Option<Vec<u8>> {
        refused(query)
    }
}

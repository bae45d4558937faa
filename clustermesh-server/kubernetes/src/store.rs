//! The controller's connection to the cluster's server.

use std::time::Duration;

use clustermesh_client::{ClientConfig, ClientError, TlsPaths};
use clustermesh_kubernetes_admin::cluster::{self, BACKOFF};
use kube::Client;
use tokio::time::sleep;
use tracing::{info, warn};

/// Pause between looks for the server.
const LOOK_INTERVAL: Duration = Duration::from_secs(1);

/// The server, wherever it is.
#[derive(Clone)]
pub struct Store {
    pub(crate) kubernetes: Client,
    cluster: String,
    port: u16,
    tls: TlsPaths,
    endpoints: Vec<String>,
    pub(crate) client: clustermesh_client::Client,
}

impl Store {
    /// Waits until Kubernetes knows the server's node.
    ///
    /// # Errors
    /// The certificate cannot be used.
    pub async fn find(
        kubernetes: Client,
        cluster: String,
        port: u16,
        tls: TlsPaths,
    ) -> Result<Self, ClientError> {
        let mut backoff = BACKOFF;
        let endpoints = loop {
            match cluster::server_endpoints(&kubernetes, &cluster, port).await {
                Ok(endpoints) if !endpoints.is_empty() => break endpoints,
                Ok(_) => sleep(LOOK_INTERVAL).await,
                Err(error) => {
                    let error = format!("{error:#}");
                    warn!(error, "cannot find the server; trying again");
                    sleep(backoff.pause()).await;
                }
            }
        };
        let client = client(&endpoints, &tls)?;
        Ok(Self {
            kubernetes,
            cluster,
            port,
            tls,
            endpoints,
            client,
        })
    }

    /// The same server by a new connection.
    pub(crate) fn reconnect(self, kubernetes: Client) -> Result<Self, ClientError> {
        Ok(Self {
            kubernetes,
            client: client(&self.endpoints, &self.tls)?,
            ..self
        })
    }

    /// The connection to it.
    pub(crate) fn client(&self) -> &clustermesh_client::Client {
        &self.client
    }

    /// The server may have moved to another node.
    pub(crate) async fn look_again(&mut self) {
        let found = cluster::server_endpoints(&self.kubernetes, &self.cluster, self.port).await;
        if let Ok(endpoints) = found
            && !endpoints.is_empty()
            && endpoints != self.endpoints
            && let Ok(client) = client(&endpoints, &self.tls)
        {
            (self.endpoints, self.client) = (endpoints, client);
        }
    }
}

fn client(endpoints: &[String], tls: &TlsPaths) -> Result<clustermesh_client::Client, ClientError> {
    info!(?endpoints, "writing to the cluster's server");
    clustermesh_client::Client::new(&ClientConfig {
        endpoints: endpoints.to_vec(),
        tls: Some(tls.into()),
        server_name: None,
    })
}

//! Gathers a cluster's state and its list of conditions, for `status`, `troubleshoot` and the UI alike.

use std::time::Duration;

use anyhow::Result;
use clustermesh_client::trust::near_expiry;
use clustermesh_client::{Client, ClientError};
use clustermesh_conditions::catalogue::certificates;
use clustermesh_conditions::catalogue::commands::{SERVER_POD_UNREADY, STATUS};
use clustermesh_conditions::list::{LIST_BYTES_MAX, bounded};
use clustermesh_conditions::{Condition, Conditions, mesh, servers};
use clustermesh_rpc::v1::MeshStatusResponse;
use serde_json::Value;
use tokio::time::timeout;

use crate::connect::Way;
use crate::global::GlobalArgs;
use crate::replicas::{self, Replica};
use crate::{cloud, conditions, unenforced};

/// The commands must also answer while Kubernetes' API server is in trouble.
const KUBERNETES_TIMEOUT: Duration = Duration::from_secs(3);

/// The server's status of the cluster, and what only a command can see. `None` is a part that does not apply or cannot be read.
#[derive(Debug, Default)]
pub struct Overview {
    /// `None` for a plain store, which is no cluster of a mesh, and after an error, which is then in `failed`.
    pub status: Option<MeshStatusResponse>,
    pub failed: Option<ClientError>,
    pub replicas: Vec<Replica>,
    /// False: nothing can be changed, and this is what one replica knew last.
    pub quorum: bool,
    pub cloud_nodes: Option<Vec<Value>>,
    pub unready_servers: Option<Vec<String>>,
    /// The policies of the first CNI plugin, or why they cannot be listed.
    pub unread_policies: Option<Result<Vec<String>, String>>,
    /// The coming end of the certificate that this command uses.
    pub expiry: Option<Condition>,
}

impl Overview {
    pub async fn ask(global: &GlobalArgs, client: &Client) -> Result<Self> {
        let (replicas, status) =
            tokio::join!(replicas::ask(global, client), client.known_mesh_status());
        let (replicas, quorum) = replicas?;
        let (status, failed) = match status {
            Ok(status) => (Some(status), None),
            // A plain store is no cluster of a mesh.
            Err(error) if error.is_unimplemented() => (None, None),
            // The replicas may still say why the server gives no status.
            Err(error) if error.is_transient() => (None, Some(error)),
            Err(error) => return Err(error.into()),
        };
        let mut seen = Self {
            quorum: quorum && !status.as_ref().is_some_and(|status| status.stale),
            status,
            failed,
            replicas,
            ..Self::default()
        };
        if let Some(status) = seen.status.as_ref().filter(|_| seen.quorum) {
            seen.cloud_nodes = cloud::ask(client, status).await;
        }
        let way = Way::of(global).await?;
        if let Some(access) = way.access {
            let cluster = access.installation();
            let unready = timeout(KUBERNETES_TIMEOUT, cluster.unready_servers()).await;
            seen.unready_servers = unready.ok().and_then(Result::ok);
            seen.unread_policies = unenforced::of_first_plugin(cluster).await;
        } else if let Some(files) = &way.config.tls {
            // A kubeconfig's certificate is short-lived on purpose.
            let remedy = "issue a new one, because the servers do not extend a user's certificate: docs/operations/certificates.md";
            seen.expiry = near_expiry(files).map(|(is_past, cause)| {
                certificates::of_expiry(is_past)
                    .raise("client", cause)
                    .with_remedy(remedy)
            });
        }
        Ok(seen)
    }

    /// The server's conditions, with those that this command has found.
    pub fn conditions(&self) -> Conditions {
        let status = self.status.as_ref();
        let mut list = status.map(conditions::of_server).unwrap_or_default();
        let mut found = Vec::from_iter(self.expiry.clone());
        if !self.quorum && !status.is_some_and(|status| status.stale) {
            found.push(mesh::no_quorum());
        }
        found.extend(
            self.failed
                .iter()
                .map(|error| STATUS.raise("server", error.to_string())),
        );
        found.extend(self.replicas.iter().flat_map(Replica::conditions));
        found.extend(
            self.cloud_nodes
                .iter()
                .flatten()
                .filter_map(cloud::condition),
        );
        found.extend(self.unread_policies.as_ref().and_then(unenforced::bypassed));
        let unready = self.unready_servers.iter().flatten();
        found.extend(unready.map(|reason| SERVER_POD_UNREADY.raise("server", reason)));
        servers::add_own(&mut list.entries, found);
        bounded(list, LIST_BYTES_MAX)
    }
}

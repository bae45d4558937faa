//! The peers that share a Service, but whose backends their group or the ServiceImportPolicies leave out.

use anyhow::Result;
use clustermesh_api::Kind;
use clustermesh_api::manifest::{ManifestKind, ServiceImportPolicyManifest, ServiceManifest};
use clustermesh_api::records::{ClusterService, EndpointSlice};
use clustermesh_client::Client;
use clustermesh_rpc::v1::MeshStatusResponse;
use serde::Serialize;

use super::{MAX_SLICES, slices};

/// The JSON field names are an interface.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Excluded {
    pub clusters: Vec<String>,
    /// `NAMESPACE/NAME` of the namespace's policies.
    pub policies: Vec<String>,
}

impl Excluded {
    /// Goes by the server's copies, so it names no peer whose backends are still there.
    pub async fn ask(
        client: &Client,
        mesh: &MeshStatusResponse,
        namespace: &str,
        name: &str,
    ) -> Result<Self> {
        let mut found = Self::default();
        let prefix = format!("{}{namespace}/", ManifestKind::ServiceImportPolicy.prefix());
        for kv in client.list_prefix(&prefix).collect(MAX_SLICES).await?.kvs {
            if let Ok(policy) = ServiceImportPolicyManifest::decode(&kv.value) {
                let name = policy.metadata.name;
                found.policies.push(format!("{namespace}/{name}"));
            }
        }
        let key = ManifestKind::Service.key(namespace, name);
        let Some(kv) = client.get(key.to_bytes()).await? else {
            return Ok(found);
        };
        let service = ServiceManifest::decode(&kv.value)?;
        let name = service.shared_name();
        for peer in &mesh.peers {
            let prefix = Kind::Services.cache_prefix(&peer.cluster);
            let is_excluded = match client.get(format!("{prefix}{namespace}/{name}")).await? {
                Some(kv) => ClusterService::decode(&kv.value)?.is_excluded(),
                // Cilium may publish only slices.
                None => {
                    let prefix = Kind::EndpointSlices.cache_prefix(&peer.cluster);
                    let slices = slices(client, prefix, namespace, &name).await?;
                    slices.iter().any(EndpointSlice::is_excluded)
                }
            };
            if is_excluded {
                found.clusters.push(peer.cluster.clone());
            }
        }
        Ok(found)
    }

    /// `None` if no peer is excluded.
    pub fn text(&self) -> Option<String> {
        let reason = match self.policies.join(", ").as_str() {
            "" => "Clusters of a linked group need one.".to_owned(),
            policies => format!("The namespace has {policies}."),
        };
        (!self.clusters.is_empty()).then(|| {
            format!(
                "The backends in {} are left out: no ServiceImportPolicy allows them. {reason}",
                self.clusters.join(", "),
            )
        })
    }
}

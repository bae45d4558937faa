//! Undoes the controller's edit of CoreDNS's configuration.

use anyhow::Result;
use clustermesh_kubernetes_core::multicluster::corefile::{self, CUSTOM, MAIN};
use k8s_openapi::api::core::v1::ConfigMap;
use kube::api::{Patch, PatchParams};
use kube::{Api, Client};
use serde_json::json;

use crate::cluster::Said as _;

/// Namespace of CoreDNS's ConfigMaps.
pub const COREDNS_NAMESPACE: &str = "kube-system";

/// Takes the controller's block out of CoreDNS's configuration, because another Service may get the address in it.
///
/// # Errors
/// The API server does not answer or forbids it.
pub async fn restore_coredns(client: &Client) -> Result<()> {
    let api = Api::<ConfigMap>::namespaced(client.clone(), COREDNS_NAMESPACE);
    for name in [MAIN, CUSTOM] {
        let map = api.get_opt(name).await.said()?.unwrap_or_default();
        let held = map.data.unwrap_or_default();
        let mut data = held.clone();
        for text in data.values_mut() {
            let (before, after) = corefile::around_own_block(text);
            *text = format!("{before}{after}");
        }
        if data != held {
            let metadata = json!({"resourceVersion": map.metadata.resource_version});
            let patch = Patch::Merge(json!({"metadata": metadata, "data": data}));
            api.patch(name, &PatchParams::default(), &patch)
                .await
                .said()?;
        }
    }
    Ok(())
}

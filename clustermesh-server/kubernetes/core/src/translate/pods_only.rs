//! Ordinary Services that the mesh balances for pods, while kube-proxy keeps serving the nodes.
//!
//! Policies need that: egress rules must see the backend's address, and the backend must see the client's. The nodes must not
//! depend on it. The controller reaches the API server by such a Service, and could never correct an outdated address.

use std::collections::BTreeMap;

use clustermesh_api::manifest::{Manifest, NoAddress};
use k8s_openapi::api::core::v1::{Service, ServiceSpec};

use super::{Backends, beside_kube_proxy, checked, has_cluster_ip, manifest, selects_workloads};

/// Whether this is the Service of the API server.
#[must_use]
pub fn is_api_server(namespace: &str, name: &str) -> bool {
    (namespace, name) == ("default", "kubernetes")
}

/// Returns `None` if the mesh cannot have the Service. Then kube-proxy serves the pods, too.
pub(super) fn service(
    service: &Service,
    spec: ServiceSpec,
    annotations: BTreeMap<String, String>,
    backends: &Backends,
) -> Option<Manifest> {
    if !has_cluster_ip(&spec) {
        return None;
    }
    let are_workloads = selects_workloads(&spec, backends);
    let mut manifest = beside_kube_proxy(service, spec, annotations, backends).ok()?;
    manifest.spec.pods_only = true;
    if !are_workloads {
        manifest.spec.selector.clear();
        manifest.spec.endpoints.clone_from(&backends.endpoints);
    }
    checked(Manifest::Service(manifest)).ok()
}

/// The API server's Service without its ClusterIP, where the mesh balances no ordinary Service. Policies need its backends for
/// the entity `kube-apiserver`. Returns `None` for all other Services.
pub(super) fn addresses_of_api_server(
    service: &Service,
    spec: ServiceSpec,
    backends: &Backends,
) -> Option<Manifest> {
    let metadata = &service.metadata;
    if !is_api_server(metadata.namespace.as_ref()?, metadata.name.as_ref()?) {
        return None;
    }
    let mut manifest = manifest(service, spec, BTreeMap::new(), backends, false).ok()?;
    manifest.spec.cluster_ips.clear();
    manifest.spec.cluster_ip = Some(NoAddress::None);
    manifest.spec.endpoints.clone_from(&backends.endpoints);
    checked(Manifest::Service(manifest)).ok()
}

//! Lists the objects of a cluster for `clustermesh check`. It needs only the permission to list, and nothing of ours has to be installed.

use anyhow::Result;
use clustermesh_kubernetes_core::check::{Input, is_input};
use clustermesh_kubernetes_core::gateway::kinds::{crds, is_policy, served};
use clustermesh_kubernetes_core::readable::Readable;
use kube::Api;
use kube::api::{ApiResource, DynamicObject, GroupVersionKind, ListParams};
use serde_json::json;

use crate::access::{ApiError, Context, Target};

/// CRDs and ConfigMaps are large.
const PAGE: u32 = 50;
/// Group, kind and field selector.
const BUILT_IN: [(&str, &str, &str); 9] = [
    ("", "Namespace", ""),
    ("", "Service", ""),
    ("", "ConfigMap", ""),
    ("", "Secret", "type=kubernetes.io/tls"),
    ("", "Secret", "type=Opaque"),
    ("discovery.k8s.io", "EndpointSlice", ""),
    ("networking.k8s.io", "Ingress", ""),
    ("networking.k8s.io", "IngressClass", ""),
    ("networking.k8s.io", "NetworkPolicy", ""),
];

async fn list(
    context: &Context,
    of: &ApiResource,
    fields: &str,
) -> Result<Vec<DynamicObject>, ApiError> {
    let api = Api::<Readable<DynamicObject>>::all_with(context.client.clone(), of);
    let (mut all, mut params) = (Vec::new(), ListParams::default().limit(PAGE).fields(fields));
    loop {
        let page = context
            .call(&format!("list {}", of.plural), None, api.list(&params))
            .await?;
        all.extend(page.items.into_iter().map(|read| read.0));
        params.continue_token = page.metadata.continue_.filter(|token| !token.is_empty());
        if params.continue_token.is_none() {
            return Ok(all);
        }
    }
}

/// Reads all that the controller would. Without the permission for Secrets, they are assumed to be valid.
///
/// # Errors
/// The kubeconfig cannot be used, or another kind cannot be listed.
pub async fn read_cluster(target: &Target) -> Result<Input> {
    let context = Context::load(target).await?;
    let mut kinds = Vec::from(BUILT_IN.map(|(group, kind, fields)| {
        (
            ApiResource::from_gvk(&GroupVersionKind::gvk(group, "v1", kind)),
            fields,
        )
    }));
    for crd in list(&context, &crds(), "").await? {
        let wanted = served(&crd)
            .filter(|kind| is_input((&kind.group, &kind.kind)) || is_policy(&crd.metadata));
        kinds.extend(wanted.map(|of| (of, "")));
    }
    let mut input = Input {
        is_complete: true,
        has_secrets: true,
        ..Input::default()
    };
    for (of, fields) in kinds {
        match list(&context, &of, fields).await {
            Err(error) if of.kind == "Secret" && error.is_forbidden() => input.has_secrets = false,
            listed => input.objects.extend(listed?.into_iter().map(|object| {
                let mut object = json!(object);
                (object["apiVersion"], object["kind"]) = (json!(of.api_version), json!(of.kind));
                object
            })),
        }
    }
    Ok(input)
}

//! Reads the objects of other CNI plugins, whose CRDs a cluster may lack.

use anyhow::Result;
use futures_util::future::try_join_all;
use kube::Api;
use kube::api::{ApiResource, DynamicObject, GroupVersionKind, ListParams};
use serde_json::{Value, json};

use super::first_names;
use crate::access::{ApiError, Installation};

const PAGE: u32 = 500;
const NOT_FOUND: u16 = 404;

/// Groups with their versions. The first one that is served counts.
type Groups = &'static [(&'static str, &'static str)];

/// Calico's API server shows the objects of the first group again in the second. Newer installations may have only that one.
pub(super) const CALICO: Groups = &[("crd.projectcalico.org", "v1"), ("projectcalico.org", "v3")];
pub(super) const AZURE: Groups = &[("acn.azure.com", "v1alpha")];
const ADMIN: Groups = &[("policy.networking.k8s.io", "v1alpha1")];
const AWS: Groups = &[("networking.k8s.aws", "v1alpha1")];
/// Policies that a first plugin enforces, and Clustermesh does not read.
const POLICIES: [(Groups, &str); 8] = [
    (CALICO, "GlobalNetworkPolicy"),
    (CALICO, "NetworkPolicy"),
    (ADMIN, "AdminNetworkPolicy"),
    (ADMIN, "BaselineAdminNetworkPolicy"),
    (
        &[("policy.networking.k8s.io", "v1alpha2")],
        "ClusterNetworkPolicy",
    ),
    (AWS, "ApplicationNetworkPolicy"),
    (AWS, "ClusterNetworkPolicy"),
    (
        &[("vpcresources.k8s.aws", "v1beta1")],
        "SecurityGroupPolicy",
    ),
];

/// Lists a kind in all namespaces. Each object's `kind` is followed by its group, as kubectl takes it.
pub(super) async fn list(
    cluster: &Installation,
    groups: Groups,
    kind: &str,
) -> Result<Vec<Value>, ApiError> {
    'groups: for (group, version) in groups {
        let of = ApiResource::from_gvk(&GroupVersionKind::gvk(group, version, kind));
        let api = Api::<DynamicObject>::all_with(cluster.client().clone(), &of);
        let (mut all, mut params) = (Vec::new(), ListParams::default().limit(PAGE));
        loop {
            let listed = async {
                match api.list(&params).await {
                    Err(kube::Error::Api(status)) if status.code == NOT_FOUND => Ok(None),
                    listed => listed.map(Some),
                }
            };
            let permission = format!("list {}.{group}", of.plural);
            let Some(page) = cluster.context().call(&permission, None, listed).await? else {
                continue 'groups;
            };
            all.extend(page.items.into_iter().map(|object| {
                let mut object = json!(object);
                object["kind"] = format!("{kind}.{group}").into();
                object
            }));
            params.continue_token = page.metadata.continue_.filter(|token| !token.is_empty());
            if params.continue_token.is_none() {
                return Ok(all);
            }
        }
    }
    Ok(Vec::new())
}

/// Names the policies of a chained cluster's first plugin. Traffic with other clusters and VMs bypasses them.
///
/// # Errors
/// The API server refuses, or does not answer.
pub async fn unread_policies(cluster: &Installation) -> Result<Vec<String>> {
    let lists = try_join_all(POLICIES.map(|(groups, kind)| list(cluster, groups, kind))).await?;
    let name = |policy: &Value| {
        let parts = [
            &policy["kind"],
            &policy["metadata"]["namespace"],
            &policy["metadata"]["name"],
        ];
        Vec::from_iter(parts.into_iter().filter_map(Value::as_str)).join("/")
    };
    Ok(lists.iter().flatten().map(name).collect())
}

/// The warning about those policies; `None` without any.
#[must_use]
pub fn unread_warning(policies: &[String]) -> Option<String> {
    (!policies.is_empty()).then(|| {
        format!(
            "Clustermesh does not read these policies of the first CNI plugin: {}. Traffic with other clusters and VMs bypasses them, \
             and they cannot allow what a Kubernetes NetworkPolicy denies. Repeat their rules in NetworkPolicies or CiliumNetworkPolicies",
            first_names(policies)
        )
    })
}

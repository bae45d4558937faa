//! Policies of Cilium's kinds, those in tiers, and ours for egress, as Kubernetes has them where their definitions are installed.

use std::borrow::Cow;

use clustermesh_api::manifest::{
    KIND_CIDR_GROUP, KIND_CILIUM_CLUSTERWIDE_POLICY, KIND_CILIUM_POLICY,
    KIND_CLUSTER_EGRESS_POLICY, KIND_CLUSTER_NETWORK_POLICY, KIND_EGRESS_GATEWAY_POLICY,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use k8s_openapi::{ClusterResourceScope, NamespaceResourceScope};
use kube::Resource;
use serde::Deserialize;
use serde_json::Value;

use crate::objects::{Objects, Watched};

/// Fields that all kinds share. The manifest's reader judges the rest.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct PolicyObject {
    /// Its name.
    pub metadata: ObjectMeta,
    /// The policy, if it is one.
    pub spec: Value,
    /// Several in one object.
    pub specs: Value,
}

/// A kind of its own for the API server, with the same content.
macro_rules! kind_of_policy {
    ($(#[$doc:meta])* $name:ident, $kind:expr, $plural:literal, $scope:ty, $group:literal, $version:literal) => {
        $(#[$doc])*
        #[derive(Clone, Debug, Deserialize)]
        pub struct $name(PolicyObject);

        impl Resource for $name {
            type DynamicType = ();
            type Scope = $scope;

            fn kind(_: &()) -> Cow<'_, str> {
                Cow::Borrowed($kind)
            }

            fn group(_: &()) -> Cow<'_, str> {
                Cow::Borrowed($group)
            }

            fn version(_: &()) -> Cow<'_, str> {
                Cow::Borrowed($version)
            }

            fn plural(_: &()) -> Cow<'_, str> {
                Cow::Borrowed($plural)
            }

            fn meta(&self) -> &ObjectMeta {
                &self.0.metadata
            }

            fn meta_mut(&mut self) -> &mut ObjectMeta {
                &mut self.0.metadata
            }
        }

        impl Watched for $name {
            const KIND: &'static str = $plural;
            const MAY_LACK: bool = true;

            fn apply(self, objects: &mut Objects) {
                objects.add_custom($kind, self.0);
            }

            fn remove(name: &(String, String), objects: &mut Objects) {
                objects.remove_custom($kind, name);
            }

            fn names(objects: &Objects) -> Vec<(String, String)> {
                objects.names_of_custom($kind)
            }

            fn meta(&self) -> &ObjectMeta {
                &self.0.metadata
            }
        }
    };
}

kind_of_policy!(
    /// A policy for pods of one namespace.
    CiliumNetworkPolicy,
    KIND_CILIUM_POLICY,
    "ciliumnetworkpolicies",
    NamespaceResourceScope,
    "cilium.io",
    "v2"
);

kind_of_policy!(
    /// A policy for pods of all namespaces.
    CiliumClusterwideNetworkPolicy,
    KIND_CILIUM_CLUSTERWIDE_POLICY,
    "ciliumclusterwidenetworkpolicies",
    ClusterResourceScope,
    "cilium.io",
    "v2"
);

kind_of_policy!(
    /// A policy for egress gateways. The mesh has it as one of its own kind.
    CiliumEgressGatewayPolicy,
    KIND_CLUSTER_EGRESS_POLICY,
    "ciliumegressgatewaypolicies",
    ClusterResourceScope,
    "cilium.io",
    "v2"
);

kind_of_policy!(
    /// A policy for egress gateways that the owners of a namespace write.
    EgressGatewayPolicy,
    KIND_EGRESS_GATEWAY_POLICY,
    "egressgatewaypolicies",
    NamespaceResourceScope,
    "clustermesh.io",
    "v1"
);

kind_of_policy!(
    /// A policy in a tier, for pods of all namespaces.
    ClusterNetworkPolicy,
    KIND_CLUSTER_NETWORK_POLICY,
    "clusternetworkpolicies",
    ClusterResourceScope,
    "policy.networking.k8s.io",
    "v1alpha2"
);

kind_of_policy!(
    /// Ranges of addresses that policies name together.
    CiliumCidrGroup,
    KIND_CIDR_GROUP,
    "ciliumcidrgroups",
    ClusterResourceScope,
    "cilium.io",
    "v2"
);

//! Manifests: what an operator applies, their validation, and how the server stores them.

mod annotations;
mod check;
mod checks;
mod cidr_group;
mod cilium_egress;
mod cilium_policy;
mod cluster_policy;
mod egress;
mod evacuation;
mod network_policy;
mod nulls;
mod peer_view;
mod policy_level;
mod preference;
mod reach;
mod service;
mod workload;

use std::collections::BTreeMap;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

pub use annotations::{
    AFFINITY_ANNOTATION, Affinity, AnnotationError, GLOBAL_ANNOTATION, SHARED_ANNOTATION,
    ServiceAnnotations,
};
pub use check::{Fault, ManifestError};
pub use checks::{CheckType, ServiceCheck};
pub use cidr_group::{CIDR_GROUP_ALPHA_VERSION, CidrGroupManifest, CidrGroupSpec};
pub use cilium_policy::{
    CILIUM_API_VERSION, CiliumCidr, CiliumDefaultDeny, CiliumEgress, CiliumEntity, CiliumIcmp,
    CiliumIcmps, CiliumIngress, CiliumName, CiliumPolicyManifest, CiliumPort, CiliumPortRule,
    CiliumProtocol, CiliumRule, CiliumService, CiliumServiceName, CiliumServiceSelector,
    CiliumSide, cilium_label_key, selects_namespaces,
};
pub use cluster_policy::{
    CLUSTER_POLICY_API_VERSION, CLUSTER_POLICY_BETA_VERSION, ClusterEgressRule, ClusterIngressRule,
    ClusterNetworkPolicyManifest, ClusterNetworkPolicySpec, ClusterPolicyAction, ClusterPolicyPeer,
    ClusterPolicyPods, ClusterPolicyPort, ClusterPolicyPortRange, ClusterPolicyProtocol,
    ClusterPolicyRule, ClusterPolicyTier, ClusterPolicyTransport,
};
pub use egress::{
    EgressGateway, EgressGatewayPolicyManifest, EgressGatewayPolicySpec, EgressGatewayPolicyStatus,
    EgressIpPoolManifest, EgressIpPoolSpec, EgressPods, PlannedGateway, StoredEgressGatewayPolicy,
};
pub use evacuation::{EvacuationManifest, EvacuationSpec, EvacuationStatus, StoredEvacuation};
pub use network_policy::{
    EgressRule, IngressRule, IpBlock, LabelOperator, LabelRequirement, LabelSelector,
    NETWORK_POLICY_API_VERSION, NetworkPolicyManifest, NetworkPolicySpec, POLICY_MODE_ANNOTATION,
    PORT_NAME_LABEL_PREFIX, PolicyPeer, PolicyPort, PolicyProtocol, PolicyType, PortNumberOrName,
    named_port, port_name_label,
};
pub use peer_view::{PeerViewManifest, PeerViewSpec};
pub use policy_level::{POLICY_LEVEL, POLICY_LEVEL_TIERS, unknown_at_policy_level};
pub use preference::{CLUSTERS_ANNOTATION, ClusterPreference, TrafficDistribution};
pub use reach::{EndpointPort, ServiceEndpoints, SessionAffinity, TrafficPolicy};
pub use service::{
    IpFamily, NoAddress, Protocol, ServiceManifest, ServicePort, ServiceSpec, ServiceStatus,
    StoredService,
};
pub use workload::{StoredWorkload, WorkloadManifest, WorkloadSpec, WorkloadStatus};

use crate::{
    limits::MAX_MANIFEST_BYTES,
    records::{error::DecodeError, json},
};

/// `apiVersion` of all kinds but those of Kubernetes.
pub const API_VERSION: &str = "clustermesh.io/v1";
/// `kind` of a Service.
pub const KIND_SERVICE: &str = "Service";
/// `kind` of a Workload.
pub const KIND_WORKLOAD: &str = "Workload";
/// `kind` of a PeerView, which belongs to no namespace.
pub const KIND_PEER_VIEW: &str = "PeerView";
/// Kind of a machine, which can be deleted and not applied: its agent announces it.
pub const KIND_NODE: &str = "Node";
/// `kind` of a NetworkPolicy.
pub const KIND_NETWORK_POLICY: &str = "NetworkPolicy";
/// `kind` of a CiliumNetworkPolicy.
pub const KIND_CILIUM_POLICY: &str = "CiliumNetworkPolicy";
/// `kind` of a CiliumClusterwideNetworkPolicy, which belongs to no namespace.
pub const KIND_CILIUM_CLUSTERWIDE_POLICY: &str = "CiliumClusterwideNetworkPolicy";
/// `kind` of a CiliumCIDRGroup, which belongs to no namespace.
pub const KIND_CIDR_GROUP: &str = "CiliumCIDRGroup";
/// `kind` of a ClusterNetworkPolicy, which belongs to no namespace.
pub const KIND_CLUSTER_NETWORK_POLICY: &str = "ClusterNetworkPolicy";
/// `kind` of an Evacuation, which belongs to no namespace.
pub const KIND_EVACUATION: &str = "Evacuation";
/// `kind` of an EgressGatewayPolicy.
pub const KIND_EGRESS_GATEWAY_POLICY: &str = "EgressGatewayPolicy";
/// `kind` of a ClusterEgressGatewayPolicy, which belongs to no namespace.
pub const KIND_CLUSTER_EGRESS_POLICY: &str = "ClusterEgressGatewayPolicy";
/// `kind` of a CiliumEgressGatewayPolicy, which is read as a [`KIND_CLUSTER_EGRESS_POLICY`].
pub const KIND_CILIUM_EGRESS_POLICY: &str = "CiliumEgressGatewayPolicy";
/// `kind` of an EgressIPPool, which belongs to no namespace.
pub const KIND_EGRESS_IP_POOL: &str = "EgressIPPool";
/// Namespace of a manifest that names none.
pub const DEFAULT_NAMESPACE: &str = "default";

/// Fields that every object has.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Metadata {
    /// Name, unique in its namespace and kind.
    pub name: String,
    /// Namespace.
    #[serde(default = "default_namespace")]
    pub namespace: String,
    /// Labels.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
    /// Annotations.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub annotations: BTreeMap<String, String>,
    /// The controller that keeps the object; none if people applied it. A controller deletes only its own objects.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owner: Option<String>,
}

fn default_namespace() -> String {
    DEFAULT_NAMESPACE.to_owned()
}

/// An object of one kind: `apiVersion`, `kind`, `metadata`, `spec`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Object<Spec> {
    /// [`API_VERSION`], or [`NETWORK_POLICY_API_VERSION`].
    pub api_version: String,
    /// One of `KIND_*`.
    pub kind: String,
    /// Name, labels, annotations.
    pub metadata: Metadata,
    /// The desired state. It may be left out if none of its fields is required.
    #[serde(default, bound(deserialize = "Spec: Deserialize<'de> + Default"))]
    pub spec: Spec,
}

/// A stored object: the manifest and what the server decided.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stored<Spec, Status> {
    /// The manifest as applied.
    #[serde(flatten, bound(deserialize = "Spec: Deserialize<'de> + Default"))]
    pub object: Object<Spec>,
    /// Decisions of the server.
    pub status: Status,
}

/// Any manifest.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Manifest {
    /// A Service.
    Service(ServiceManifest),
    /// A Workload.
    Workload(WorkloadManifest),
    /// A PeerView.
    PeerView(PeerViewManifest),
    /// A NetworkPolicy.
    NetworkPolicy(NetworkPolicyManifest),
    /// A CiliumNetworkPolicy or CiliumClusterwideNetworkPolicy.
    CiliumPolicy(CiliumPolicyManifest),
    /// A CiliumCIDRGroup.
    CidrGroup(CidrGroupManifest),
    /// A ClusterNetworkPolicy.
    ClusterNetworkPolicy(ClusterNetworkPolicyManifest),
    /// An Evacuation.
    Evacuation(EvacuationManifest),
    /// An EgressGatewayPolicy or ClusterEgressGatewayPolicy.
    EgressGatewayPolicy(EgressGatewayPolicyManifest),
    /// An EgressIPPool.
    EgressIpPool(EgressIpPoolManifest),
}

impl Manifest {
    /// Reads and validates one manifest. An unknown field is an error, so that typing mistakes are noticed.
    ///
    /// # Errors
    /// Too long, no JSON, another `apiVersion` or `kind`, an unknown field, or a broken rule; the error names the object.
    pub fn from_json(json: &[u8]) -> Result<Self, ManifestError> {
        if json.len() > MAX_MANIFEST_BYTES {
            return Err(ManifestError::TooLarge(json.len()));
        }
        let manifest = check::read(&nulls::removed(json))?;
        check::validate(&manifest)?;
        Ok(manifest)
    }

    /// Like [`Self::from_json`], but returns every broken rule, so that people can correct all at once.
    ///
    /// # Errors
    /// The manifest cannot be read, or breaks rules. The list is never empty.
    pub fn read_all_faults(json: &[u8]) -> Result<Self, Vec<ManifestError>> {
        let manifest = check::read(&nulls::removed(json)).map_err(|error| vec![error])?;
        let faults = check::faults(&manifest);
        if faults.is_empty() {
            return Self::from_json(json).map_err(|error| vec![error]);
        }
        Err(faults)
    }

    /// The JSON, with defaults filled in.
    #[must_use]
    pub fn to_json(&self) -> Bytes {
        match self {
            Self::Service(object) => json::encode(object),
            Self::Workload(object) => json::encode(object),
            Self::PeerView(object) => object.encode(),
            Self::NetworkPolicy(object) => object.encode(),
            Self::CiliumPolicy(object) => object.encode(),
            Self::CidrGroup(object) => object.encode(),
            Self::ClusterNetworkPolicy(object) => object.encode(),
            Self::Evacuation(object) => json::encode(object),
            Self::EgressGatewayPolicy(object) => json::encode(object),
            Self::EgressIpPool(object) => object.encode(),
        }
    }

    /// Its kind.
    #[must_use]
    pub fn kind(&self) -> &'static str {
        match self {
            Self::Service(_) => KIND_SERVICE,
            Self::Workload(_) => KIND_WORKLOAD,
            Self::PeerView(_) => KIND_PEER_VIEW,
            Self::NetworkPolicy(_) => KIND_NETWORK_POLICY,
            Self::CiliumPolicy(object) if object.is_clusterwide() => KIND_CILIUM_CLUSTERWIDE_POLICY,
            Self::CiliumPolicy(_) => KIND_CILIUM_POLICY,
            Self::CidrGroup(_) => KIND_CIDR_GROUP,
            Self::ClusterNetworkPolicy(_) => KIND_CLUSTER_NETWORK_POLICY,
            Self::Evacuation(_) => KIND_EVACUATION,
            Self::EgressGatewayPolicy(object) if object.kind == KIND_CLUSTER_EGRESS_POLICY => {
                KIND_CLUSTER_EGRESS_POLICY
            }
            Self::EgressGatewayPolicy(_) => KIND_EGRESS_GATEWAY_POLICY,
            Self::EgressIpPool(_) => KIND_EGRESS_IP_POOL,
        }
    }

    /// Its metadata.
    #[must_use]
    pub const fn metadata(&self) -> &Metadata {
        match self {
            Self::Service(object) => &object.metadata,
            Self::Workload(object) => &object.metadata,
            Self::PeerView(object) => &object.metadata,
            Self::NetworkPolicy(object) => &object.metadata,
            Self::CiliumPolicy(object) => &object.metadata,
            Self::CidrGroup(object) => &object.metadata,
            Self::ClusterNetworkPolicy(object) => &object.metadata,
            Self::Evacuation(object) => &object.metadata,
            Self::EgressGatewayPolicy(object) => &object.metadata,
            Self::EgressIpPool(object) => &object.metadata,
        }
    }

    /// Its namespace; empty if it belongs to the whole cluster.
    #[must_use]
    pub fn namespace(&self) -> &str {
        match self {
            Self::PeerView(_)
            | Self::Evacuation(_)
            | Self::EgressIpPool(_)
            | Self::CidrGroup(_)
            | Self::ClusterNetworkPolicy(_) => "",
            Self::CiliumPolicy(object) => object.namespace(),
            Self::EgressGatewayPolicy(object) => object.namespace(),
            _ => &self.metadata().namespace,
        }
    }
}

impl<Spec, Status> Stored<Spec, Status>
where
    Spec: Serialize + for<'de> Deserialize<'de> + Default,
    Status: Serialize + for<'de> Deserialize<'de>,
{
    /// Reads the JSON; unknown fields, of newer writers, are ignored.
    ///
    /// # Errors
    /// Not JSON of this shape.
    pub fn decode(value: &[u8]) -> Result<Self, DecodeError> {
        json::decode(value)
    }

    /// The bytes to store.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        json::encode(self)
    }
}

#[cfg(test)]
mod tests;

//! Manifests: what an operator applies, their validation, and how the server stores them.
//!
//! A kind is a file with a [`Definition`], and a line in the list `kinds!` below.

mod active_cluster;
mod admin_policy;
mod annotations;
mod bgp_neighbor;
mod bgp_password;
mod check;
mod checks;
mod cidr_group;
mod cilium_egress;
mod cilium_policy;
mod cloud_node;
mod cluster_policy;
mod descriptor;
mod drill;
mod egress;
mod egress_pool;
mod evacuation;
mod failover;
mod import_policy;
mod kinds;
mod load_balancer_ip;
mod load_balancer_pool;
mod mtls;
mod multicluster;
mod network_policy;
mod nulls;
mod peer_view;
mod preference;
mod proxy_access;
mod proxy_gateway;
mod proxy_passwords;
mod proxy_route;
mod proxy_settings;
mod reach;
mod service;
mod service_parent;
mod tracing_policy;
mod visibility;
mod workload;

use std::{borrow::Borrow, collections::BTreeMap};

use bytes::Bytes;
use serde::{Deserialize, Serialize, de::DeserializeOwned};

pub use active_cluster::{
    ActiveClusterManifest, ActiveClusterSpec, DECISION_LABEL, Decision, KIND_ACTIVE_CLUSTER,
    StoredActiveCluster,
};
pub use annotations::{
    AFFINITY_ANNOTATION, Affinity, AnnotationError, GLOBAL_ANNOTATION, NAT46X64_ANNOTATION,
    REFUSED_ANNOTATION, SHARED_ANNOTATION, ServiceAnnotations, is_own_annotation, misspelt,
};
pub use bgp_neighbor::{
    BgpAdvertisement, BgpBfd, BgpLearn, BgpNeighborManifest, BgpNeighborSpec, BgpRouteKind,
    KIND_BGP_NEIGHBOR,
};
pub use bgp_password::{BgpPasswordManifest, BgpPasswordSpec, KIND_BGP_PASSWORD};
pub use check::{Fault, ManifestError};
pub use checks::{CheckType, ServiceCheck};
pub use cidr_group::{CidrGroupManifest, CidrGroupSpec};
pub use cilium_policy::{
    CILIUM_API_VERSION, CiliumCidr, CiliumDefaultDeny, CiliumEgress, CiliumEntity,
    CiliumHeaderMatch, CiliumHttpRule, CiliumIcmp, CiliumIcmps, CiliumIngress, CiliumKafkaRule,
    CiliumName, CiliumPolicyManifest, CiliumPort, CiliumPortRule, CiliumProtocol, CiliumProxied,
    CiliumRule, CiliumService, CiliumServiceName, CiliumServiceSelector, CiliumSide,
    GATEWAY_IDENTITY_LABEL, GATEWAY_LABEL, GATEWAY_NAME_LABEL, KAFKA_API_KEYS,
    KAFKA_TOPIC_BYTES_MAX, UNNAMED_CLUSTER, cilium_label_key, selects_namespaces,
};
pub use cloud_node::{
    CLOUD_INTERFACES_MAX, CloudInterface, CloudNodeManifest, CloudNodeSpec, CloudNodeStatus,
    CloudPhase, KIND_CLOUD_NODE, StoredCloudNode,
};
pub use cluster_policy::{
    CLUSTER_POLICY_API_VERSION, ClusterEgressRule, ClusterIngressRule,
    ClusterNetworkPolicyManifest, ClusterNetworkPolicySpec, ClusterPolicyAction, ClusterPolicyPeer,
    ClusterPolicyPods, ClusterPolicyPort, ClusterPolicyPortRange, ClusterPolicyProtocol,
    ClusterPolicyRule, ClusterPolicyTier, ClusterPolicyTransport,
};
pub use descriptor::{
    ApiKind, Crd, Definition, Descriptor, InKubernetes, Listing, Receivers, Scope,
};
pub use drill::{DrillManifest, DrillSpec, DrillStatus, KIND_DRILL, StoredDrill};
pub use egress::{
    EgressGateway, EgressGatewayPolicyManifest, EgressGatewayPolicySpec, EgressGatewayPolicyStatus,
    EgressPods, PlannedGateway, StoredEgressGatewayPolicy,
};
pub use egress_pool::{EgressIpPoolManifest, EgressIpPoolSpec};
pub use evacuation::{EvacuationManifest, EvacuationSpec, EvacuationStatus, StoredEvacuation};
pub use failover::{
    BY_KUBE_PROXY_ANNOTATION, DRAIN_SECONDS_MAX, FAILOVER_ANNOTATION, Failover, OutlierDetection,
};
pub use import_policy::{
    ALL_SERVICES, KIND_SERVICE_IMPORT_POLICY, ServiceImportPolicyManifest, ServiceImportPolicySpec,
};
pub use load_balancer_ip::{
    Anycast, KIND_LOAD_BALANCER_IP, LoadBalancerIpManifest, LoadBalancerIpSpec,
    LoadBalancerIpStatus, SERVICE_NAMESPACE_LABEL, Sharing, StoredLoadBalancerIp,
};
pub use load_balancer_pool::{
    AddressRange, InterfacePattern, KIND_LOAD_BALANCER_POOL, L2Announcement,
    LoadBalancerPoolManifest, LoadBalancerPoolSpec,
};
pub use mtls::{MTLS_LABEL, MtlsMode};
pub use multicluster::{EXPORT_ANNOTATION, HOSTNAME_ANNOTATION, IMPORT_ANNOTATION, Import};
pub use network_policy::{
    EgressRule, IngressRule, IpBlock, LabelOperator, LabelRequirement, LabelSelector,
    NETWORK_POLICY_API_VERSION, NetworkPolicyManifest, NetworkPolicySpec, POLICY_MODE_ANNOTATION,
    PORT_NAME_LABEL_PREFIX, PolicyPeer, PolicyPort, PolicyProtocol, PolicyType, PortNumberOrName,
    named_port, port_name_label,
};
pub use peer_view::{PeerViewManifest, PeerViewSpec};
pub use preference::{CLUSTERS_ANNOTATION, ClusterPreference, TrafficDistribution};
pub use proxy_access::{
    BasicAuth, ClientLimits, ExternalAuth, RateLimit, RequestVariable, RouteAccess,
};
pub use proxy_gateway::{
    ClientValidation, GatewayListener, KIND_PROXY_CERTIFICATE, KIND_PROXY_GATEWAY,
    ListenerProtocol, ProxyCertificateManifest, ProxyCertificateSpec, ProxyGatewayManifest,
    ProxyGatewaySpec, Reference,
};
pub use proxy_passwords::{
    KIND_PROXY_PASSWORD_FILE, PasswordHash, ProxyPasswordFileManifest, ProxyPasswordFileSpec,
};
pub use proxy_route::{
    BackendProtocol, BackendTls, ClientAuth, HeaderChanges, KIND_PROXY_ROUTE, ProxyFeature,
    ProxyRouteManifest, ProxyRouteSpec, RouteBackend, RouteCertificate, RouteCors, RouteFilters,
    RouteHost, RouteMatch, RouteMirror, RouteParent, RoutePath, RouteRedirect, RouteRetry,
    RouteRewrite, RouteRule, RouteService, RouteSession, SessionKind,
};
pub use proxy_settings::{Compression, GatewaySettings, TlsVersion};
pub use reach::{
    ClientIpConfig, EndpointPort, ExportedHost, ExportedPort, ServiceEndpoints, SessionAffinity,
    SessionAffinityConfig, TrafficPolicy,
};
pub use service::{
    IpFamily, NoAddress, Protocol, ServiceManifest, ServicePort, ServiceSpec, ServiceStatus,
    ServiceType, StoredService,
};
pub use service_parent::ServiceParent;
pub use tracing_policy::{KIND_TRACING_POLICY, TracingPolicyManifest, TracingPolicySpec, tracing};
pub use visibility::{VISIBILITY_ANNOTATION, VISIBILITY_PORTS_MAX, Visibility};
pub use workload::{
    SOCKET_LB_ANNOTATION, StoredWorkload, WorkloadManifest, WorkloadSpec, WorkloadStatus,
};

use crate::records::{error::DecodeError, json};

kinds::kinds! {
    Service(ServiceManifest),
    Workload(WorkloadManifest),
    PeerView(PeerViewManifest),
    ServiceImportPolicy(ServiceImportPolicyManifest),
    NetworkPolicy(NetworkPolicyManifest),
    CiliumPolicy(CiliumPolicyManifest),
    ClusterNetworkPolicy(ClusterNetworkPolicyManifest),
    CidrGroup(CidrGroupManifest),
    TracingPolicy(TracingPolicyManifest),
    EgressGatewayPolicy(EgressGatewayPolicyManifest),
    EgressIpPool(EgressIpPoolManifest),
    LoadBalancerPool(LoadBalancerPoolManifest),
    LoadBalancerIp(LoadBalancerIpManifest),
    BgpNeighbor(BgpNeighborManifest),
    BgpPassword(BgpPasswordManifest),
    ProxyGateway(ProxyGatewayManifest),
    ProxyRoute(ProxyRouteManifest),
    ProxyCertificate(ProxyCertificateManifest),
    ProxyPasswordFile(ProxyPasswordFileManifest),
    Evacuation(EvacuationManifest),
    Drill(DrillManifest),
    ActiveCluster(ActiveClusterManifest),
    CloudNode(CloudNodeManifest),
}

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

impl<Spec: Serialize + DeserializeOwned + Default> Object<Spec> {
    /// Reads the stored JSON; unknown fields, of newer writers, are ignored.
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

impl<Spec, Status> Borrow<Object<Spec>> for Stored<Spec, Status> {
    fn borrow(&self) -> &Object<Spec> {
        &self.object
    }
}

impl<Spec, Status> From<Stored<Spec, Status>> for Object<Spec> {
    fn from(stored: Stored<Spec, Status>) -> Self {
        stored.object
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

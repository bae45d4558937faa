//! The kind `Service`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnetwork::IpNetwork;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{
    ApiKind, CLUSTERS_ANNOTATION, ClusterPreference, Decision, Definition, Descriptor,
    ExportedHost, FAILOVER_ANNOTATION, Failover, Fault, Import, InKubernetes, KIND_SERVICE,
    ManifestError, Object, Receivers, ServiceAnnotations, ServiceCheck, ServiceEndpoints,
    SessionAffinity, SessionAffinityConfig, Stored, TrafficDistribution, TrafficPolicy, check,
};

/// A Service manifest.
pub type ServiceManifest = Object<ServiceSpec>;
/// The value of `clustermesh.io/services/v1/<ns>/<name>`.
pub type StoredService = Stored<ServiceSpec, ServiceStatus>;

/// A service: which workloads back it, on which ports.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct ServiceSpec {
    /// Labels that a workload of the same namespace must have to back the service. A global service without them uses only other clusters' backends.
    #[serde(default)]
    pub selector: BTreeMap<String, String>,
    /// Of the selected workloads, only those with these names back the service; left out: all do.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub workloads: Option<BTreeSet<String>>,
    /// Ports.
    pub ports: Vec<ServicePort>,
    /// Families of its ClusterIPs; empty = all that the cluster has.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ip_families: Vec<IpFamily>,
    /// `None`: the service is headless.
    #[serde(rename = "clusterIP", default, skip_serializing_if = "Option::is_none")]
    pub cluster_ip: Option<NoAddress>,
    /// ClusterIPs that somebody else has assigned, at most one per family; empty = the server chooses.
    #[serde(rename = "clusterIPs", default, skip_serializing_if = "Vec::is_empty")]
    pub cluster_ips: Vec<IpAddr>,
    /// More addresses at which outside clients reach the service, on its ports.
    #[serde(rename = "externalIPs", default, skip_serializing_if = "Vec::is_empty")]
    pub external_ips: Vec<IpAddr>,
    /// `LoadBalancer`: the service also gets addresses from the pools.
    #[serde(rename = "type", default, skip_serializing_if = "Option::is_none")]
    pub service_type: Option<ServiceType>,
    /// The address that it requests from the pools.
    #[serde(
        rename = "loadBalancerIP",
        default,
        skip_serializing_if = "Option::is_none"
    )]
    pub load_balancer_ip: Option<IpAddr>,
    /// Load balancer addresses that somebody else has assigned. Unlike `externalIPs`, they obey the source ranges.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub load_balancer_ingress: Vec<IpAddr>,
    /// Clients that may use the load balancer addresses; empty = all.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(with = "Vec<String>")]
    pub load_balancer_source_ranges: Vec<IpNetwork>,
    /// Whether a client keeps its backend.
    #[serde(default, skip_serializing_if = "SessionAffinity::is_none")]
    pub session_affinity: SessionAffinity,
    /// For how long a client keeps its backend; left out: three hours.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub session_affinity_config: Option<SessionAffinityConfig>,
    /// Nodes whose backends serve pods and nodes.
    #[serde(default, skip_serializing_if = "TrafficPolicy::is_cluster")]
    pub internal_traffic_policy: TrafficPolicy,
    /// Nodes whose backends serve outside clients. With `Local`, backends see the client's own address.
    #[serde(default, skip_serializing_if = "TrafficPolicy::is_cluster")]
    pub external_traffic_policy: TrafficPolicy,
    /// HTTP port on which every node says whether it has backends.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub health_check_node_port: Option<u16>,
    /// Backends that are not workloads. They replace the selector. Other clusters use those within the server's `cluster.exportable_ranges`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub endpoints: Vec<ServiceEndpoints>,
    /// Only pods are balanced. kube-proxy serves the same addresses for processes in a node's own network.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub pods_only: bool,
    /// All selected workloads count as ready, whatever their probes say, also while they terminate.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub publish_not_ready_addresses: bool,
    /// Checks that each backend has to pass; empty: each port has to accept connections.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub checks: Vec<ServiceCheck>,
    /// Clusters that new connections of this cluster's clients go to.
    #[serde(default, skip_serializing_if = "ClusterPreference::is_empty")]
    pub clusters: ClusterPreference,
    /// Reactions of this cluster's nodes to failing backends.
    #[serde(default, skip_serializing_if = "Failover::is_empty")]
    pub failover: Failover,
    /// Backends that each node prefers among these; left out: it has no preference.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub traffic_distribution: Option<TrafficDistribution>,
}

impl ServiceSpec {
    /// True when the service is headless.
    #[must_use]
    pub const fn is_headless(&self) -> bool {
        self.cluster_ip.is_some()
    }
}

/// The types of service that differ from the usual one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum ServiceType {
    /// Nodes announce its addresses to outside clients.
    LoadBalancer,
}

/// The word that takes the place of an address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum NoAddress {
    /// `None`, as Kubernetes writes it.
    None,
}

/// An address family.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, JsonSchema,
)]
pub enum IpFamily {
    /// IPv4.
    IPv4,
    /// IPv6.
    IPv6,
}

impl IpFamily {
    /// The family of an address.
    #[must_use]
    pub const fn of(address: IpAddr) -> Self {
        match address {
            IpAddr::V4(_) => Self::IPv4,
            IpAddr::V6(_) => Self::IPv6,
        }
    }

    /// `IPv4` or `IPv6`.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::IPv4 => "IPv4",
            Self::IPv6 => "IPv6",
        }
    }
}

/// A transport protocol.
#[derive(
    Clone,
    Copy,
    Debug,
    Default,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    Serialize,
    Deserialize,
    JsonSchema,
)]
pub enum Protocol {
    /// TCP.
    #[default]
    #[serde(rename = "TCP")]
    Tcp,
    /// UDP.
    #[serde(rename = "UDP")]
    Udp,
}

impl Protocol {
    /// `TCP` or `UDP`, as records write it.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Tcp => "TCP",
            Self::Udp => "UDP",
        }
    }
}

/// A port of a service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct ServicePort {
    /// Name; required when there are several.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub name: String,
    /// Protocol; TCP when left out.
    #[serde(default)]
    pub protocol: Protocol,
    /// Port of the ClusterIP.
    pub port: u16,
    /// Port of the workload; `port` when left out.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub target_port: Option<u16>,
    /// Port on every node that leads here too. kube-proxy serves it, or agents with `kube_proxy_replacement`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node_port: Option<u16>,
}

impl ServicePort {
    /// Port of the workload.
    #[must_use]
    pub fn target(&self) -> u16 {
        self.target_port.unwrap_or(self.port)
    }
}

/// Decisions of the server for a service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ServiceStatus {
    /// ClusterIPs.
    #[serde(rename = "clusterIPs")]
    pub cluster_ips: Vec<IpAddr>,
    /// Addresses from the pools, for [`ServiceType::LoadBalancer`].
    #[serde(rename = "loadBalancerIPs", skip_serializing_if = "Vec::is_empty")]
    pub load_balancer_ips: Vec<IpAddr>,
    /// The decision about its active cluster. An exported Service has that of its import, only to publish it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub active: Option<Box<Decision>>,
    /// Those of `spec.endpoints` that other clusters may use.
    #[serde(rename = "exportedHosts", skip_serializing_if = "Vec::is_empty")]
    pub exported_hosts: Vec<ExportedHost>,
    /// The peers whose PeerView hides the Service, if it exports hosts.
    #[serde(rename = "hiddenFrom", skip_serializing_if = "Vec::is_empty")]
    pub hidden_from: Vec<String>,
    /// Why they may not use the first of the others.
    #[serde(rename = "exportRefusal", skip_serializing_if = "Option::is_none")]
    pub export_refusal: Option<String>,
}

impl StoredService {
    /// `spec.clusters`, with the active cluster and the generation that are in force.
    #[must_use]
    pub fn clusters_in_force(&self) -> ClusterPreference {
        let mut clusters = self.object.spec.clusters.clone();
        if let Some(decision) = self
            .status
            .active
            .as_ref()
            .filter(|_| clusters.active.is_some())
        {
            clusters
                .passive
                .extend(clusters.active.replace(decision.cluster.clone()));
            clusters.passive.retain(|name| *name != decision.cluster);
            clusters.generation = decision.generation;
        }
        clusters
    }
}

impl Object<ServiceSpec> {
    /// The name by which peers know it. That of an import differs from its own.
    #[must_use]
    pub fn shared_name(&self) -> String {
        Import::read(&self.metadata.annotations)
            .map_or_else(|| self.metadata.name.clone(), |import| import.service)
    }

    /// Reads the reserved annotations of the service.
    #[must_use]
    pub fn service_annotations(&self) -> ServiceAnnotations {
        ServiceAnnotations::read(&self.metadata.annotations)
    }
}

impl Definition for ServiceManifest {
    const DESCRIPTOR: Descriptor = Descriptor {
        prefix: "clustermesh.io/services/v1/",
        kinds: &[ApiKind {
            name: KIND_SERVICE,
            plural: "services",
            summary: "A Service",
            kubernetes: InKubernetes::BuiltIn,
            ..ApiKind::BASE
        }],
        receivers: Receivers::AllNodes,
        listing: None,
    };
    type Stored = StoredService;

    fn faults(&self) -> Vec<(String, Fault)> {
        check::service::faults(self)
    }

    /// Kubernetes' Services have two of the fields as annotations. A manifest means the same here.
    fn read(json: &[u8], kind: &ApiKind, object: String) -> Result<Self, ManifestError> {
        let mut service: Self = check::read_strictly(json, kind, object.clone())?;
        let (annotations, spec) = (&service.metadata.annotations, &mut service.spec);
        let refusal = |name: &str, reason: String| ManifestError::Shape {
            object: object.clone(),
            field: format!("annotation {name}"),
            reason: serde::de::Error::custom(reason),
        };
        if let Some(text) = annotations.get(CLUSTERS_ANNOTATION)
            && spec.clusters == ClusterPreference::default()
        {
            spec.clusters = ClusterPreference::from_annotation(text)
                .map_err(|reason| refusal(CLUSTERS_ANNOTATION, reason))?;
        }
        if let Some(text) = annotations.get(FAILOVER_ANNOTATION)
            && spec.failover.is_empty()
        {
            spec.failover = Failover::from_annotation(text)
                .map_err(|reason| refusal(FAILOVER_ANNOTATION, reason))?;
        }
        Ok(service)
    }
}

//! Kubernetes objects as manifests of the mesh. Pure.

mod alone;
mod cluster_policy;
mod custom;
pub mod details;
mod egress;
pub mod endpoints;
pub mod group_scope;
pub mod load_balancer;
pub mod local_namespace;
pub mod multicluster;
mod not_ready;
mod options;
mod pods_only;
mod policy;
mod sidecar;
pub mod visibility;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use clustermesh_api::manifest::{
    API_VERSION, BY_KUBE_PROXY_ANNOTATION, CLUSTERS_ANNOTATION, ClusterPreference,
    FAILOVER_ANNOTATION, KIND_SERVICE, KIND_WORKLOAD, Manifest, Metadata, NAT46X64_ANNOTATION,
    NoAddress, Object, Protocol, ServiceAnnotations, ServiceEndpoints, ServiceManifest,
    ServicePort, ServiceSpec, WorkloadManifest, WorkloadSpec,
};
use clustermesh_api::names::POD_UID_ANNOTATION;
use k8s_openapi::api::core::v1::{
    Pod, Service, ServicePort as KubernetesPort, ServiceSpec as KubernetesService,
};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

use crate::labels::{self, Labels};

pub use custom::{closed_custom, custom};
pub use egress::EgressGrant;
use endpoints::{Given, Hosts};
pub use options::{ignored, is_for_mesh, ordinary};
pub use pods_only::is_api_server;
pub use policy::{closed_policy, keep_local, policy, unmatched_peers};

pub use crate::names::OWNER;

/// Label of a slice that names its service.
pub const SERVICE_LABEL: &str = "kubernetes.io/service-name";
/// Annotations that say something to the mesh.
const ANNOTATIONS: [&str; 3] = ["service.cilium.io/", "io.cilium/", NAT46X64_ANNOTATION];

/// Services of Kubernetes that the mesh serves.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum Served {
    /// Global and ordinary ones
    #[default]
    All,
    /// Only global ones; kube-proxy serves the others, and policies do not know who talks through them
    Global,
    /// All that have an address, because there is no kube-proxy
    #[value(skip)]
    Every,
}

/// Numbers of a service's ports at its backends, by the names of the ports.
pub type TargetPorts = BTreeMap<String, u16>;

/// Data about the pods behind a service.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Backends {
    /// Numbers of its ports; the first pods decide where they differ.
    pub ports: TargetPorts,
    /// A selector cannot describe them: some are no Workloads, or their ports differ.
    pub are_irregular: bool,
    /// Ordinary services stay with kube-proxy, because the operator says so.
    pub is_for_kube_proxy: bool,
    /// There is no kube-proxy: nobody else serves it.
    pub is_last_resort: bool,
    /// The operator has named no exportable range. A global Service of hosts then stays local.
    pub exports_no_hosts: bool,
    /// Its backends one by one.
    pub endpoints: Vec<ServiceEndpoints>,
    /// Names of the pods in its slices.
    pub pods: BTreeSet<String>,
    /// Some of them are in their node's network.
    pub has_host_pods: bool,
    /// Its slices have endpoints that are no pods.
    pub has_others: bool,
}

/// Data of a slice about its service.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Slice {
    /// Name of the service.
    pub service: String,
    /// Numbers of its ports.
    pub ports: TargetPorts,
    /// Names of its pods.
    pub pods: BTreeSet<String>,
    /// It has addresses that are of no pod.
    pub has_others: bool,
    /// It has the label that tells service proxies to ignore it.
    pub is_headless: bool,
    /// Its addresses, unless the service stays with kube-proxy.
    pub given: Given,
    /// The nodes of its backends.
    pub hosts: Hosts,
}

/// Why the mesh has no such object.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LeftOut {
    /// It is not global, and asks for more than the mesh balances by. Nobody misses it.
    #[error("kube-proxy serves it")]
    KubeProxy,
    /// It stands for another name, or has endpoints that cannot be exported.
    #[error(
        "it has no selector; give it one, or make it global by the annotation, with a ClusterIP and endpoints that are hosts, not pods"
    )]
    NoSelector,
    /// No Workload has such a label.
    #[error(
        "its selector uses the label {0}, which is not part of an identity; select by other labels"
    )]
    Selector(String),
    /// The server would refuse it.
    #[error("{0}")]
    Refused(String),
}

/// Translates a pod for the mesh. Returns `None` for one that has no address of its own, has no node yet, or has ended.
/// The labels of its namespace are missing.
#[must_use]
pub fn workload(pod: Pod) -> Option<WorkloadManifest> {
    let spec = pod.spec?;
    let status = pod.status.unwrap_or_default();
    let has_ended = matches!(status.phase.as_deref(), Some("Succeeded" | "Failed"));
    if has_ended || spec.host_network == Some(true) {
        return None;
    }
    let mut labels = labels::of_pod(pod.metadata.labels.clone().unwrap_or_default());
    labels.extend(policy::port_names(&spec));
    let hostname = multicluster::hostname(&spec);
    let visibility = visibility::of_pod(&pod.metadata, &spec);
    let sidecar = sidecar::of_pod(&pod.metadata, &spec);
    let node = spec.node_name.filter(|node| !node.is_empty())?;
    let is_ready = status
        .conditions
        .iter()
        .flatten()
        .any(|condition| condition.type_ == "Ready" && condition.status == "True");
    Some(Object {
        api_version: API_VERSION.to_owned(),
        kind: KIND_WORKLOAD.to_owned(),
        spec: WorkloadSpec {
            service_account: spec.service_account_name.filter(|name| !name.is_empty()),
            node: Some(node),
            ready: Some(is_ready),
            terminating: pod.metadata.deletion_timestamp.is_some(),
        },
        metadata: Metadata {
            labels,
            annotations: pod
                .metadata
                .uid
                .iter()
                .map(|uid| (POD_UID_ANNOTATION.to_owned(), uid.clone()))
                .chain(hostname)
                .chain(visibility)
                .chain(sidecar)
                .chain(not_ready::annotation(&status).filter(|_| !is_ready))
                .collect(),
            ..metadata(&pod.metadata)
        },
    })
}

/// The pod with the labels of its namespace. `visibility` is the namespace's annotation for that.
///
/// # Errors
/// The server would refuse it.
pub fn in_namespace(
    mut workload: WorkloadManifest,
    namespace: &Labels,
    visibility: Option<&str>,
) -> Result<Manifest, LeftOut> {
    visibility::resolve(&mut workload.metadata.annotations, visibility);
    sidecar::resolve(&mut workload, namespace);
    workload
        .metadata
        .labels
        .extend(labels::of_namespace(namespace.clone()));
    checked(Manifest::Workload(workload))
}

/// Gives a Service that may export hosts the labels of its namespace, by which cluster-wide policies select those hosts.
pub fn label_hosts(manifest: &mut Manifest, namespace: &Labels) {
    if let Manifest::Service(service) = manifest
        && !service.spec.endpoints.is_empty()
        && service.service_annotations().shared
    {
        let own = &mut service.metadata.labels;
        own.retain(|key, _| !key.starts_with(clustermesh_api::records::NAMESPACE_LABELS_PREFIX));
        own.extend(labels::of_namespace(namespace.clone()));
    }
}

/// Translates a service for the mesh. Services that are not global are in the mesh, too, where it can serve them. So
/// their backends see the pods' own addresses, and policies know who talks.
///
/// # Errors
/// The mesh does not have it, and why.
pub fn service(service: &Service, backends: &Backends) -> Result<Manifest, LeftOut> {
    let mut annotations: BTreeMap<_, _> = service
        .metadata
        .annotations
        .iter()
        .flatten()
        .filter(|(key, _)| ANNOTATIONS.iter().any(|prefix| key.starts_with(prefix)))
        .map(|(key, value)| (key.clone(), value.clone()))
        .collect();
    let spec = service.spec.clone().unwrap_or_default();
    let ServiceAnnotations {
        global: is_global,
        translates,
        ..
    } = ServiceAnnotations::read(&annotations);
    options::check_labels(service, is_global)?;
    ServiceAnnotations::check(&annotations)
        .map_err(|fault| LeftOut::Refused(format!("metadata.annotations: {fault}")))?;
    let failover = options::failover(service)?;
    let translated = if backends.is_last_resort {
        alone::service(service, spec, annotations, backends)
    } else if is_global {
        if options::is_external(&spec) {
            annotations.insert(BY_KUBE_PROXY_ANNOTATION.to_owned(), "true".to_owned());
        }
        balanced(service, spec, annotations, backends)
    } else if backends.is_for_kube_proxy {
        pods_only::addresses_of_api_server(service, spec, backends).ok_or(LeftOut::KubeProxy)
    } else if backends.are_irregular || !is_plain(&spec) || check_selector(&spec).is_err() {
        pods_only::service(service, spec, annotations, backends).ok_or(LeftOut::KubeProxy)
    } else {
        balanced(service, spec, annotations, backends).map_err(|_| LeftOut::KubeProxy)
    };
    match translated {
        Err(LeftOut::KubeProxy) if !failover.is_empty() => Err(LeftOut::Refused(format!(
            "annotation {FAILOVER_ANNOTATION} has no effect, because kube-proxy serves this Service; remove it, or make the Service global"
        ))),
        Err(LeftOut::KubeProxy) if translates => Err(LeftOut::Refused(format!(
            "annotation {NAT46X64_ANNOTATION} has no effect, because kube-proxy serves this Service; remove it, or make the Service global"
        ))),
        translated => translated,
    }
}

/// Whether every client gets any of its pods, at an address of its own.
fn is_plain(spec: &KubernetesService) -> bool {
    let is = |value: &Option<String>, usual: &str| value.as_deref().is_none_or(|v| v == usual);
    is(&spec.session_affinity, "None")
        && is(&spec.internal_traffic_policy, "Cluster")
        && spec.publish_not_ready_addresses != Some(true)
        && has_cluster_ip(spec)
        && spec
            .ports
            .iter()
            .flatten()
            .all(|port| is(&port.protocol, "TCP") || is(&port.protocol, "UDP"))
}

fn has_cluster_ip(spec: &KubernetesService) -> bool {
    spec.cluster_ips
        .iter()
        .flatten()
        .any(|address| address != "None")
}

/// Whether traffic from outside may go to any of its pods, on any node. If the Service asks for more, that traffic is
/// left to kube-proxy.
fn is_open(spec: &KubernetesService) -> bool {
    let is = |value: &Option<String>, usual: &str| value.as_deref().is_none_or(|v| v == usual);
    let ranges = spec.load_balancer_source_ranges.as_deref();
    is(&spec.external_traffic_policy, "Cluster")
        && is(&spec.session_affinity, "None")
        && ranges.is_none_or(<[_]>::is_empty)
}

/// Addresses at which clients outside reach the Service: those that its manifest names, and those of load balancers
/// that do not translate them.
fn external_ips(service: &Service, spec: &KubernetesService) -> Vec<IpAddr> {
    // Otherwise the addresses of load balancers go into a field of their own.
    let ranges = spec.load_balancer_source_ranges.as_deref();
    let is_for_all = ranges.is_none_or(<[_]>::is_empty);
    let given_out = options::ingress_ips(service).filter(|_| is_for_all);
    let written = spec.external_ips.iter().flatten();
    let addresses = written.filter_map(|ip| ip.parse().ok()).chain(given_out);
    let once: BTreeSet<IpAddr> = addresses.collect();
    once.into_iter().collect()
}

fn balanced(
    service: &Service,
    spec: KubernetesService,
    annotations: BTreeMap<String, String>,
    backends: &Backends,
) -> Result<Manifest, LeftOut> {
    let mut manifest = beside_kube_proxy(service, spec, annotations, backends)?;
    options::select_pods(service, &mut manifest.spec, backends)?;
    checked(Manifest::Service(manifest))
}

fn beside_kube_proxy(
    service: &Service,
    spec: KubernetesService,
    annotations: BTreeMap<String, String>,
    backends: &Backends,
) -> Result<ServiceManifest, LeftOut> {
    let is_open = is_open(&spec);
    manifest(service, spec, annotations, backends, is_open)
}

/// Whether the mesh finds the backends of an ordinary service by its selector. Otherwise the manifest names them one by one.
fn selects_workloads(spec: &KubernetesService, backends: &Backends) -> bool {
    let are_given = backends.are_irregular || spec.publish_not_ready_addresses == Some(true);
    check_selector(spec).is_ok() && (backends.endpoints.is_empty() || !are_given)
}

/// Whether Workloads can back the service.
fn check_selector(spec: &KubernetesService) -> Result<(), LeftOut> {
    let mut selector = spec.selector.iter().flatten().peekable();
    if selector.peek().is_none() || spec.type_.as_deref() == Some("ExternalName") {
        return Err(LeftOut::NoSelector);
    }
    match selector.find(|(key, _)| !labels::counts(key)) {
        Some((key, _)) => Err(LeftOut::Selector(key.clone())),
        None => Ok(()),
    }
}

/// `is_open`: with its ways in from outside.
fn manifest(
    service: &Service,
    spec: KubernetesService,
    annotations: BTreeMap<String, String>,
    backends: &Backends,
    is_open: bool,
) -> Result<ServiceManifest, LeftOut> {
    let external_ips = if is_open {
        external_ips(service, &spec)
    } else {
        Vec::new()
    };
    let clusters = service.metadata.annotations.as_ref();
    let clusters = clusters
        .and_then(|all| all.get(CLUSTERS_ANNOTATION))
        .map(|text| ClusterPreference::from_annotation(text))
        .transpose()
        .map_err(|error| LeftOut::Refused(format!("annotation {CLUSTERS_ANNOTATION}: {error}")))?;
    let options = options::of_clients(&spec)?;
    // An ordinary Service names such pods one by one.
    let publish_not_ready_addresses = spec.publish_not_ready_addresses == Some(true)
        && ServiceAnnotations::read(&annotations).global;
    let addresses = spec.cluster_ips.unwrap_or_default();
    let is_headless = addresses.iter().any(|address| address == "None");
    Ok(ServiceManifest {
        api_version: API_VERSION.to_owned(),
        kind: KIND_SERVICE.to_owned(),
        metadata: Metadata {
            annotations,
            labels: service.metadata.labels.clone().unwrap_or_default(),
            ..metadata(&service.metadata)
        },
        spec: ServiceSpec {
            selector: spec.selector.unwrap_or_default(),
            ports: spec
                .ports
                .iter()
                .flatten()
                .filter_map(|port| service_port(port, &backends.ports))
                .map(|port| ServicePort {
                    node_port: port.node_port.filter(|_| is_open),
                    ..port
                })
                .collect(),
            ip_families: Vec::new(),
            cluster_ip: is_headless.then_some(NoAddress::None),
            cluster_ips: addresses
                .iter()
                .filter_map(|address| address.parse().ok())
                .collect(),
            external_ips,
            publish_not_ready_addresses,
            clusters: clusters.unwrap_or_default(),
            failover: options::failover(service)?,
            ..options
        },
    })
}

/// Ports of another protocol stay with kube-proxy.
fn service_port(port: &KubernetesPort, targets: &TargetPorts) -> Option<ServicePort> {
    let name = port.name.clone().unwrap_or_default();
    let protocol = match port.protocol.as_deref() {
        None | Some("TCP") => Protocol::Tcp,
        Some("UDP") => Protocol::Udp,
        Some(_) => return None,
    };
    let target_port = match &port.target_port {
        Some(IntOrString::Int(number)) => u16::try_from(*number).ok().filter(|number| *number > 0),
        // Without a backend nobody knows the number, and nobody needs it.
        Some(IntOrString::String(_)) => targets.get(&name).copied(),
        None => None,
    };
    Some(ServicePort {
        name,
        protocol,
        port: u16::try_from(port.port).ok()?,
        target_port,
        node_port: port
            .node_port
            .and_then(|port| u16::try_from(port).ok())
            .filter(|port| *port > 0),
    })
}

/// Reads a slice; `None` if it belongs to no service.
#[must_use]
pub fn slice(slice: &EndpointSlice) -> Option<Slice> {
    let service = slice.metadata.labels.as_ref()?.get(SERVICE_LABEL)?.clone();
    let ports = slice.ports.iter().flatten().filter_map(|port| {
        let number = u16::try_from(port.port?).ok()?;
        Some((port.name.clone().unwrap_or_default(), number))
    });
    let pods = slice.endpoints.iter().map(|endpoint| {
        let target = endpoint.target_ref.as_ref()?;
        target
            .name
            .clone()
            .filter(|_| target.kind.as_deref() == Some("Pod"))
    });
    Some(Slice {
        service,
        ports: ports.collect(),
        has_others: pods.clone().any(|pod| pod.is_none()),
        is_headless: slice
            .metadata
            .labels
            .as_ref()?
            .contains_key(options::HEADLESS_LABEL),
        given: Given::of(slice),
        hosts: Hosts::of(slice),
        pods: pods.flatten().collect(),
    })
}

fn metadata(from: &ObjectMeta) -> Metadata {
    Metadata {
        name: from.name.clone().unwrap_or_default(),
        namespace: from.namespace.clone().unwrap_or_default(),
        owner: Some(OWNER.to_owned()),
        ..Metadata::default()
    }
}

/// One manifest that the server refuses would keep a whole list from being stored.
fn checked(manifest: Manifest) -> Result<Manifest, LeftOut> {
    Manifest::from_json(&manifest.to_json()).map_err(|error| LeftOut::Refused(error.to_string()))
}

#[cfg(test)]
mod tests;

//! A Service's options beyond its ports and addresses, and the events for those that the mesh cannot serve.

use std::collections::BTreeMap;
use std::net::IpAddr;

use clustermesh_api::manifest::{
    CLUSTERS_ANNOTATION, ClusterPreference, FAILOVER_ANNOTATION, Failover, NAT46X64_ANNOTATION,
    ServiceSpec, SessionAffinity, SessionAffinityConfig, TrafficDistribution, TrafficPolicy,
    misspelt,
};
use k8s_openapi::api::core::v1::{Service, ServicePort, ServiceSpec as KubernetesService};

use super::{ANNOTATIONS, Backends, LeftOut, check_selector, is_api_server};
use crate::labels;

/// Label of a Service that kube-proxy leaves to another program.
pub(super) const OTHER_PROXY_LABEL: &str = "service.kubernetes.io/service-proxy-name";
/// Label of an EndpointSlice that kube-proxy ignores.
pub(super) const HEADLESS_LABEL: &str = "service.kubernetes.io/headless";
/// Kubernetes gives every namespace this label.
const NAMESPACE_NAME_LABEL: &str = "kubernetes.io/metadata.name";
/// With these, kube-proxy routes by the hints in EndpointSlices.
const TOPOLOGY_ANNOTATIONS: [&str; 2] = [
    "service.kubernetes.io/topology-mode",
    "service.kubernetes.io/topology-aware-hints",
];

/// Leaves a Service to the program that its label names.
pub(super) fn check_labels(service: &Service, is_global: bool) -> Result<(), LeftOut> {
    let labels = service.metadata.labels.as_ref();
    match labels.is_some_and(|all| all.contains_key(OTHER_PROXY_LABEL)) {
        false => Ok(()),
        true if is_global => Err(LeftOut::Refused(format!(
            "the label {OTHER_PROXY_LABEL} leaves it to another proxy; remove the label to make it global"
        ))),
        true => Err(LeftOut::KubeProxy),
    }
}

/// Reads the annotation for that.
pub(super) fn failover(service: &Service) -> Result<Failover, LeftOut> {
    let annotations = service.metadata.annotations.as_ref();
    let text = annotations.and_then(|all| all.get(FAILOVER_ANNOTATION));
    text.map_or_else(
        || Ok(Failover::default()),
        |text| Failover::from_annotation(text),
    )
    .map_err(|error| LeftOut::Refused(format!("annotation {FAILOVER_ANNOTATION}: {error}")))
}

pub(super) fn traffic_policy(wanted: Option<&str>) -> TrafficPolicy {
    match wanted {
        Some("Local") => TrafficPolicy::Local,
        _ => TrafficPolicy::Cluster,
    }
}

fn is_sctp(port: &ServicePort) -> bool {
    port.protocol.as_deref() == Some("SCTP")
}

/// Returns the fields that decide which backend a client in the cluster gets.
pub(super) fn of_clients(spec: &KubernetesService) -> Result<ServiceSpec, LeftOut> {
    if spec
        .ports
        .as_ref()
        .is_some_and(|ports| !ports.is_empty() && ports.iter().all(is_sctp))
    {
        let cause =
            "all its ports are SCTP, and the mesh serves only TCP and UDP; SCTP needs kube-proxy";
        return Err(LeftOut::Refused(cause.to_owned()));
    }
    let mut options = ServiceSpec {
        internal_traffic_policy: traffic_policy(spec.internal_traffic_policy.as_deref()),
        traffic_distribution: spec
            .traffic_distribution
            .as_deref()
            .and_then(TrafficDistribution::named),
        ..ServiceSpec::default()
    };
    if spec.session_affinity.as_deref() == Some("ClientIP") {
        let config = spec.session_affinity_config.as_ref();
        let seconds =
            config.and_then(|of| u32::try_from(of.client_ip.as_ref()?.timeout_seconds?).ok());
        options.session_affinity = SessionAffinity::ClientIp;
        options.session_affinity_config = seconds.and_then(SessionAffinityConfig::of_seconds);
    }
    Ok(options)
}

/// Addresses of load balancers that forward packets without DNAT.
pub(super) fn ingress_ips(service: &Service) -> impl Iterator<Item = IpAddr> {
    let balancers = service
        .status
        .iter()
        .filter_map(|status| status.load_balancer.as_ref());
    balancers
        .flat_map(|balancer| balancer.ingress.iter().flatten())
        .filter(|ingress| ingress.ip_mode.as_deref() != Some("Proxy"))
        .filter_map(|ingress| ingress.ip.as_ref()?.parse().ok())
}

/// Adds the load balancer addresses of a Service with source ranges, and those ranges.
pub(super) fn restrict(service: &Service, into: &mut ServiceSpec) -> Result<(), LeftOut> {
    let ranges = service
        .spec
        .iter()
        .flat_map(|spec| spec.load_balancer_source_ranges.iter().flatten());
    let addresses: Vec<IpAddr> = ingress_ips(service).collect();
    for range in ranges.filter(|_| !addresses.is_empty()) {
        // Kubernetes allows blanks around them.
        let range = range.trim().parse().map_err(|_| {
            LeftOut::Refused(format!(
                "spec.loadBalancerSourceRanges: {range:?} is no CIDR"
            ))
        })?;
        into.load_balancer_source_ranges.push(range);
    }
    if !into.load_balancer_source_ranges.is_empty() {
        into.load_balancer_ingress = addresses;
    }
    Ok(())
}

/// Makes the manifest select the Service's pods as Workloads. These lack the labels that differ between the pods of a rollout. So for a
/// selector with such a label, the manifest names the pods that Kubernetes has selected. Without a selector, it names the hosts.
pub(super) fn select_pods(
    service: &Service,
    into: &mut ServiceSpec,
    backends: &Backends,
) -> Result<(), LeftOut> {
    match service
        .spec
        .as_ref()
        .map_or(Err(LeftOut::NoSelector), check_selector)
    {
        Err(LeftOut::Selector(_)) => {}
        Err(LeftOut::NoSelector) if is_stub(service, backends) => return Ok(()),
        Err(LeftOut::NoSelector) if has_hosts(service, into, backends) => {
            if backends.exports_no_hosts {
                let cause = "it has no selector, and this cluster exports no hosts; an operator can name their ranges in the Helm value cluster.exportableRanges";
                return Err(LeftOut::Refused(cause.to_owned()));
            }
            into.endpoints.clone_from(&backends.endpoints);
            return Ok(());
        }
        checked => return checked,
    }
    into.selector.retain(|key, _| labels::counts(key));
    if into.selector.is_empty() {
        let namespace = service.metadata.namespace.clone().unwrap_or_default();
        into.selector = labels::of_namespace(BTreeMap::from([(
            NAMESPACE_NAME_LABEL.to_owned(),
            namespace,
        )]));
    }
    into.workloads = Some(backends.pods.clone());
    Ok(())
}

/// Whether the endpoints of a Service without a selector are hosts. The server decides which of them other clusters may use.
///
/// Other clusters reach a host at another port, which the name of a headless Service cannot tell them.
fn has_hosts(service: &Service, spec: &ServiceSpec, backends: &Backends) -> bool {
    let metadata = &service.metadata;
    let name = metadata.namespace.as_deref().zip(metadata.name.as_deref());
    let kind = service.spec.as_ref().and_then(|spec| spec.type_.as_deref());
    kind != Some("ExternalName")
        && !spec.cluster_ips.is_empty()
        && backends.pods.is_empty()
        && !name.is_some_and(|(namespace, name)| is_api_server(namespace, name))
}

/// Whether a Service without a selector only calls other clusters.
fn is_stub(service: &Service, backends: &Backends) -> bool {
    let kind = service.spec.as_ref().and_then(|spec| spec.type_.as_deref());
    kind != Some("ExternalName")
        && backends.endpoints.is_empty()
        && backends.pods.is_empty()
        && !backends.are_irregular
}

/// Whether an annotation of a Service configures the mesh.
#[must_use]
pub fn is_for_mesh(key: &str) -> bool {
    key == CLUSTERS_ANNOTATION
        || key == FAILOVER_ANNOTATION
        || ANNOTATIONS.iter().any(|prefix| key.starts_with(prefix))
}

/// Returns the Service without the annotations that speak to the mesh.
#[must_use]
pub fn ordinary(service: &Service) -> Service {
    let mut service = service.clone();
    if let Some(annotations) = &mut service.metadata.annotations {
        annotations.retain(|key, _| !is_for_mesh(key));
    }
    service
}

/// Whether clients outside the cluster can reach the Service.
pub(super) fn is_external(spec: &k8s_openapi::api::core::v1::ServiceSpec) -> bool {
    matches!(spec.type_.as_deref(), Some("NodePort" | "LoadBalancer"))
        || spec.external_ips.iter().flatten().next().is_some()
}

/// Says what has no effect in a Service that the mesh has.
#[must_use]
pub fn ignored(service: &Service, backends: &Backends, is_global: bool) -> Option<String> {
    let spec = service.spec.as_ref()?;
    let annotation = |key: &&str| service.metadata.annotations.as_ref()?.get(*key);
    let has_hints = TOPOLOGY_ANNOTATIONS
        .iter()
        .filter_map(annotation)
        .any(|mode| mode.eq_ignore_ascii_case("auto"));
    let has_sctp = spec.ports.iter().flatten().any(is_sctp);
    let has_active = annotation(&CLUSTERS_ANNOTATION)
        .and_then(|text| ClusterPreference::from_annotation(text).ok())
        .is_some_and(|clusters| clusters.active.is_some());
    let parts = [
        (
            has_active && is_external(spec) && !backends.is_last_resort,
            "the active cluster for external clients, which kube-proxy sends to this cluster's pods",
        ),
        (
            is_global && backends.has_host_pods,
            "pods with hostNetwork of a global or exported Service",
        ),
        (
            is_global && backends.has_others && spec.selector.iter().flatten().next().is_some(),
            "the hosts in the EndpointSlices of a global or exported Service with a selector; give them a Service without one",
        ),
        (
            has_sctp && backends.is_last_resort,
            "SCTP ports, which need kube-proxy",
        ),
        (
            annotation(&"service.cilium.io/global-sync-endpoint-slices")
                .is_some_and(|value| value == "true"),
            "the annotation service.cilium.io/global-sync-endpoint-slices",
        ),
        (
            has_hints,
            "topology-aware hints; write spec.trafficDistribution",
        ),
    ];
    let keys = service.metadata.annotations.iter().flatten();
    let slips = keys.filter_map(|(key, _)| {
        let known = [
            CLUSTERS_ANNOTATION,
            FAILOVER_ANNOTATION,
            NAT46X64_ANNOTATION,
        ];
        Some(format!(
            "the annotation {key}; write {}",
            misspelt(key, &known)?
        ))
    });
    let parts = parts
        .into_iter()
        .filter(|(is, _)| *is)
        .map(|(_, part)| part.to_owned());
    let parts = Vec::from_iter(parts.chain(slips));
    (!parts.is_empty()).then(|| format!("the mesh ignores {}", parts.join(", and ")))
}

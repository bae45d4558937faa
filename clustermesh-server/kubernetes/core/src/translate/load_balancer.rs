//! Services of type LoadBalancer as claims on the address pools. A claim also has the `externalIPs` of its Service.

use std::collections::BTreeSet;
use std::net::IpAddr;

use clustermesh_api::manifest::{
    API_VERSION, Anycast, IpFamily, KIND_LOAD_BALANCER_IP, L2Announcement, LoadBalancerIpSpec,
    Manifest, Metadata, Object, TrafficPolicy,
};
use k8s_openapi::api::core::v1::{LoadBalancerIngress, Service};

use super::endpoints::Hosts;
use super::options::{HEADLESS_LABEL, OTHER_PROXY_LABEL};
use super::{LeftOut, checked, metadata};
use crate::labels::{self, Labels};
pub use crate::names::CLASS_LABEL;

/// The `loadBalancerClass` that asks for the mesh by name.
pub const CLASS: &str = "clustermesh.io/load-balancer";
/// Source ranges as cloud providers read them. kube-proxy does not.
const SOURCE_RANGES_ANNOTATION: &str = "service.beta.kubernetes.io/load-balancer-source-ranges";

/// The facts about the cluster that decide a claim.
#[derive(Clone, Copy, Debug)]
pub struct Cluster<'a> {
    /// Whether Services without a class are ours. Without a pool, they belong to another controller.
    pub is_default: bool,
    /// The classes that are ours besides [`CLASS`].
    pub classes: &'a [&'a str],
    /// The announcements for `externalIPs`.
    pub external: &'a [L2Announcement],
    /// kube-proxy does the DNAT, not the agents.
    pub has_kube_proxy: bool,
}

fn ingress(service: &Service) -> &[LoadBalancerIngress] {
    let balancer = service
        .status
        .as_ref()
        .and_then(|status| status.load_balancer.as_ref());
    balancer
        .and_then(|balancer| balancer.ingress.as_deref())
        .unwrap_or_default()
}

/// Whether it has the type.
#[must_use]
pub fn has_type(service: &Service) -> bool {
    service
        .spec
        .as_ref()
        .is_some_and(|spec| spec.type_.as_deref() == Some("LoadBalancer"))
}

fn external_ips(service: &Service) -> impl Iterator<Item = IpAddr> {
    let written = service.spec.iter().flat_map(|spec| &spec.external_ips);
    written.flatten().filter_map(|ip| ip.parse().ok())
}

/// Whether it has the type, or `externalIPs`.
#[must_use]
pub fn may_claim(service: &Service) -> bool {
    has_type(service) || external_ips(service).next().is_some()
}

/// The addresses in the status of a Service that gets them from our pools; `None` for all other Services.
fn published(service: &Service, class: Option<&str>, cluster: Cluster<'_>) -> Option<Vec<IpAddr>> {
    let is_ours = class.map_or(cluster.is_default, |class| {
        class == CLASS || cluster.classes.contains(&class)
    });
    if !(is_ours && has_type(service)) {
        return None;
    }
    // Only a cloud's controller writes a host name or the mode `Proxy`.
    let address = |ingress: &LoadBalancerIngress| {
        let is_vip = ingress.ip_mode.as_deref() != Some("Proxy");
        ingress
            .ip
            .as_ref()
            .filter(|_| is_vip)?
            .parse::<IpAddr>()
            .ok()
    };
    ingress(service).iter().map(address).collect()
}

/// Returns the claim of a Service, or `None` if it has no address that is ours to announce. `hosts` are of its slices.
pub fn claim<'a>(
    service: &Service,
    namespace: Labels,
    cluster: Cluster<'_>,
    hosts: impl Iterator<Item = &'a Hosts> + Clone,
) -> Option<Result<Manifest, LeftOut>> {
    let spec = service.spec.as_ref()?;
    let class = spec.load_balancer_class.as_deref();
    let published = published(service, class, cluster);
    let (is_pooled, external) = (published.is_some(), Vec::from_iter(external_ips(service)));
    if !is_pooled && external.is_empty() {
        return None;
    }
    let written = Metadata {
        labels: service.metadata.labels.clone().unwrap_or_default(),
        annotations: service.metadata.annotations.clone().unwrap_or_default(),
        ..metadata(&service.metadata)
    };
    let selector = spec.selector.clone().unwrap_or_default();
    let mut claim =
        LoadBalancerIpSpec::requesting(&written, spec.load_balancer_ip.as_deref(), &selector);
    claim.labels.extend(labels::of_namespace(namespace));
    claim
        .labels
        .insert(CLASS_LABEL.to_owned(), class.unwrap_or_default().to_owned());
    claim.published = published.unwrap_or_default();
    for one in cluster.external.iter().filter(|_| !external.is_empty()) {
        let selector = one.service_selector.as_ref();
        if selector.is_none_or(|selector| claim.is_selected_by(selector)) {
            claim.external_announcements.push(L2Announcement {
                service_selector: None,
                ..one.clone()
            });
        }
    }
    claim.external_ips = external;
    let cluster_ips = spec
        .cluster_ips
        .iter()
        .flatten()
        .filter_map(|ip| ip.parse().ok());
    claim.ip_families = cluster_ips.map(IpFamily::of).collect();
    for port in spec.ports.iter().flatten() {
        let protocol = port.protocol.clone().unwrap_or_else(|| "TCP".to_owned());
        claim
            .ports
            .entry(protocol)
            .or_default()
            .extend(u16::try_from(port.port).ok());
    }
    if spec.external_traffic_policy.as_deref() == Some("Local") {
        claim.external_traffic_policy = TrafficPolicy::Local;
    }
    if claim.anycast.is_some() || !claim.external_traffic_policy.is_cluster() {
        claim.nodes = Some(nodes(hosts));
    }
    if claim.anycast == Some(Anycast::Forward) && cluster.has_kube_proxy {
        claim.blocked = Some("kube-proxy cannot forward an anycast address to other clusters; write withdraw, or set kubeProxyReplacement".to_owned());
    }
    let has_ranges = spec
        .load_balancer_source_ranges
        .as_ref()
        .is_some_and(|ranges| !ranges.is_empty());
    let is_annotated = written
        .annotations
        .get(SOURCE_RANGES_ANNOTATION)
        .is_some_and(|ranges| !ranges.trim().is_empty());
    if is_annotated && !has_ranges {
        claim.blocked = Some(format!(
            "nothing enforces the annotation {SOURCE_RANGES_ANNOTATION}; write spec.loadBalancerSourceRanges"
        ));
    }
    // Without DNAT, the Service's ports would be the node's own, such as SSH.
    let mut labels = service.metadata.labels.iter().flat_map(|all| all.keys());
    if let Some(label) = labels
        .find(|key| *key == OTHER_PROXY_LABEL || (cluster.has_kube_proxy && *key == HEADLESS_LABEL))
    {
        if !is_pooled {
            return None;
        }
        claim.blocked = Some(format!(
            "service proxies ignore a Service with the label {label}; remove the label, or set another loadBalancerClass"
        ));
    }
    Some(checked(Manifest::LoadBalancerIp(Object {
        api_version: API_VERSION.to_owned(),
        kind: KIND_LOAD_BALANCER_IP.to_owned(),
        metadata: metadata(&service.metadata),
        spec: if is_pooled {
            claim
        } else {
            claim.without_pools()
        },
    })))
}

/// The nodes with a ready backend. Backends that are ending count while none is ready.
fn nodes<'a>(hosts: impl Iterator<Item = &'a Hosts> + Clone) -> BTreeSet<String> {
    let is_any_ready = hosts.clone().any(|hosts| !hosts.ready.is_empty());
    hosts
        .flat_map(|hosts| {
            if is_any_ready {
                &hosts.ready
            } else {
                &hosts.ending
            }
        })
        .cloned()
        .collect()
}

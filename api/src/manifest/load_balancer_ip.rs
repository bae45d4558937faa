//! The kind `LoadBalancerIP`: one Service's claim on addresses of the pools, and its `externalIPs`.
//!
//! It is apart from the Service, because the mesh has no record of Services that only kube-proxy serves. The Kubernetes
//! controller writes it. For a Service that people apply, the server does.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use serde_json::json;

use super::check::at_most;
use super::descriptor::joined;
use super::load_balancer_pool::L2Announcement;
use super::{
    ApiKind, Definition, Descriptor, Fault, InKubernetes, IpFamily, LabelSelector, Listing,
    Metadata, Object, Receivers, Stored, TrafficPolicy,
};
use crate::records::NAMESPACE_LABELS_PREFIX;

/// `kind` of a LoadBalancerIP.
pub const KIND_LOAD_BALANCER_IP: &str = "LoadBalancerIP";
/// Annotations of a Service that request addresses, separated by commas.
const ADDRESS_ANNOTATIONS: [&str; 5] = [
    "clustermesh.io/load-balancer-ips",
    "lbipam.cilium.io/ips",
    "io.cilium/lb-ipam-ips",
    "metallb.io/loadBalancerIPs",
    "metallb.universe.tf/loadBalancerIPs",
];
/// Annotations of a Service that name its pool.
const POOL_ANNOTATIONS: [&str; 3] = [
    "clustermesh.io/load-balancer-pool",
    "metallb.io/address-pool",
    "metallb.universe.tf/address-pool",
];
/// Annotations with a sharing key that holds within the Service's namespace.
const SHARING_ANNOTATIONS: [&str; 3] = [
    "clustermesh.io/sharing-key",
    "lbipam.cilium.io/sharing-key",
    "io.cilium/lb-ipam-sharing-key",
];
/// Annotations that extend it to other namespaces, separated by commas.
const SHARING_NAMESPACES_ANNOTATIONS: [&str; 3] = [
    "clustermesh.io/sharing-namespaces",
    "lbipam.cilium.io/sharing-cross-namespace",
    "io.cilium/lb-ipam-sharing-cross-namespace",
];
/// MetalLB's sharing keys hold in all namespaces.
const METALLB_SHARING_ANNOTATIONS: [&str; 2] = [
    "metallb.io/allow-shared-ip",
    "metallb.universe.tf/allow-shared-ip",
];
const ALL_NAMESPACES: &str = "*";
const ANYCAST_ANNOTATION: &str = "clustermesh.io/anycast";
/// Selectors see a Service's namespace as this label, as in Cilium.
pub const SERVICE_NAMESPACE_LABEL: &str = "io.kubernetes.service.namespace";
const SERVICE_NAME_LABEL: &str = "io.kubernetes.service.name";

/// A LoadBalancerIP manifest. It has the name of its Service.
pub type LoadBalancerIpManifest = Object<LoadBalancerIpSpec>;
/// The value of `clustermesh.io/loadbalancerips/v1/<ns>/<name>`.
pub type StoredLoadBalancerIp = Stored<LoadBalancerIpSpec, LoadBalancerIpStatus>;

/// The parts of a Service that decide its addresses, and the nodes that announce them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct LoadBalancerIpSpec {
    /// It gets one address of each. Empty: it has only `externalIPs`.
    pub ip_families: BTreeSet<IpFamily>,
    /// It gets no other address of their families.
    pub requested: Vec<IpAddr>,
    /// The addresses in the Service's status in Kubernetes. The server adopts them, and kube-proxy serves them.
    pub published: Vec<IpAddr>,
    /// The only pool from which it gets a new address.
    pub pool: Option<String>,
    /// The Service's ports, by `TCP`, `UDP` and `SCTP`.
    pub ports: BTreeMap<String, BTreeSet<u16>>,
    /// With `Local`, only nodes with a ready backend announce the addresses.
    pub external_traffic_policy: TrafficPolicy,
    /// Those nodes, by Kubernetes. `None`: agents find them by the Service's backends.
    pub nodes: Option<BTreeSet<String>>,
    /// Why the Service cannot be exposed as it is written. It then gets no new address, and none is announced.
    pub blocked: Option<String>,
    /// The labels by which pools and announcements select the Service.
    pub labels: BTreeMap<String, String>,
    /// `None`: its addresses are its alone.
    pub sharing: Option<Sharing>,
    /// `None`: no other cluster announces its addresses.
    pub anycast: Option<Anycast>,
    /// The Service's `externalIPs`. Nobody allocates them, and nodes announce them only where an operator asks for it.
    #[serde(rename = "externalIPs", skip_serializing_if = "Vec::is_empty")]
    pub external_ips: Vec<IpAddr>,
    /// The nodes that may answer ARP and NDP for those. They have no pool that could say it.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub external_announcements: Vec<L2Announcement>,
}

/// A Service's consent to have the same address as others.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Sharing {
    /// The others must have the same one.
    pub key: String,
    /// Their namespaces, besides its own; `*` stands for all.
    pub namespaces: BTreeSet<String>,
    /// The Service's selector of pods.
    pub selector: BTreeMap<String, String>,
}

/// The behavior of a cluster that has no ready backend for an anycast address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Anycast {
    /// It keeps the route while another cluster has a ready backend.
    Forward,
    /// It withdraws the route.
    Withdraw,
}

/// Decisions of the server for a claim.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LoadBalancerIpStatus {
    /// Its addresses, each with the name of its pool. The name is empty if that pool was deleted.
    pub addresses: BTreeMap<IpAddr, String>,
    /// Why it lacks an address, or one is not announced.
    pub problem: Option<String>,
    /// Published addresses that belong to another Service. The controller takes them out of the Service's status.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub revoked: Vec<IpAddr>,
}

impl LoadBalancerIpSpec {
    /// Reads a Service's labels and annotations. `field` is its `spec.loadBalancerIP`, and `selector` its `spec.selector`.
    #[must_use]
    pub fn requesting(
        service: &Metadata,
        field: Option<&str>,
        selector: &BTreeMap<String, String>,
    ) -> Self {
        let annotations = &service.annotations;
        let first = |keys: &[&str]| keys.iter().find_map(|key| annotations.get(*key));
        let text = first(&ADDRESS_ANNOTATIONS)
            .map(String::as_str)
            .or(field)
            .unwrap_or_default();
        let requested: Option<Vec<IpAddr>> = words(text).map(|word| word.parse().ok()).collect();
        let requested = requested.filter(|all| is_one_per_family(all));
        let mut blocked = requested.is_none().then(|| {
            format!("it requests {text:?}; write one IP address, or one of each family with a comma between them")
        });
        let anycast = match annotations.get(ANYCAST_ANNOTATION).map(String::as_str) {
            None => None,
            Some("forward") => Some(Anycast::Forward),
            Some("withdraw") => Some(Anycast::Withdraw),
            Some(other) => {
                blocked = Some(format!(
                    "annotation {ANYCAST_ANNOTATION} is {other:?}; write forward or withdraw"
                ));
                None
            }
        };
        if anycast.is_some() && requested.as_ref().is_some_and(Vec::is_empty) {
            let annotation = ADDRESS_ANNOTATIONS[0];
            blocked = Some(format!(
                "an anycast address must be the same in all clusters; request it with the annotation {annotation}"
            ));
        }
        let namespaces = first(&SHARING_NAMESPACES_ANNOTATIONS).map_or("", String::as_str);
        let sharing = first(&SHARING_ANNOTATIONS)
            .map(|key| (key, namespaces))
            .or(first(&METALLB_SHARING_ANNOTATIONS).map(|key| (key, ALL_NAMESPACES)))
            .filter(|(key, _)| !key.is_empty());
        // A Service must not pass for one of another namespace.
        let mut labels = service.labels.clone();
        labels.retain(|key, _| !key.starts_with(NAMESPACE_LABELS_PREFIX));
        labels.insert(
            SERVICE_NAMESPACE_LABEL.to_owned(),
            service.namespace.clone(),
        );
        labels.insert(SERVICE_NAME_LABEL.to_owned(), service.name.clone());
        Self {
            requested: requested.unwrap_or_default(),
            pool: first(&POOL_ANNOTATIONS).cloned(),
            blocked,
            labels,
            sharing: sharing.map(|(key, namespaces)| Sharing {
                key: key.clone(),
                namespaces: words(namespaces).map(str::to_owned).collect(),
                selector: selector.clone(),
            }),
            anycast,
            ..Self::default()
        }
    }

    /// Drops the requests to the pools, for a Service that gets no address from them.
    #[must_use]
    pub fn without_pools(self) -> Self {
        Self {
            ports: self.ports,
            external_traffic_policy: self.external_traffic_policy,
            nodes: self.nodes,
            labels: self.labels,
            external_ips: self.external_ips,
            external_announcements: self.external_announcements,
            ..Self::default()
        }
    }

    /// Whether the selector matches the Service.
    #[must_use]
    pub fn is_selected_by(&self, selector: &LabelSelector) -> bool {
        selector.matches(|key| self.labels.get(key).map(String::as_str))
    }
}

impl LoadBalancerIpManifest {
    /// Says why two Services cannot have the same address. `None`: they can. The relation is symmetric.
    #[must_use]
    pub fn sharing_conflict(&self, other: &Self) -> Option<String> {
        let both = self.spec.sharing.as_ref().zip(other.spec.sharing.as_ref());
        let Some((ours, theirs)) = both.filter(|(ours, theirs)| ours.key == theirs.key) else {
            return Some(format!(
                "to share it, give both the same {}",
                SHARING_ANNOTATIONS[0]
            ));
        };
        let admits = |sharing: &Sharing, claim: &Self| {
            sharing.namespaces.contains(ALL_NAMESPACES)
                || sharing.namespaces.contains(&claim.metadata.namespace)
        };
        let is_same_namespace = self.metadata.namespace == other.metadata.namespace;
        if !(is_same_namespace || (admits(ours, other) && admits(theirs, self))) {
            return Some(format!(
                "each must list the other's namespace in {}",
                SHARING_NAMESPACES_ANNOTATIONS[0]
            ));
        }
        // One node gets the packets of both, so it needs a backend of each.
        let needs_backends = |claim: &Self| {
            !claim.spec.external_traffic_policy.is_cluster() || claim.spec.anycast.is_some()
        };
        let has_same_pods =
            is_same_namespace && !ours.selector.is_empty() && ours.selector == theirs.selector;
        if (needs_backends(self) || needs_backends(other)) && !has_same_pods {
            return Some(
                "with externalTrafficPolicy Local or anycast, both must select the same pods"
                    .to_owned(),
            );
        }
        self.spec.ports.iter().find_map(|(protocol, ports)| {
            let port = ports.intersection(other.spec.ports.get(protocol)?).next()?;
            Some(format!("both use {protocol} port {port}"))
        })
    }
}

fn words(list: &str) -> impl Iterator<Item = &str> {
    list.split(',')
        .map(str::trim)
        .filter(|word| !word.is_empty())
}

fn is_one_per_family(addresses: &[IpAddr]) -> bool {
    let families: BTreeSet<_> = addresses.iter().copied().map(IpFamily::of).collect();
    families.len() == addresses.len()
}

impl Definition for LoadBalancerIpManifest {
    const DESCRIPTOR: Descriptor = Descriptor {
        prefix: "clustermesh.io/loadbalancerips/v1/",
        kinds: &[ApiKind {
            name: KIND_LOAD_BALANCER_IP,
            plural: "loadbalancerips",
            short_names: &["lbip"],
            summary: "The addresses of a Service of type LoadBalancer",
            kubernetes: InKubernetes::BuiltIn,
            ..ApiKind::BASE
        }],
        receivers: Receivers::AllNodes,
        listing: Some(Listing {
            summary: "Services of type LoadBalancer in this cluster, with their addresses or the reason why they have none",
            columns: &["NAMESPACE", "NAME", "ADDRESSES", "POOLS", "PROBLEM"],
        }),
    };
    type Stored = StoredLoadBalancerIp;

    fn faults(&self) -> Vec<(String, Fault)> {
        let spec = &self.spec;
        let mut faults =
            L2Announcement::faults("spec.externalAnnouncements", &spec.external_announcements);
        faults.extend(at_most("spec.requested", spec.requested.len(), 2).err());
        faults
    }

    fn cells(stored: &StoredLoadBalancerIp) -> Vec<String> {
        let (metadata, status) = (&stored.object.metadata, &stored.status);
        let external = &stored.object.spec.external_ips;
        vec![
            metadata.namespace.clone(),
            metadata.name.clone(),
            joined(status.addresses.keys().chain(external), ","),
            joined(BTreeSet::from_iter(status.addresses.values()), ","),
            status.problem.clone().unwrap_or_default(),
        ]
    }

    fn details(stored: &StoredLoadBalancerIp) -> impl Serialize {
        json!({"spec": stored.object.spec, "status": stored.status})
    }
}

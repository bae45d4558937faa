//! The kind `LoadBalancerIP`: one Service's claim on addresses of the pools.
//!
//! It is apart from the Service, because the mesh has no record of Services that only kube-proxy serves. The Kubernetes
//! controller writes it. For a Service that people apply, the server does.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use serde_json::json;

use super::check::at_most;
use super::descriptor::joined;
use super::{
    ApiKind, Definition, Descriptor, Fault, InKubernetes, IpFamily, Listing, Object, Receivers,
    Stored, TrafficPolicy,
};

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

/// A LoadBalancerIP manifest. It has the name of its Service.
pub type LoadBalancerIpManifest = Object<LoadBalancerIpSpec>;
/// The value of `clustermesh.io/loadbalancerips/v1/<ns>/<name>`.
pub type StoredLoadBalancerIp = Stored<LoadBalancerIpSpec, LoadBalancerIpStatus>;

/// The parts of a Service that decide its addresses, and the nodes that announce them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct LoadBalancerIpSpec {
    /// It gets one address of each.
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
}

/// Decisions of the server for a claim.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LoadBalancerIpStatus {
    /// Its addresses, each with the name of its pool. The name is empty if that pool was deleted.
    pub addresses: BTreeMap<IpAddr, String>,
    /// Why it lacks an address, or one is not announced.
    pub problem: Option<String>,
}

impl LoadBalancerIpSpec {
    /// Reads the addresses and the pool that a Service requests. `field` is its `spec.loadBalancerIP`.
    #[must_use]
    pub fn requesting(annotations: &BTreeMap<String, String>, field: Option<&str>) -> Self {
        let first = |keys: &[&str]| keys.iter().find_map(|key| annotations.get(*key));
        let text = first(&ADDRESS_ANNOTATIONS)
            .map(String::as_str)
            .or(field)
            .unwrap_or_default();
        let words = text
            .split(',')
            .map(str::trim)
            .filter(|word| !word.is_empty());
        let requested: Option<Vec<IpAddr>> = words.map(|word| word.parse().ok()).collect();
        let requested = requested.filter(|all| is_one_per_family(all));
        let blocked = requested.is_none().then(|| {
            format!("it requests {text:?}; write one IP address, or one of each family with a comma between them")
        });
        Self {
            requested: requested.unwrap_or_default(),
            pool: first(&POOL_ANNOTATIONS).cloned(),
            blocked,
            ..Self::default()
        }
    }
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
        capabilities: &[],
        listing: Some(Listing {
            summary: "Services of type LoadBalancer in this cluster, with their addresses or the reason why they have none",
            columns: &["NAMESPACE", "NAME", "ADDRESSES", "POOLS", "PROBLEM"],
        }),
    };
    type Stored = StoredLoadBalancerIp;

    fn faults(&self) -> Vec<(String, Fault)> {
        Vec::from_iter(at_most("spec.requested", self.spec.requested.len(), 2).err())
    }

    fn cells(stored: &StoredLoadBalancerIp) -> Vec<String> {
        let (metadata, status) = (&stored.object.metadata, &stored.status);
        vec![
            metadata.namespace.clone(),
            metadata.name.clone(),
            joined(status.addresses.keys(), ","),
            joined(BTreeSet::from_iter(status.addresses.values()), ","),
            status.problem.clone().unwrap_or_default(),
        ]
    }

    fn details(stored: &StoredLoadBalancerIp) -> impl Serialize {
        json!({"spec": stored.object.spec, "status": stored.status})
    }
}

//! The ports and addresses that gateways ask for, and those that they get.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use clustermesh_api::manifest::Protocol;
use k8s_openapi::api::core::v1::Pod;
use kube_core::ResourceExt as _;

use super::api::Infrastructure;
use super::names::annotation;
use super::settings::Settings;
use super::status::Problem;

pub const PROXY_LABEL: (&str, &str) = ("app.kubernetes.io/name", "clustermesh-proxy");

/// The source of a gateway's address.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
#[value(rename_all = "PascalCase")]
pub enum Exposure {
    /// A Service of that type
    #[default]
    LoadBalancer,
    /// The nodes' addresses, with the ports of a Service of that type
    NodePort,
    /// The nodes' addresses, with the listeners' own ports
    HostNetwork,
}

/// A pod of the proxy's DaemonSet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Proxy {
    pub node: String,
    /// Empty unless it is ready.
    pub addresses: Vec<String>,
}

pub fn proxy(pod: Pod) -> Option<Proxy> {
    // A kubelet writes its mirror pods itself, and could ask for private keys with one.
    let is_mirror = annotation(&pod.metadata, "kubernetes.io/config.mirror").is_some();
    if is_mirror || pod.labels().get(PROXY_LABEL.0)? != PROXY_LABEL.1 {
        return None;
    }
    let status = pod.status.unwrap_or_default();
    let mut conditions = status.conditions.iter().flatten();
    let is_ready = conditions.any(|of| of.type_ == "Ready" && of.status == "True");
    let addresses = status.host_ips.into_iter().flatten().filter(|_| is_ready);
    Some(Proxy {
        node: pod.spec?.node_name?,
        addresses: addresses.map(|address| address.ip).collect(),
    })
}

/// The nodes' ports that gateways have, and the Services that are needed.
#[derive(Debug, Default)]
pub struct Ports {
    pub taken: BTreeSet<u16>,
    pub services: BTreeSet<String>,
}

/// A gateway that needs an address.
#[derive(Debug, PartialEq)]
pub struct Wish {
    /// `Gateway` or `IngressClass`.
    pub owner_kind: &'static str,
    pub service: String,
    pub exposure: Exposure,
    pub ports: BTreeSet<(u16, Protocol)>,
    /// Empty: any.
    pub addresses: Vec<IpAddr>,
    pub infrastructure: Infrastructure,
    pub settings: Settings,
    /// The oldest Gateway gets a contested port.
    pub created: i64,
}

impl Wish {
    pub fn numbers(&self) -> BTreeSet<u16> {
        self.ports.iter().map(|(port, _)| *port).collect()
    }
}

#[derive(Clone, Debug, Default, PartialEq)]
pub struct Exposed {
    /// Source ranges and rate limits mean little if the nodes' addresses replace the clients'.
    pub hidden_clients: Option<Problem>,
    /// By the listeners' ports, for both TCP and UDP. One that is missing is not available.
    pub host_ports: BTreeMap<u16, u16>,
    /// IP addresses or DNS names.
    pub addresses: Vec<String>,
    /// Those of them that are a load balancer's IP addresses.
    pub load_balancer_ips: Vec<std::net::IpAddr>,
    /// Why clients cannot connect yet.
    pub problem: Option<Problem>,
    /// Tells people where to connect.
    pub message: String,
}

//! The kind `BGPNeighbor`.

use std::net::{IpAddr, SocketAddr};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::check::{egress::is_unusable, network_policy::check_selector};
use super::descriptor::joined;
use super::{
    ApiKind, Crd, Definition, Descriptor, Fault, InKubernetes, LabelSelector, Listing, Object,
    Receivers, Scope,
};

const PORT_DEFAULT: u16 = 179;
/// Some routers refuse less than 20 seconds.
const HOLD_SECONDS_DEFAULT: u16 = 30;
const RESTART_SECONDS_DEFAULT: u16 = 60;
/// The field has 12 bits (RFC 4724).
const RESTART_SECONDS_MAX: u16 = 4_095;

/// A router to which nodes announce routes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(extend("required" = ["address", "asn", "localASN"]))]
pub struct BgpNeighborSpec {
    /// The router's IPv4 or IPv6 address.
    #[serde(default)]
    #[schemars(with = "String")]
    pub address: Option<IpAddr>,
    /// Its TCP port; left out: 179.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub port: Option<u16>,
    /// Its AS number.
    #[serde(default)]
    pub asn: u32,
    /// The AS number of the nodes. If it is the router's, the sessions are iBGP.
    #[serde(default, rename = "localASN")]
    pub local_asn: u32,
    /// Labels of the nodes that connect to it; left out: all nodes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node_selector: Option<LabelSelector>,
    /// After so long without a message the router drops a node's routes; at least 3. Left out: 30.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hold_time_seconds: Option<u16>,
    /// The router keeps a node's routes so long while its speaker restarts; 0 turns graceful restart off. Left out: 60.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restart_time_seconds: Option<u16>,
    /// Whether each node announces its pod CIDRs; left out: true.
    #[serde(default, rename = "podCIDRs", skip_serializing_if = "Option::is_none")]
    pub pod_cidrs: Option<bool>,
    /// Whether nodes announce the addresses of Services of type LoadBalancer; left out: true.
    #[serde(
        default,
        rename = "loadBalancerIPs",
        skip_serializing_if = "Option::is_none"
    )]
    pub load_balancer_ips: Option<bool>,
}

/// A BGPNeighbor manifest, and the value of `clustermesh.io/bgpneighbors/v1/<name>`.
pub type BgpNeighborManifest = Object<BgpNeighborSpec>;

impl BgpNeighborSpec {
    /// Address and port of the router. A valid manifest has them.
    #[must_use]
    pub fn socket_address(&self) -> Option<SocketAddr> {
        Some(SocketAddr::new(
            self.address?,
            self.port.unwrap_or(PORT_DEFAULT),
        ))
    }

    /// The hold time that nodes offer.
    #[must_use]
    pub fn hold_seconds(&self) -> u16 {
        self.hold_time_seconds.unwrap_or(HOLD_SECONDS_DEFAULT)
    }

    /// The restart time that nodes offer; 0: no graceful restart.
    #[must_use]
    pub fn restart_seconds(&self) -> u16 {
        self.restart_time_seconds.unwrap_or(RESTART_SECONDS_DEFAULT)
    }

    /// Whether the router learns pod CIDRs.
    #[must_use]
    pub fn gets_pod_cidrs(&self) -> bool {
        self.pod_cidrs != Some(false)
    }

    /// Whether the router learns the addresses of Services.
    #[must_use]
    pub fn gets_load_balancer_ips(&self) -> bool {
        self.load_balancer_ips != Some(false)
    }
}

impl Definition for BgpNeighborManifest {
    const DESCRIPTOR: Descriptor = Descriptor {
        prefix: "clustermesh.io/bgpneighbors/v1/",
        kinds: &[ApiKind {
            name: "BGPNeighbor",
            plural: "bgpneighbors",
            scope: Scope::Cluster,
            summary: "A router to which nodes announce routes",
            kubernetes: InKubernetes::OwnCrd(Crd {
                description: "A router to which nodes announce their pod CIDRs and the addresses of Services by BGP.",
                spec: BgpNeighborSpec::json_schema,
                columns: &[("Address", ".spec.address"), ("ASN", ".spec.asn")],
            }),
            ..ApiKind::BASE
        }],
        receivers: Receivers::AllNodes,
        capabilities: &[],
        listing: Some(Listing {
            summary: "Routers to which nodes of this cluster announce routes; `status` shows the sessions",
            columns: &["NAME", "ADDRESS", "ASN", "LOCAL ASN", "NODES"],
        }),
    };
    type Stored = Self;

    fn faults(&self) -> Vec<(String, Fault)> {
        let spec = &self.spec;
        let is_link_local = |ip| matches!(ip, IpAddr::V6(v6) if v6.is_unicast_link_local());
        let no_router = spec
            .address
            .is_none_or(|ip| is_unusable(ip) || is_link_local(ip));
        let no_asn = "must be an AS number, 1 to 4294967295";
        let rules = [
            (
                "address",
                no_router,
                "must be the router's unicast address, and not a link-local one",
            ),
            ("port", spec.port == Some(0), "must be 1 to 65535"),
            ("asn", spec.asn == 0, no_asn),
            ("localASN", spec.local_asn == 0, no_asn),
            (
                "holdTimeSeconds",
                spec.hold_seconds() < 3,
                "must be at least 3",
            ),
            (
                "restartTimeSeconds",
                spec.restart_seconds() > RESTART_SECONDS_MAX,
                "must be at most 4095",
            ),
        ];
        let broken = rules.into_iter().filter(|(_, is_broken, _)| *is_broken);
        let faults = broken.map(|(field, _, rule)| (format!("spec.{field}"), Fault::Check(rule)));
        let selector = spec.node_selector.iter();
        faults
            .chain(selector.filter_map(|nodes| check_selector("spec.nodeSelector", nodes).err()))
            .collect()
    }

    fn cells(neighbor: &Self) -> Vec<String> {
        let spec = &neighbor.spec;
        vec![
            neighbor.metadata.name.clone(),
            joined(spec.socket_address(), ""),
            spec.asn.to_string(),
            spec.local_asn.to_string(),
            spec.node_selector.clone().unwrap_or_default().to_string(),
        ]
    }

    fn details(neighbor: &Self) -> impl Serialize {
        json!({"spec": neighbor.spec})
    }
}

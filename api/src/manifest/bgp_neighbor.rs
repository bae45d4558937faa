//! The kind `BGPNeighbor`.

mod options;

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::check::{at_most, egress::is_unusable, network_policy::check_selector};
use super::descriptor::joined;
use super::{
    ApiKind, Crd, Definition, Descriptor, Fault, InKubernetes, LabelSelector, Listing, Object,
    Receivers, Reference, Scope,
};
use crate::limits::MAX_POLICY_TERMS;
pub use options::{BgpAdvertisement, BgpBfd, BgpLearn, BgpRouteKind};

/// `kind` of a BGPNeighbor, which belongs to no namespace.
pub const KIND_BGP_NEIGHBOR: &str = "BGPNeighbor";

/// A route may get all communities of its neighbor, and an UPDATE has 4,096 bytes.
const COMMUNITIES_MAX: usize = 128;
const SHUTDOWN_SECONDS_DEFAULT: u16 = 30;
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
    /// Whether egress gateways announce their addresses; left out: false.
    #[serde(default, rename = "egressIPs", skip_serializing_if = "Option::is_none")]
    pub egress_ips: Option<bool>,
    /// The routes with their attributes, in place of podCIDRs, loadBalancerIPs and egressIPs. An empty list announces nothing.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub advertisements: Option<Vec<BgpAdvertisement>>,
    /// The address from which the node connects, and its next hop; left out: the kernel chooses.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source_address: Option<IpAddr>,
    /// The BGP identifier; left out: the node's IPv4 address.
    #[serde(default, rename = "routerID", skip_serializing_if = "Option::is_none")]
    pub router_id: Option<Ipv4Addr>,
    /// The TTL of the session's packets; left out: 255.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ebgp_multihop: Option<u8>,
    /// The longest pause between KEEPALIVEs; left out: a third of the hold time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keepalive_time_seconds: Option<u16>,
    /// The Secret with the key `password`, or the BGPPassword, for TCP MD5.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub password_secret: Option<Reference>,
    /// A drained node announces its routes so long with the community graceful-shutdown; left out: 30.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub graceful_shutdown_seconds: Option<u16>,
    /// Turns BFD on; `{}` has the defaults.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bfd: Option<BgpBfd>,
    /// Makes nodes install the router's routes; `{}` has the defaults.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub learn: Option<BgpLearn>,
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

    /// The time between the community graceful-shutdown and the withdrawal.
    #[must_use]
    pub fn shutdown_seconds(&self) -> u16 {
        self.graceful_shutdown_seconds
            .unwrap_or(SHUTDOWN_SECONDS_DEFAULT)
    }

    /// The advertisements as written, or those that the three switches stand for.
    #[must_use]
    pub fn advertised(&self) -> Vec<BgpAdvertisement> {
        let switches = [
            (BgpRouteKind::PodCidr, self.pod_cidrs != Some(false)),
            (
                BgpRouteKind::LoadBalancerIp,
                self.load_balancer_ips != Some(false),
            ),
            (BgpRouteKind::EgressIp, self.egress_ips == Some(true)),
        ];
        let on = switches.into_iter().filter(|(_, is_on)| *is_on);
        let plain = on.map(|(kind, _)| BgpAdvertisement {
            kind,
            ..BgpAdvertisement::default()
        });
        self.advertisements
            .clone()
            .unwrap_or_else(|| plain.collect())
    }
}

/// Each rule has its field below `path`, whether it is broken, and its text.
fn broken<const N: usize>(
    path: &str,
    rules: [(&str, bool, &'static str); N],
) -> Vec<(String, Fault)> {
    let broken = rules.into_iter().filter(|(_, is_broken, _)| *is_broken);
    broken
        .map(|(field, _, rule)| (format!("{path}.{field}"), Fault::Check(rule)))
        .collect()
}

impl Definition for BgpNeighborManifest {
    const DESCRIPTOR: Descriptor = Descriptor {
        prefix: "clustermesh.io/bgpneighbors/v1/",
        kinds: &[ApiKind {
            name: KIND_BGP_NEIGHBOR,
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
        listing: Some(Listing {
            summary: "Routers to which nodes of this cluster announce routes; `bgp status` shows the sessions",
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
        let switches = spec
            .pod_cidrs
            .or(spec.load_balancer_ips)
            .or(spec.egress_ips);
        let no_source = |(source, router): (IpAddr, IpAddr)| {
            is_unusable(source) || is_link_local(source) || source.is_ipv4() != router.is_ipv4()
        };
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
            (
                "keepaliveTimeSeconds",
                spec.keepalive_time_seconds == Some(0),
                "must be at least 1",
            ),
            (
                "ebgpMultihop",
                spec.ebgp_multihop == Some(0),
                "must be 1 to 255",
            ),
            (
                "routerID",
                spec.router_id == Some(Ipv4Addr::UNSPECIFIED),
                "must not be 0.0.0.0",
            ),
            (
                "sourceAddress",
                spec.source_address.zip(spec.address).is_some_and(no_source),
                "must be a unicast address of the router's family",
            ),
            (
                "passwordSecret.name",
                spec.password_secret
                    .as_ref()
                    .is_some_and(|of| of.name.is_empty()),
                "must not be empty",
            ),
            (
                "advertisements",
                spec.advertisements.is_some() && switches.is_some(),
                "replaces podCIDRs, loadBalancerIPs and egressIPs; leave those out",
            ),
        ];
        let mut faults = broken("spec", rules);
        let selector = spec.node_selector.iter();
        faults
            .extend(selector.filter_map(|nodes| check_selector("spec.nodeSelector", nodes).err()));
        faults.extend(spec.bfd.iter().flat_map(BgpBfd::faults));
        faults.extend(spec.learn.iter().flat_map(BgpLearn::faults));
        let advertised = spec.advertised();
        for (index, advertisement) in advertised.iter().enumerate() {
            faults.extend(advertisement.faults(&format!("spec.advertisements[{index}]")));
        }
        let communities = BTreeSet::from_iter(
            advertised
                .iter()
                .flat_map(BgpAdvertisement::parsed_communities),
        );
        faults.extend(at_most("spec.advertisements", advertised.len(), MAX_POLICY_TERMS).err());
        faults.extend(
            at_most(
                "spec.advertisements[].communities",
                communities.len(),
                COMMUNITIES_MAX,
            )
            .err(),
        );
        faults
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

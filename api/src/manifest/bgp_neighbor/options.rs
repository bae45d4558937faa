//! The optional parts of a `BGPNeighbor`: advertisements, BFD and learnt routes.

use ipnetwork::IpNetwork;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::broken;
use crate::bgp::{BfdSettings, Community, CommunityError, LearnSettings};
use crate::limits::MAX_POLICY_TERMS;
use crate::manifest::check::{at_most, network_policy::check_selector};
use crate::manifest::{Fault, IpFamily, LabelSelector};

const BFD_INTERVAL_MS_DEFAULT: u32 = 300;
const BFD_MULTIPLIER_DEFAULT: u8 = 3;
const LEARNT_PREFIXES_DEFAULT: u16 = 1_000;

/// The source of routes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum BgpRouteKind {
    /// The node's pod CIDRs.
    #[serde(rename = "PodCIDR")]
    PodCidr,
    /// The addresses of Services of type LoadBalancer that the node serves.
    #[default]
    #[serde(rename = "LoadBalancerIP")]
    LoadBalancerIp,
    /// The `externalIPs` of Services that the node serves.
    #[serde(rename = "ExternalIP")]
    ExternalIp,
    /// The addresses that the node has as an egress gateway.
    #[serde(rename = "EgressIP")]
    EgressIp,
}

/// Some routes, and their attributes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct BgpAdvertisement {
    /// PodCIDR, LoadBalancerIP, ExternalIP or EgressIP.
    #[serde(rename = "type")]
    pub kind: BgpRouteKind,
    /// Names of LoadBalancerIPPools; left out: all pools.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub pools: Vec<String>,
    /// Labels of the Services; left out: all Services.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub service_selector: Option<LabelSelector>,
    /// Labels of the nodes that announce these routes; left out: all of the neighbor's nodes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node_selector: Option<LabelSelector>,
    /// Left out: both families.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub family: Option<IpFamily>,
    /// The prefix length of routes to IPv4 addresses of Services; left out: 32.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub aggregation_length: Option<u8>,
    /// The same for IPv6; left out: 128.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub aggregation_length_v6: Option<u8>,
    /// Standard, large or well-known communities, such as 65000:100, 4200000000:1:2 or no-export.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub communities: Vec<String>,
    /// Only iBGP carries it; left out: 100.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub local_preference: Option<u32>,
}

impl BgpAdvertisement {
    /// The communities. In a valid manifest none is left out.
    pub fn parsed_communities(&self) -> impl Iterator<Item = Community> {
        self.communities.iter().filter_map(|text| text.parse().ok())
    }

    pub(super) fn faults(&self, path: &str) -> Vec<(String, Fault)> {
        let is_for_services = self.service_selector.is_some()
            || self
                .aggregation_length
                .or(self.aggregation_length_v6)
                .is_some();
        let is_outside =
            |length: Option<u8>, most| length.is_some_and(|length| !(1..=most).contains(&length));
        let mut faults = broken(
            path,
            [
                (
                    "type",
                    match self.kind {
                        BgpRouteKind::LoadBalancerIp => false,
                        BgpRouteKind::ExternalIp => !self.pools.is_empty(),
                        _ => is_for_services || !self.pools.is_empty(),
                    },
                    "must be LoadBalancerIP with pools, and that or ExternalIP with serviceSelector or an aggregation length",
                ),
                (
                    "aggregationLength",
                    is_outside(self.aggregation_length, 32),
                    "must be 1 to 32",
                ),
                (
                    "aggregationLengthV6",
                    is_outside(self.aggregation_length_v6, 128),
                    "must be 1 to 128",
                ),
            ],
        );
        for (index, text) in self.communities.iter().enumerate() {
            if text.parse::<Community>().is_err() {
                faults.push((
                    format!("{path}.communities[{index}]"),
                    Fault::Check(CommunityError::RULE),
                ));
            }
        }
        for (field, selector) in [
            ("serviceSelector", &self.service_selector),
            ("nodeSelector", &self.node_selector),
        ] {
            faults.extend(
                selector
                    .as_ref()
                    .and_then(|of| check_selector(&format!("{path}.{field}"), of).err()),
            );
        }
        faults
    }
}

/// Bidirectional Forwarding Detection.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct BgpBfd {
    /// The shortest interval between the router's packets, 10 to 60000; left out: 300.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub receive_interval_ms: Option<u32>,
    /// The same for a node's packets.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub transmit_interval_ms: Option<u32>,
    /// The router drops a node's routes after so many lost packets; at least 2. Left out: 3.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub detect_multiplier: Option<u8>,
    /// Set it if the router has the session as a multihop one (UDP port 4784 in place of 3784).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub multihop: bool,
}

impl BgpBfd {
    /// With the defaults filled in.
    #[must_use]
    pub fn settings(&self) -> BfdSettings {
        BfdSettings {
            receive_ms: self.receive_interval_ms.unwrap_or(BFD_INTERVAL_MS_DEFAULT),
            transmit_ms: self.transmit_interval_ms.unwrap_or(BFD_INTERVAL_MS_DEFAULT),
            multiplier: self.detect_multiplier.unwrap_or(BFD_MULTIPLIER_DEFAULT),
            is_multihop: self.multihop,
        }
    }

    pub(super) fn faults(&self) -> Vec<(String, Fault)> {
        let settings = self.settings();
        let interval = |field, ms| (field, !(10..=60_000).contains(&ms), "must be 10 to 60000");
        broken(
            "spec.bfd",
            [
                interval("receiveIntervalMs", settings.receive_ms),
                interval("transmitIntervalMs", settings.transmit_ms),
                (
                    "detectMultiplier",
                    settings.multiplier < 2,
                    "must be at least 2",
                ),
            ],
        )
    }
}

/// The routes of the router that nodes install.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct BgpLearn {
    /// Nodes ignore further routes, and report that; at most 10000. Left out: 1000.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_prefixes: Option<u16>,
    /// Only routes within these CIDRs; left out: all routes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(with = "Vec<String>")]
    pub within: Vec<IpNetwork>,
}

impl BgpLearn {
    /// With the defaults filled in.
    #[must_use]
    pub fn settings(&self) -> LearnSettings {
        LearnSettings {
            prefixes_max: self.max_prefixes.unwrap_or(LEARNT_PREFIXES_DEFAULT).into(),
            within: self.within.clone(),
        }
    }

    pub(super) fn faults(&self) -> Vec<(String, Fault)> {
        let fits = (1..=10_000).contains(&self.settings().prefixes_max);
        let mut faults = broken("spec.learn", [("maxPrefixes", !fits, "must be 1 to 10000")]);
        faults.extend(at_most("spec.learn.within", self.within.len(), MAX_POLICY_TERMS).err());
        faults
    }
}

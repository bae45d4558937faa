//! The kind `LoadBalancerIPPool`.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnetwork::IpNetwork;
use regex::bytes::{Regex, RegexBuilder};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::check::{at_most, egress::is_unusable, network_policy::check_selector};
use super::descriptor::joined;
use super::{
    ApiKind, Crd, Definition, Descriptor, Fault, InKubernetes, LabelSelector, Listing, Object,
    Receivers, Scope,
};
use crate::limits::MAX_POLICY_TERMS;

/// `kind` of a LoadBalancerIPPool, which belongs to no namespace.
pub const KIND_LOAD_BALANCER_POOL: &str = "LoadBalancerIPPool";
/// Memory of one compiled pattern for the names of devices.
const PATTERN_BYTES_MAX: usize = 64 * 1024;

/// Addresses for Services of type LoadBalancer, and how nodes announce them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(extend("required" = ["addresses"]))]
pub struct LoadBalancerPoolSpec {
    /// CIDRs such as 192.0.2.16/28, and ranges such as 192.0.2.100-192.0.2.120. Nobody else may use them.
    #[serde(default)]
    #[schemars(length(min = 1))]
    pub addresses: Vec<String>,
    /// Whether one node answers ARP and NDP for each address; left out: true.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub l2: Option<bool>,
    /// Whether nodes announce the addresses to their BGP neighbors; left out: true.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bgp: Option<bool>,
    /// Labels of the nodes that may announce the addresses; left out: all nodes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node_selector: Option<LabelSelector>,
    /// Whether `nodeSelector` also matches VMs, by the labels of their tokens.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub vms: bool,
    /// Limits ARP and NDP to these pairs of Services and nodes; left out: no limit.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub l2_announcements: Vec<L2Announcement>,
    /// A Service gets a new address only if one of these matches its labels; left out: all Services.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub service_selectors: Vec<LabelSelector>,
    /// Pools with lower numbers are used first; left out: after those with a number.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub priority: Option<u32>,
    /// With false, a Service must request the pool or one of its addresses; left out: true.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub auto_assign: Option<bool>,
    /// The pool gives no new addresses. Services keep those that they have.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub disabled: bool,
    /// Skips IPv4 addresses that end in .0 or .255, unless a Service requests them. Some routers drop their packets.
    #[serde(
        rename = "avoidBuggyIPs",
        default,
        skip_serializing_if = "std::ops::Not::not"
    )]
    pub avoid_buggy_ips: bool,
}

/// Nodes that may answer ARP and NDP for the addresses of some Services.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct L2Announcement {
    /// Labels of the Services; left out: all.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub service_selector: Option<LabelSelector>,
    /// Labels of the nodes; left out: all that the pool selects.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node_selector: Option<LabelSelector>,
    /// Regular expressions for the names of the devices that answer, such as `^eth[0-9]+$`; left out: no limit.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub interfaces: Vec<String>,
}

/// One of [`L2Announcement::interfaces`]. As in Cilium, it may match any part of a name.
#[derive(Clone, Debug)]
pub struct InterfacePattern(Regex);

impl InterfacePattern {
    /// Returns `None` if it is malformed or too large.
    #[must_use]
    pub fn new(text: &str) -> Option<Self> {
        let mut builder = RegexBuilder::new(text);
        let built = builder.unicode(false).size_limit(PATTERN_BYTES_MAX).build();
        built.ok().map(Self)
    }

    /// The text of the pattern that matches only this name.
    #[must_use]
    pub fn exactly(name: &str) -> String {
        format!("^{}$", regex::escape(name))
    }

    /// Whether it matches a device.
    #[must_use]
    pub fn matches(&self, name: &str) -> bool {
        self.0.is_match(name.as_bytes())
    }
}

impl L2Announcement {
    /// Checks the list at `field`.
    pub(super) fn faults(field: &str, all: &[Self]) -> Vec<(String, Fault)> {
        let selectors = all
            .iter()
            .flat_map(|one| one.service_selector.iter().chain(&one.node_selector));
        let patterns = all.iter().flat_map(|one| &one.interfaces);
        let counts = [
            all.len(),
            selectors.clone().count(),
            patterns.clone().count(),
        ];
        if let Err(fault) = counts
            .into_iter()
            .try_for_each(|count| at_most(field, count, MAX_POLICY_TERMS))
        {
            return vec![fault];
        }
        let mut faults =
            Vec::from_iter(selectors.filter_map(|one| check_selector(field, one).err()));
        for (index, one) in all.iter().enumerate() {
            let mut patterns = one.interfaces.iter();
            if let Some(place) = patterns.position(|text| InterfacePattern::new(text).is_none()) {
                faults.push((
                    format!("{field}[{index}].interfaces[{place}]"),
                    Fault::Check("must be a regular expression, such as ^eth[0-9]+$"),
                ));
            }
        }
        faults
    }
}

/// A LoadBalancerIPPool manifest, and the value of `clustermesh.io/loadbalancerippools/v1/<name>`.
pub type LoadBalancerPoolManifest = Object<LoadBalancerPoolSpec>;

/// Consecutive addresses of one family.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AddressRange {
    /// The lowest one.
    pub first: IpAddr,
    /// The highest one.
    pub last: IpAddr,
}

impl AddressRange {
    /// Reads `FIRST-LAST`, a CIDR, or one address. A CIDR gives its [hosts](Self::hosts).
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let Some((first, last)) = text.split_once('-') else {
            return text.trim().parse().ok().map(Self::hosts);
        };
        let (first, last): (IpAddr, IpAddr) =
            (first.trim().parse().ok()?, last.trim().parse().ok()?);
        (first.is_ipv4() == last.is_ipv4() && first <= last).then_some(Self { first, last })
    }

    /// All addresses of a CIDR.
    #[must_use]
    pub fn whole(cidr: IpNetwork) -> Self {
        Self::inset(cidr, 0)
    }

    /// A CIDR without its network and broadcast address, unless it has no others.
    #[must_use]
    pub fn hosts(cidr: IpNetwork) -> Self {
        let bits = if cidr.is_ipv4() { 32 } else { 128 };
        Self::inset(cidr, u8::from(bits - cidr.prefix() > 1))
    }

    fn inset(cidr: IpNetwork, by: u8) -> Self {
        match cidr {
            IpNetwork::V4(v4) => Self {
                first: Ipv4Addr::from_bits(v4.network().to_bits() + u32::from(by)).into(),
                last: Ipv4Addr::from_bits(v4.broadcast().to_bits() - u32::from(by)).into(),
            },
            IpNetwork::V6(v6) => {
                let first = v6.network().to_bits();
                let last = first | u128::MAX.checked_shr(v6.prefix().into()).unwrap_or(0);
                Self {
                    first: Ipv6Addr::from_bits(first + u128::from(by)).into(),
                    last: Ipv6Addr::from_bits(last - u128::from(by)).into(),
                }
            }
        }
    }

    /// Whether the address is one of them.
    #[must_use]
    pub fn contains(&self, address: IpAddr) -> bool {
        (self.first..=self.last).contains(&address)
    }

    /// Whether both have an address in common. All IPv4 addresses sort before all IPv6 addresses.
    #[must_use]
    pub fn overlaps(&self, other: &Self) -> bool {
        self.first <= other.last && other.first <= self.last
    }
}

impl fmt::Display for AddressRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.first, self.last)
    }
}

impl LoadBalancerPoolSpec {
    /// The addresses, in the order in which they are allocated.
    pub fn ranges(&self) -> impl Iterator<Item = AddressRange> {
        self.addresses
            .iter()
            .filter_map(|text| AddressRange::parse(text))
    }

    /// Whether a node answers ARP and NDP for each address.
    #[must_use]
    pub fn is_l2(&self) -> bool {
        self.l2 != Some(false)
    }

    /// Whether BGP neighbors learn the addresses.
    #[must_use]
    pub fn is_bgp(&self) -> bool {
        self.bgp != Some(false)
    }
}

impl Definition for LoadBalancerPoolManifest {
    const DESCRIPTOR: Descriptor = Descriptor {
        prefix: "clustermesh.io/loadbalancerippools/v1/",
        kinds: &[ApiKind {
            name: KIND_LOAD_BALANCER_POOL,
            plural: "loadbalancerippools",
            scope: Scope::Cluster,
            summary: "Addresses for Services of type LoadBalancer",
            kubernetes: InKubernetes::OwnCrd(Crd {
                description: "Addresses for Services of type LoadBalancer. Nodes announce them by ARP, NDP and BGP.",
                spec: LoadBalancerPoolSpec::json_schema,
                columns: &[("Addresses", ".spec.addresses")],
            }),
            ..ApiKind::BASE
        }],
        receivers: Receivers::AllNodes,
        listing: Some(Listing {
            summary: "Addresses of this cluster for Services of type LoadBalancer",
            columns: &["NAME", "ADDRESSES", "ANNOUNCED", "NODES"],
        }),
    };
    type Stored = Self;

    fn faults(&self) -> Vec<(String, Fault)> {
        let (field, addresses) = ("spec.addresses", &self.spec.addresses);
        let mut faults = Vec::from_iter(at_most(field, addresses.len(), MAX_POLICY_TERMS).err());
        faults.extend(
            addresses
                .is_empty()
                .then(|| (field.to_owned(), Fault::Empty)),
        );
        for (index, text) in addresses.iter().enumerate() {
            let fault = match AddressRange::parse(text) {
                None => Some(Fault::Range(text.clone())),
                Some(range) => [range.first, range.last]
                    .into_iter()
                    .find(|end| is_unusable(*end))
                    .map(Fault::Unusable),
            };
            faults.extend(fault.map(|fault| (format!("{field}[{index}]"), fault)));
        }
        let spec = &self.spec;
        faults.extend(L2Announcement::faults(
            "spec.l2Announcements",
            &spec.l2_announcements,
        ));
        for (field, selectors) in [
            ("spec.nodeSelector", Vec::from_iter(&spec.node_selector)),
            (
                "spec.serviceSelectors",
                Vec::from_iter(&spec.service_selectors),
            ),
        ] {
            faults.extend(at_most(field, selectors.len(), MAX_POLICY_TERMS).err());
            faults.extend(
                selectors
                    .iter()
                    .filter_map(|one| check_selector(field, one).err()),
            );
        }
        if spec.vms && spec.node_selector.is_none() {
            let fault = Fault::Check("needs a nodeSelector, because VMs may be on any network");
            faults.push(("spec.vms".to_owned(), fault));
        }
        faults
    }

    fn cells(pool: &Self) -> Vec<String> {
        let spec = &pool.spec;
        let ways = [spec.is_l2().then_some("L2"), spec.is_bgp().then_some("BGP")];
        vec![
            pool.metadata.name.clone(),
            spec.addresses.join(","),
            joined(ways.into_iter().flatten(), ","),
            spec.node_selector.clone().unwrap_or_default().to_string(),
        ]
    }

    fn details(pool: &Self) -> impl Serialize {
        json!({"spec": pool.spec})
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn interfaces_are_regular_expressions() {
        let read = |interfaces: &[&str]| {
            let spec = json!({"addresses": ["192.0.2.7"], "l2Announcements": [{"interfaces": interfaces}]});
            let pool = json!({"apiVersion": "clustermesh.io/v1", "kind": KIND_LOAD_BALANCER_POOL, "metadata": {"name": "lan"}, "spec": spec});
            crate::manifest::Manifest::from_json(pool.to_string().as_bytes())
        };
        read(&[]).unwrap();
        read(&[r"^eth\d+", "(?i)en.*"]).unwrap();
        let error = read(&["eth0", "eth["]).unwrap_err().to_string();
        assert!(error.contains("[0].interfaces[1]"), "{error}");
        let vlan = InterfacePattern::new(&InterfacePattern::exactly("eth0.7")).unwrap();
        let names = ["eth0.7", "eth0.70", "eth007"];
        assert_eq!(names.map(|name| vlan.matches(name)), [true, false, false]);
    }

    #[test]
    fn ranges_are_read_as_people_write_them() {
        for (text, expected) in [
            ("192.0.2.16/28", Some("192.0.2.17-192.0.2.30")),
            ("192.0.2.16/31", Some("192.0.2.16-192.0.2.17")),
            ("192.0.2.7", Some("192.0.2.7-192.0.2.7")),
            ("192.0.2.0 - 192.0.2.9", Some("192.0.2.0-192.0.2.9")),
            ("2001:db8::/126", Some("2001:db8::1-2001:db8::2")),
            ("2001:db8::5/128", Some("2001:db8::5-2001:db8::5")),
            ("192.0.2.9-192.0.2.1", None),
            ("192.0.2.9-2001:db8::1", None),
            ("192.0.2.9-12", None),
        ] {
            let range = AddressRange::parse(text).map(|range| range.to_string());
            assert_eq!(range.as_deref(), expected, "{text}");
        }
    }
}

//! Ports, kinds of ICMP messages, and conditions on the traffic there.

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::CiliumName;
use crate::manifest::check::cilium_policy::is_name;
use crate::manifest::{IpFamily, PolicyPort, PolicyProtocol, PortNumberOrName};
use crate::records::json::null_is_default;

/// Ports, and conditions on the traffic there.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct CiliumPortRule {
    /// Ports.
    #[serde(
        default,
        deserialize_with = "null_is_default",
        skip_serializing_if = "Vec::is_empty"
    )]
    pub ports: Vec<CiliumPort>,
    /// Rules about requests. `dns` is enforced where [`CiliumSide::checks_dns`](super::CiliumSide::checks_dns) says so, and
    /// `http` and `kafka` where [`CiliumRule::proxied`](super::CiliumRule::proxied) has them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rules: Option<Value>,
    /// Not enforced.
    #[serde(
        default,
        rename = "terminatingTLS",
        skip_serializing_if = "Option::is_none"
    )]
    pub terminating_tls: Option<Value>,
    /// Not enforced.
    #[serde(
        default,
        rename = "originatingTLS",
        skip_serializing_if = "Option::is_none"
    )]
    pub originating_tls: Option<Value>,
    /// Names that a TLS client may ask for. They are enforced where [`CiliumRule::proxied`](super::CiliumRule::proxied) has them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub server_names: Option<Value>,
    /// Not enforced.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub listener: Option<Value>,
}

impl CiliumPortRule {
    /// The field that keeps it from being enforced. The proxy can enforce `rules` and `serverNames`, so the others come first.
    #[must_use]
    pub fn dropped(&self) -> Option<&'static str> {
        let has_rules = self.rules.as_ref().is_some_and(|rules| !allows_all(rules));
        match self.dropped_beside_rules() {
            None | Some("serverNames") if has_rules => Some("rules"),
            other => other,
        }
    }

    /// The first such field other than `rules`.
    pub(in crate::manifest) fn dropped_beside_rules(&self) -> Option<&'static str> {
        let fields = [
            ("terminatingTLS", self.terminating_tls.is_some()),
            ("originatingTLS", self.originating_tls.is_some()),
            ("listener", self.listener.is_some()),
            (
                "serverNames",
                self.server_names
                    .as_ref()
                    .is_some_and(|names| !names.as_array().is_some_and(Vec::is_empty)),
            ),
        ];
        let mut fields = fields.into_iter();
        fields.find(|(_, is_there)| *is_there).map(|(name, _)| name)
    }

    /// Whether its only condition is `rules.dns`, with names that can be enforced.
    #[must_use]
    pub fn is_for_dns(&self) -> bool {
        let Some(rules) = self.rules.as_ref().and_then(Value::as_object) else {
            return false;
        };
        let Some(list) = rules.get("dns").and_then(Value::as_array) else {
            return false;
        };
        let valid = self.asked_names().into_iter().filter(is_name).count();
        let is_valid = self.dropped().is_none() || (valid != 0 && valid == list.len());
        rules.len() == 1 && is_valid && self.dropped_beside_rules().is_none()
    }

    /// Names that pods may ask for at these ports; empty if there is no such rule.
    #[must_use]
    pub fn asked_names(&self) -> Vec<CiliumName> {
        let names = self.rules.as_ref().and_then(|rules| rules.get("dns"));
        let names = names.and_then(Value::as_array).into_iter().flatten();
        names
            .filter_map(|name| serde_json::from_value(name.clone()).ok())
            .collect()
    }
}

/// Whether rules about requests allow every request. Policies with `toFQDNs` have such a rule for DNS.
fn allows_all(rules: &Value) -> bool {
    let is_any = |rule: &Value| rule.get("matchPattern").and_then(Value::as_str) == Some("*");
    rules.as_object().is_some_and(|rules| {
        rules.iter().all(|(kind, list)| {
            kind == "dns" && list.as_array().is_some_and(|list| list.iter().any(is_any))
        })
    })
}

/// A port, a range of them, or a name.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct CiliumPort {
    /// Number or name, as text; `0` = all.
    #[serde(default)]
    pub port: String,
    /// Last port of the range; 0 = none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub end_port: Option<i32>,
    /// Transport protocol.
    #[serde(default, deserialize_with = "null_is_default")]
    pub protocol: CiliumProtocol,
}

/// A transport protocol, as Cilium names it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
pub enum CiliumProtocol {
    /// TCP, UDP and SCTP.
    #[default]
    Any,
    /// TCP.
    Tcp,
    /// UDP.
    Udp,
    /// SCTP.
    Sctp,
    /// IGMP.
    Igmp,
    /// IPv4 in IP.
    Ipip,
    /// IPv6 in IP.
    Ipv6,
    /// GRE.
    Gre,
    /// ESP of IPsec.
    Esp,
    /// AH of IPsec.
    Ah,
    /// VRRP.
    Vrrp,
}

impl CiliumProtocol {
    /// The IP protocol number of a protocol that has no ports.
    #[must_use]
    pub const fn portless(self) -> Option<u8> {
        match self {
            Self::Any | Self::Tcp | Self::Udp | Self::Sctp => None,
            Self::Igmp => Some(2),
            Self::Ipip => Some(4),
            Self::Ipv6 => Some(41),
            Self::Gre => Some(47),
            Self::Esp => Some(50),
            Self::Ah => Some(51),
            Self::Vrrp => Some(112),
        }
    }
}

impl CiliumPort {
    /// Whether it means all ports of its protocol.
    #[must_use]
    pub fn is_any(&self) -> bool {
        let has_none = self.port.is_empty() && self.protocol.portless().is_some();
        (self.port == "0" || has_none) && self.end_port.unwrap_or(0) == 0
    }

    /// The same ports in the form of Kubernetes' policies, once for each protocol.
    #[must_use]
    pub fn ports(&self) -> Vec<PolicyPort> {
        let protocols: &[PolicyProtocol] = match self.protocol {
            CiliumProtocol::Any => &[
                PolicyProtocol::Tcp,
                PolicyProtocol::Udp,
                PolicyProtocol::Sctp,
            ],
            CiliumProtocol::Tcp => &[PolicyProtocol::Tcp],
            CiliumProtocol::Udp => &[PolicyProtocol::Udp],
            CiliumProtocol::Sctp => &[PolicyProtocol::Sctp],
            _ => &[],
        };
        let port = match self.port.parse() {
            // No program has port 0, so a range may as well begin after it.
            Ok(0) => PortNumberOrName::Number(1),
            Ok(number) => PortNumberOrName::Number(number),
            Err(_) => PortNumberOrName::Name(self.port.clone()),
        };
        let port = |protocol: &PolicyProtocol| PolicyPort {
            protocol: *protocol,
            port: (!self.is_any()).then(|| port.clone()),
            end_port: self.end_port.filter(|last| *last != 0),
        };
        protocols.iter().map(port).collect()
    }
}

/// Kinds of ICMP messages.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CiliumIcmps {
    /// The kinds.
    #[serde(
        default,
        deserialize_with = "null_is_default",
        skip_serializing_if = "Vec::is_empty"
    )]
    pub fields: Vec<CiliumIcmp>,
}

/// One kind of ICMP message.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CiliumIcmp {
    /// Protocol by address family: ICMP or ICMPv6.
    #[serde(default = "CiliumIcmp::family_default")]
    pub family: IpFamily,
    /// Number or name of the type.
    #[serde(rename = "type")]
    pub kind: PortNumberOrName,
}

/// Names of the rarer types, by IP protocol number.
const RARE_NAMES: [(u8, &str, u8); 26] = [
    (1, "RouterAdvertisement", 9),
    (1, "RouterSelection", 10),
    (1, "Photuris", 40),
    (1, "ExtendedEchoRequest", 42),
    (1, "ExtendedEchoReply", 43),
    (58, "MulticastListenerQuery", 130),
    (58, "MulticastListenerReport", 131),
    (58, "MulticastListenerDone", 132),
    (58, "RouterSolicitation", 133),
    (58, "RouterAdvertisement", 134),
    (58, "NeighborSolicitation", 135),
    (58, "NeighborAdvertisement", 136),
    (58, "RedirectMessage", 137),
    (58, "RouterRenumbering", 138),
    (58, "ICMPNodeInformationQuery", 139),
    (58, "ICMPNodeInformationResponse", 140),
    (58, "InverseNeighborDiscoverySolicitation", 141),
    (58, "InverseNeighborDiscoveryAdvertisement", 142),
    (58, "HomeAgentAddressDiscoveryRequest", 144),
    (58, "HomeAgentAddressDiscoveryReply", 145),
    (58, "MobilePrefixSolicitation", 146),
    (58, "MobilePrefixAdvertisement", 147),
    (58, "DuplicateAddressRequestCodeSuffix", 157),
    (58, "DuplicateAddressConfirmationCodeSuffix", 158),
    (58, "ExtendedEchoRequest", 160),
    (58, "ExtendedEchoReply", 161),
];

impl CiliumIcmp {
    const fn family_default() -> IpFamily {
        IpFamily::IPv4
    }

    /// IP protocol number and ICMP type; `None` if there is no such type.
    #[must_use]
    pub fn numbers(&self) -> Option<(u8, u8)> {
        const V4: [(&str, u8); 9] = [
            ("EchoReply", 0),
            ("DestinationUnreachable", 3),
            ("Redirect", 5),
            ("Echo", 8),
            ("EchoRequest", 8),
            ("TimeExceeded", 11),
            ("ParameterProblem", 12),
            ("Timestamp", 13),
            ("TimestampReply", 14),
        ];
        const V6: [(&str, u8); 6] = [
            ("DestinationUnreachable", 1),
            ("PacketTooBig", 2),
            ("TimeExceeded", 3),
            ("ParameterProblem", 4),
            ("EchoRequest", 128),
            ("EchoReply", 129),
        ];
        let (protocol, names) = match self.family {
            IpFamily::IPv4 => (1, &V4[..]),
            IpFamily::IPv6 => (58, &V6[..]),
        };
        let kind = match &self.kind {
            PortNumberOrName::Number(number) => u8::try_from(*number).ok()?,
            PortNumberOrName::Name(name) => match name.parse() {
                Ok(number) => number,
                Err(_) => {
                    let rare = RARE_NAMES.iter().filter(|of| of.0 == protocol);
                    let mut all = names.iter().copied().chain(rare.map(|of| (of.1, of.2)));
                    all.find(|(known, _)| known == name)?.1
                }
            },
        };
        Some((protocol, kind))
    }
}

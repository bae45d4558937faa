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
    /// `http` where [`CiliumRule::proxied`](super::CiliumRule::proxied) has it.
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
    /// Not enforced.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub server_names: Option<Value>,
    /// Not enforced.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub listener: Option<Value>,
}

impl CiliumPortRule {
    /// The first field that is not enforced.
    #[must_use]
    pub fn dropped(&self) -> Option<&'static str> {
        let fields = [
            ("rules", self.rules.as_ref().is_some_and(|r| !allows_all(r))),
            ("terminatingTLS", self.terminating_tls.is_some()),
            ("originatingTLS", self.originating_tls.is_some()),
            ("serverNames", self.server_names.is_some()),
            ("listener", self.listener.is_some()),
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
        let plain = Self {
            rules: None,
            ..self.clone()
        };
        let valid = self.asked_names().into_iter().filter(is_name).count();
        let is_valid = self.dropped().is_none() || (valid != 0 && valid == list.len());
        rules.len() == 1 && is_valid && plain.dropped().is_none()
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
    /// Number or name, as text.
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
}

impl CiliumPort {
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
        };
        let port = match self.port.parse() {
            Ok(number) => PortNumberOrName::Number(number),
            Err(_) => PortNumberOrName::Name(self.port.clone()),
        };
        let port = |protocol: &PolicyProtocol| PolicyPort {
            protocol: *protocol,
            port: Some(port.clone()),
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
                Err(_) => names.iter().find(|(known, _)| known == name)?.1,
            },
        };
        Some((protocol, kind))
    }
}

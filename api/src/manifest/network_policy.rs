//! Kubernetes' NetworkPolicy (`networking.k8s.io/v1`), read as it is.

use std::{collections::BTreeMap, fmt};

use ipnetwork::IpNetwork;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::descriptor::rules_cell;
use super::{
    AnnotationError, ApiKind, Definition, Descriptor, Fault, InKubernetes, KIND_NETWORK_POLICY,
    Listing, Metadata, Object, Receivers, check,
};
use crate::address::parse_prefix;
use crate::records::json::null_is_default;

/// `apiVersion` of a NetworkPolicy.
pub const NETWORK_POLICY_API_VERSION: &str = "networking.k8s.io/v1";

/// `audit`: the policy drops nothing, and flows show what it would drop. `enforce`, or no value: it drops traffic.
pub const POLICY_MODE_ANNOTATION: &str = "clustermesh.io/policy-mode";
const AUDIT: &str = "audit";
const ENFORCE: &str = "enforce";

impl Metadata {
    /// Whether the policy only reports and drops nothing.
    #[must_use]
    pub fn is_audited(&self) -> bool {
        let mode = self.annotations.get(POLICY_MODE_ANNOTATION);
        mode.is_some_and(|mode| mode == AUDIT)
    }

    /// `audit` or `enforce`.
    pub(super) fn policy_mode(&self) -> &'static str {
        if self.is_audited() { AUDIT } else { ENFORCE }
    }

    /// Refuses values that [`Self::is_audited`] would silently read as `enforce`.
    ///
    /// # Errors
    /// The annotation has another value.
    pub(super) fn check_policy_mode(&self) -> Result<(), AnnotationError> {
        match self.annotations.get(POLICY_MODE_ANNOTATION) {
            Some(mode) if mode != AUDIT && mode != ENFORCE => Err(AnnotationError::Value {
                name: POLICY_MODE_ANNOTATION.to_owned(),
                value: mode.clone(),
                expected: "\"audit\" or \"enforce\"",
            }),
            _ => Ok(()),
        }
    }
}

/// Traffic that the selected pods may receive and send. A direction is unlimited for pods that no policy selects for
/// it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct NetworkPolicySpec {
    /// Pods of the policy's namespace that it is for; empty = all.
    #[serde(default, deserialize_with = "null_is_default")]
    pub pod_selector: LabelSelector,
    /// Directions that it is for; empty = see [`Self::is_for`].
    #[serde(
        default,
        deserialize_with = "null_is_default",
        skip_serializing_if = "Vec::is_empty"
    )]
    pub policy_types: Vec<PolicyType>,
    /// Rules for incoming traffic. It passes if one of them allows it.
    #[serde(
        default,
        deserialize_with = "null_is_default",
        skip_serializing_if = "Vec::is_empty"
    )]
    pub ingress: Vec<IngressRule>,
    /// Rules for outgoing traffic. It passes if one of them allows it.
    #[serde(
        default,
        deserialize_with = "null_is_default",
        skip_serializing_if = "Vec::is_empty"
    )]
    pub egress: Vec<EgressRule>,
}

/// A direction, seen from the pod.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum PolicyType {
    /// To the pod.
    Ingress,
    /// From the pod.
    Egress,
}

/// Senders that may connect to the pod, and on which ports.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct IngressRule {
    /// Ports; empty = all, of every protocol.
    #[serde(
        default,
        deserialize_with = "null_is_default",
        skip_serializing_if = "Vec::is_empty"
    )]
    pub ports: Vec<PolicyPort>,
    /// Senders; empty = everybody.
    #[serde(
        default,
        deserialize_with = "null_is_default",
        skip_serializing_if = "Vec::is_empty"
    )]
    pub from: Vec<PolicyPeer>,
}

/// Receivers that the pod may connect to, and on which ports.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EgressRule {
    /// Ports; empty = all, of every protocol.
    #[serde(
        default,
        deserialize_with = "null_is_default",
        skip_serializing_if = "Vec::is_empty"
    )]
    pub ports: Vec<PolicyPort>,
    /// Receivers; empty = everybody.
    #[serde(
        default,
        deserialize_with = "null_is_default",
        skip_serializing_if = "Vec::is_empty"
    )]
    pub to: Vec<PolicyPeer>,
}

/// A port or a range of them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PolicyPort {
    /// TCP when left out.
    #[serde(default, deserialize_with = "null_is_default")]
    pub protocol: PolicyProtocol,
    /// The port, the first of the range, or none for all ports of the protocol.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub port: Option<PortNumberOrName>,
    /// The last port of the range.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub end_port: Option<i32>,
}

/// A transport protocol, as policies name it.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(rename_all = "UPPERCASE")]
pub enum PolicyProtocol {
    /// TCP.
    #[default]
    Tcp,
    /// UDP.
    Udp,
    /// SCTP.
    Sctp,
}

impl PolicyProtocol {
    /// IP protocol number.
    #[must_use]
    pub const fn number(self) -> u8 {
        match self {
            Self::Tcp => 6,
            Self::Udp => 17,
            Self::Sctp => 132,
        }
    }
}

/// Prefix of labels with the numbers of a workload's named ports: `port.clustermesh.io/http: "8080"`, or `"53-UDP"`.
/// They are part of its identity, so rules that name a port are exact for every pod.
pub const PORT_NAME_LABEL_PREFIX: &str = "port.clustermesh.io/";

/// The label with which a workload gives the number of a named port.
#[must_use]
pub fn port_name_label(name: &str, protocol: PolicyProtocol, port: u16) -> (String, String) {
    let value = match protocol {
        PolicyProtocol::Tcp => port.to_string(),
        PolicyProtocol::Udp => format!("{port}-UDP"),
        PolicyProtocol::Sctp => format!("{port}-SCTP"),
    };
    (format!("{PORT_NAME_LABEL_PREFIX}{name}"), value)
}

/// Reads such a label: the port's name, protocol and number. `None` for other labels and malformed values.
#[must_use]
pub fn named_port<'a>(key: &'a str, value: &str) -> Option<(&'a str, PolicyProtocol, u16)> {
    let name = key.strip_prefix(PORT_NAME_LABEL_PREFIX)?;
    let (port, protocol) = match value.split_once('-') {
        None | Some((_, "TCP")) => (value.trim_end_matches("-TCP"), PolicyProtocol::Tcp),
        Some((port, "UDP")) => (port, PolicyProtocol::Udp),
        Some((port, "SCTP")) => (port, PolicyProtocol::Sctp),
        Some(_) => return None,
    };
    let port = port.parse().ok().filter(|port| *port > 0)?;
    Some((name, protocol, port))
}

/// A port as Kubernetes writes it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum PortNumberOrName {
    /// Its number, not yet checked.
    Number(i64),
    /// The name of a container's port.
    Name(String),
}

/// The other side of a connection. The cluster's `policy_default_local_cluster` decides whether pods of peers are included.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PolicyPeer {
    /// Pods with these labels: of the policy's namespace, or of those that the namespace selector names.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pod_selector: Option<LabelSelector>,
    /// Namespaces with these labels; empty = all.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub namespace_selector: Option<LabelSelector>,
    /// Addresses.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ip_block: Option<IpBlock>,
}

/// A range of addresses with exceptions.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct IpBlock {
    /// The prefix.
    pub cidr: String,
    /// Parts of the range that are excluded.
    #[serde(
        default,
        deserialize_with = "null_is_default",
        skip_serializing_if = "Vec::is_empty"
    )]
    pub except: Vec<String>,
}

impl IpBlock {
    /// The range and its exceptions; `None` if one of them is not a prefix.
    #[must_use]
    pub fn ranges(&self) -> Option<(IpNetwork, Vec<IpNetwork>)> {
        let except: Option<Vec<IpNetwork>> =
            self.except.iter().map(|text| parse_prefix(text)).collect();
        Some((parse_prefix(&self.cidr)?, except?))
    }
}

/// Selects objects by their labels; every term must hold.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct LabelSelector {
    /// Labels that must be there with that value.
    #[serde(
        default,
        deserialize_with = "null_is_default",
        skip_serializing_if = "BTreeMap::is_empty"
    )]
    pub match_labels: BTreeMap<String, String>,
    /// Further terms.
    #[serde(
        default,
        deserialize_with = "null_is_default",
        skip_serializing_if = "Vec::is_empty"
    )]
    pub match_expressions: Vec<LabelRequirement>,
}

/// One term about one label.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize, JsonSchema)]
pub struct LabelRequirement {
    /// Key of the label.
    pub key: String,
    /// `In` and `NotIn` compare the label with `values`. `Exists` and `DoesNotExist` take no values.
    pub operator: LabelOperator,
    /// Values, for `In` and `NotIn`.
    #[serde(
        default,
        deserialize_with = "null_is_default",
        skip_serializing_if = "Vec::is_empty"
    )]
    pub values: Vec<String>,
}

/// How a label is compared.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize, JsonSchema)]
pub enum LabelOperator {
    /// It has one of the values.
    In,
    /// It has none of the values, or is not there.
    NotIn,
    /// It is there.
    Exists,
    /// It is not there.
    DoesNotExist,
}

impl LabelSelector {
    /// Whether an object is selected; `label` gives the value of its labels.
    pub fn matches<'a>(&self, label: impl Fn(&str) -> Option<&'a str>) -> bool {
        let equal = |(key, value): (&String, &String)| label(key) == Some(value);
        self.match_labels.iter().all(equal)
            && self.match_expressions.iter().all(|term| {
                let value = label(&term.key);
                let is_listed = value.is_some_and(|value| term.values.iter().any(|v| v == value));
                match term.operator {
                    LabelOperator::In => is_listed,
                    LabelOperator::NotIn => !is_listed,
                    LabelOperator::Exists => value.is_some(),
                    LabelOperator::DoesNotExist => value.is_none(),
                }
            })
    }
}

/// As `kubectl` writes selectors: `app=db,tier in (a,b),!old`; `all` if there is no term.
impl fmt::Display for LabelSelector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let labels = self
            .match_labels
            .iter()
            .map(|(key, value)| format!("{key}={value}"));
        let terms = self.match_expressions.iter().map(|term| {
            let (key, values) = (&term.key, term.values.join(","));
            match term.operator {
                LabelOperator::In => format!("{key} in ({values})"),
                LabelOperator::NotIn => format!("{key} notin ({values})"),
                LabelOperator::Exists => key.clone(),
                LabelOperator::DoesNotExist => format!("!{key}"),
            }
        });
        let all: Vec<String> = labels.chain(terms).collect();
        if all.is_empty() {
            f.write_str("all")
        } else {
            f.write_str(&all.join(","))
        }
    }
}

impl NetworkPolicySpec {
    /// Whether the policy applies to a direction. Without `policyTypes` it applies to ingress, and to egress if it has
    /// egress rules.
    #[must_use]
    pub fn is_for(&self, direction: PolicyType) -> bool {
        if self.policy_types.is_empty() {
            direction == PolicyType::Ingress || !self.egress.is_empty()
        } else {
            self.policy_types.contains(&direction)
        }
    }

    /// The rules of a direction, each as its ports and the other side.
    pub fn rules(
        &self,
        direction: PolicyType,
    ) -> impl Iterator<Item = (&[PolicyPort], &[PolicyPeer])> {
        let is_ingress = direction == PolicyType::Ingress;
        let ingress = self.ingress.iter().filter(move |_| is_ingress);
        let egress = self.egress.iter().filter(move |_| !is_ingress);
        ingress
            .map(|rule| (&*rule.ports, &*rule.from))
            .chain(egress.map(|rule| (&*rule.ports, &*rule.to)))
    }
}

/// A NetworkPolicy manifest, and the value of `clustermesh.io/policies/v1/<ns>/<name>`.
pub type NetworkPolicyManifest = Object<NetworkPolicySpec>;

impl Definition for NetworkPolicyManifest {
    const DESCRIPTOR: Descriptor = Descriptor {
        prefix: "clustermesh.io/policies/v1/",
        kinds: &[ApiKind {
            name: KIND_NETWORK_POLICY,
            plural: "networkpolicies",
            short_names: &["netpol"],
            version: NETWORK_POLICY_API_VERSION,
            summary: "A network policy",
            kubernetes: InKubernetes::BuiltIn,
            ..ApiKind::BASE
        }],
        receivers: Receivers::AllNodes,
        listing: Some(Listing {
            summary: "Network policies of this cluster",
            columns: &["NAMESPACE", "NAME", "PODS", "INGRESS", "EGRESS", "MODE"],
        }),
    };
    type Stored = Self;

    fn faults(&self) -> Vec<(String, Fault)> {
        Vec::from_iter(check::network_policy::check(self).err())
    }

    fn cells(Self { metadata, spec, .. }: &Self) -> Vec<String> {
        let rules = |direction| rules_cell(spec.is_for(direction), spec.rules(direction).count());
        vec![
            metadata.namespace.clone(),
            metadata.name.clone(),
            spec.pod_selector.to_string(),
            rules(PolicyType::Ingress),
            rules(PolicyType::Egress),
            metadata.policy_mode().to_owned(),
        ]
    }

    fn details(Self { metadata, spec, .. }: &Self) -> impl Serialize {
        #[derive(Serialize)]
        #[serde(rename_all = "camelCase")]
        struct Details<'a> {
            policy_types: Vec<PolicyType>,
            spec: &'a NetworkPolicySpec,
            mode: &'static str,
        }
        let mut policy_types = vec![PolicyType::Ingress, PolicyType::Egress];
        policy_types.retain(|direction| spec.is_for(*direction));
        Details {
            policy_types,
            spec,
            mode: metadata.policy_mode(),
        }
    }
}

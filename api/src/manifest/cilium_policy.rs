//! Cilium's `CiliumNetworkPolicy` and `CiliumClusterwideNetworkPolicy` (`cilium.io/v2`), read as they are.
//!
//! Some fields are read and not enforced yet. A rule allows nothing by them, and [`CiliumPolicyManifest::dropped`] names them.

mod authentication;
mod http;
mod kafka;
mod lowered;
mod name;
mod peers;
mod ports;
mod sides;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::descriptor::{joined, rules_cell};
use super::{
    ApiKind, Definition, Descriptor, Fault, InKubernetes, KIND_CILIUM_CLUSTERWIDE_POLICY,
    KIND_CILIUM_POLICY, LabelSelector, Listing, Metadata, PolicyType, Receivers, Scope, check,
};
use crate::records::{NAMESPACE_LABEL, NAMESPACE_LABELS_PREFIX, json::null_is_default};

pub(super) use authentication::SPIFFE_ID_LABEL;
pub use http::{CiliumHeaderMatch, CiliumHttpRule, CiliumProxied};
pub use kafka::{CiliumKafkaRule, KAFKA_API_KEYS, KAFKA_TOPIC_BYTES_MAX};
pub use lowered::{GATEWAY_IDENTITY_LABEL, GATEWAY_LABEL, GATEWAY_NAME_LABEL, UNNAMED_CLUSTER};
pub use name::CiliumName;
pub use peers::{CiliumCidr, CiliumEntity};
pub use ports::{CiliumIcmp, CiliumIcmps, CiliumPort, CiliumPortRule, CiliumProtocol};
pub use sides::CiliumSide;

/// `apiVersion` of Cilium's policies.
pub const CILIUM_API_VERSION: &str = "cilium.io/v2";

/// A policy of either kind. It is the value of `clustermesh.io/ciliumpolicies/v1/<ns>/<name>`, or `…/<name>` for one of
/// the whole cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct CiliumPolicyManifest {
    /// [`CILIUM_API_VERSION`].
    pub api_version: String,
    /// `KIND_CILIUM_*`.
    pub kind: String,
    /// Name, labels, annotations.
    pub metadata: Metadata,
    /// The policy, if it is one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub spec: Option<CiliumRule>,
    /// Several in one object.
    #[serde(
        default,
        deserialize_with = "null_is_default",
        skip_serializing_if = "Vec::is_empty"
    )]
    pub specs: Vec<CiliumRule>,
}

/// Pods, and what they may get and send.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct CiliumRule {
    /// Pods that it is for: of the policy's namespace, or of all.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub endpoint_selector: Option<LabelSelector>,
    /// Nodes that it is for, in place of pods.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node_selector: Option<LabelSelector>,
    /// Traffic that may come in.
    #[serde(
        default,
        deserialize_with = "null_is_default",
        skip_serializing_if = "Vec::is_empty"
    )]
    pub ingress: Vec<CiliumIngress>,
    /// Traffic that may not come in, even if another rule allows it.
    #[serde(
        default,
        deserialize_with = "null_is_default",
        skip_serializing_if = "Vec::is_empty"
    )]
    pub ingress_deny: Vec<CiliumIngress>,
    /// Traffic that may go out.
    #[serde(
        default,
        deserialize_with = "null_is_default",
        skip_serializing_if = "Vec::is_empty"
    )]
    pub egress: Vec<CiliumEgress>,
    /// Traffic that may not go out, even if another rule allows it.
    #[serde(
        default,
        deserialize_with = "null_is_default",
        skip_serializing_if = "Vec::is_empty"
    )]
    pub egress_deny: Vec<CiliumEgress>,
    /// Whether traffic is dropped that no rule allows.
    #[serde(default, deserialize_with = "null_is_default")]
    pub enable_default_deny: CiliumDefaultDeny,
    /// A note for people.
    #[serde(
        default,
        deserialize_with = "null_is_default",
        skip_serializing_if = "String::is_empty"
    )]
    pub description: String,
    /// Names that Cilium gives the rule in its own logs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub labels: Option<Value>,
    /// A text for Cilium's own logs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub log: Option<Value>,
}

/// One switch per direction. Left out: on, if the policy has a rule for the direction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CiliumDefaultDeny {
    /// To the pods.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ingress: Option<bool>,
    /// From the pods.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub egress: Option<bool>,
}

/// Senders and ports. A list that is present but empty matches nobody.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct CiliumIngress {
    /// Pods.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub from_endpoints: Option<Vec<LabelSelector>>,
    /// Groups that have a name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub from_entities: Option<Vec<CiliumEntity>>,
    /// Addresses outside the mesh.
    #[serde(default, rename = "fromCIDR", skip_serializing_if = "Option::is_none")]
    pub from_cidr: Option<Vec<String>>,
    /// Addresses outside the mesh, as ranges with exceptions.
    #[serde(
        default,
        rename = "fromCIDRSet",
        skip_serializing_if = "Option::is_none"
    )]
    pub from_cidr_set: Option<Vec<CiliumCidr>>,
    /// Nodes with certain labels.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub from_nodes: Option<Vec<LabelSelector>>,
    /// Not enforced.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub from_groups: Option<Value>,
    /// Ports of the pod; empty = all.
    #[serde(
        default,
        deserialize_with = "null_is_default",
        skip_serializing_if = "Vec::is_empty"
    )]
    pub to_ports: Vec<CiliumPortRule>,
    /// Kinds of ICMP messages, in place of ports.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub icmps: Option<Vec<CiliumIcmps>>,
    /// With `mode: required`, the rule allows only TCP with mTLS.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub authentication: Option<Value>,
}

/// Receivers and ports. A list that is present but empty matches nobody.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct CiliumEgress {
    /// Pods.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub to_endpoints: Option<Vec<LabelSelector>>,
    /// Groups that have a name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub to_entities: Option<Vec<CiliumEntity>>,
    /// Addresses outside the mesh.
    #[serde(default, rename = "toCIDR", skip_serializing_if = "Option::is_none")]
    pub to_cidr: Option<Vec<String>>,
    /// Addresses outside the mesh, as ranges with exceptions.
    #[serde(default, rename = "toCIDRSet", skip_serializing_if = "Option::is_none")]
    pub to_cidr_set: Option<Vec<CiliumCidr>>,
    /// Names, whose addresses the node learns from the DNS answers that it gives to pods.
    #[serde(default, rename = "toFQDNs", skip_serializing_if = "Option::is_none")]
    pub to_fqdns: Option<Vec<CiliumName>>,
    /// Services, which stand for their backends.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub to_services: Option<Vec<CiliumService>>,
    /// Nodes with certain labels.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub to_nodes: Option<Vec<LabelSelector>>,
    /// Not enforced.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub to_groups: Option<Value>,
    /// Ports of the receivers; empty = all.
    #[serde(
        default,
        deserialize_with = "null_is_default",
        skip_serializing_if = "Vec::is_empty"
    )]
    pub to_ports: Vec<CiliumPortRule>,
    /// Kinds of ICMP messages, in place of ports.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub icmps: Option<Vec<CiliumIcmps>>,
    /// With `mode: required`, the rule allows only TCP with mTLS.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub authentication: Option<Value>,
}

/// A service on the other side of a connection: exactly one field is set.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct CiliumService {
    /// Its name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub k8s_service: Option<CiliumServiceName>,
    /// Labels of services.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub k8s_service_selector: Option<CiliumServiceSelector>,
}

/// Services with certain labels.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct CiliumServiceSelector {
    /// Their labels; empty = all services.
    #[serde(default, deserialize_with = "null_is_default")]
    pub selector: LabelSelector,
    /// Namespace; empty = any.
    #[serde(
        default,
        deserialize_with = "null_is_default",
        skip_serializing_if = "String::is_empty"
    )]
    pub namespace: String,
}

/// The name of a service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct CiliumServiceName {
    /// Name.
    #[serde(
        default,
        deserialize_with = "null_is_default",
        skip_serializing_if = "String::is_empty"
    )]
    pub service_name: String,
    /// Namespace; empty = any.
    #[serde(
        default,
        deserialize_with = "null_is_default",
        skip_serializing_if = "String::is_empty"
    )]
    pub namespace: String,
}

impl CiliumEgress {
    /// Whether it names the API server.
    #[must_use]
    pub fn names_api_server(&self) -> bool {
        let mut entities = self.to_entities.iter().flatten();
        entities.any(|entity| *entity == CiliumEntity::KubeApiserver)
    }
}

impl CiliumRule {
    fn has_rules(&self, direction: PolicyType) -> bool {
        match direction {
            PolicyType::Ingress => !self.ingress.is_empty() || !self.ingress_deny.is_empty(),
            PolicyType::Egress => !self.egress.is_empty() || !self.egress_deny.is_empty(),
        }
    }

    /// Whether traffic of its pods in this direction is dropped unless a rule allows it.
    #[must_use]
    pub fn is_default_deny(&self, direction: PolicyType) -> bool {
        let switch = match direction {
            PolicyType::Ingress => self.enable_default_deny.ingress,
            PolicyType::Egress => self.enable_default_deny.egress,
        };
        switch.unwrap_or_else(|| self.has_rules(direction))
    }

    /// Whether it has an effect in a direction.
    #[must_use]
    pub fn is_for(&self, direction: PolicyType) -> bool {
        self.has_rules(direction) || self.is_default_deny(direction)
    }
}

impl CiliumPolicyManifest {
    /// Whether it is for the pods of all namespaces.
    #[must_use]
    pub fn is_clusterwide(&self) -> bool {
        self.kind == KIND_CILIUM_CLUSTERWIDE_POLICY
    }

    /// Its namespace; empty if it is for all.
    #[must_use]
    pub fn namespace(&self) -> &str {
        if self.is_clusterwide() {
            ""
        } else {
            &self.metadata.namespace
        }
    }

    /// Its rules, with the path of each.
    pub fn rules(&self) -> impl Iterator<Item = (String, &CiliumRule)> {
        let one = self.spec.iter().map(|rule| ("spec".to_owned(), rule));
        let several = self.specs.iter().enumerate();
        one.chain(several.map(|(index, rule)| (format!("specs[{index}]"), rule)))
    }

    /// Its rules as the nodes of `cluster` compile them.
    pub fn lowered(&self, cluster: &str) -> impl Iterator<Item = CiliumRule> {
        let rules = self.spec.iter().chain(&self.specs);
        rules.map(move |rule| rule.lowered(cluster).in_namespace(self.namespace()))
    }

    /// Fields that are not enforced. Traffic that only they would allow is dropped.
    #[must_use]
    pub fn dropped(&self) -> Vec<String> {
        let mut dropped = Vec::new();
        for (place, rule) in self.rules() {
            let rule = rule.lowered(UNNAMED_CLUSTER);
            let proxied = rule.proxied();
            let is_proxied = |field: &String| proxied.iter().any(|ports| ports.place == *field);
            for side in rule.sides() {
                let fields = side
                    .dropped()
                    .into_iter()
                    .filter(|field| !is_proxied(field));
                dropped.extend(fields.map(|field| format!("{place}.{field}")));
            }
        }
        dropped
    }

    /// Invalid HTTP rules, Kafka rules and SPIFFE IDs, each as `FIELD (REASON)`. They allow nothing. Stored policies may have them, and a refusal
    /// would leave the policy's pods without its default deny.
    #[must_use]
    pub fn invalid_rules(&self) -> Vec<String> {
        let mut invalid = Vec::new();
        // A policy beyond a limit is refused with its own message.
        let _ = self.check_l7(&mut invalid);
        for (place, rule) in self.rules() {
            invalid.extend(rule.ids_of_no_cluster().iter().map(|id| {
                format!("{id} in {place} (selects nobody; write the cluster's name in place of the trust domain)")
            }));
        }
        invalid
    }

    fn check_l7(&self, invalid: &mut Vec<String>) -> check::Checked {
        check::cilium_http::check(self, invalid)?;
        check::cilium_kafka::check(self, invalid)
    }
}

/// The key of a label in one of Cilium's selectors, without the source `k8s` or `any`. Other sources stay, so the key
/// is refused later.
#[must_use]
pub fn cilium_label_key(key: &str) -> &str {
    key.strip_prefix("k8s:")
        .or_else(|| key.strip_prefix("any:"))
        .unwrap_or(key)
}

/// Whether a selector itself says which namespaces it means.
#[must_use]
pub fn selects_namespaces(selector: &LabelSelector) -> bool {
    let terms = selector.match_expressions.iter().map(|term| &term.key);
    let mut keys = selector.match_labels.keys().chain(terms);
    keys.any(|key| {
        let key = cilium_label_key(key);
        key == NAMESPACE_LABEL || key.starts_with(NAMESPACE_LABELS_PREFIX)
    })
}

impl Definition for CiliumPolicyManifest {
    const DESCRIPTOR: Descriptor = Descriptor {
        prefix: "clustermesh.io/ciliumpolicies/v1/",
        kinds: &[
            ApiKind {
                name: KIND_CILIUM_POLICY,
                plural: "ciliumnetworkpolicies",
                short_names: &["cnp"],
                version: CILIUM_API_VERSION,
                summary: "A CiliumNetworkPolicy",
                kubernetes: InKubernetes::ForeignCrd,
                ..ApiKind::BASE
            },
            ApiKind {
                name: KIND_CILIUM_CLUSTERWIDE_POLICY,
                plural: "ciliumclusterwidenetworkpolicies",
                short_names: &["ccnp"],
                version: CILIUM_API_VERSION,
                scope: Scope::Cluster,
                summary: "A CiliumClusterwideNetworkPolicy",
                kubernetes: InKubernetes::ForeignCrd,
                ..ApiKind::BASE
            },
        ],
        receivers: Receivers::AllNodes,
        listing: Some(Listing {
            summary: "CiliumNetworkPolicies and CiliumClusterwideNetworkPolicies of this cluster",
            columns: &[
                "NAMESPACE",
                "NAME",
                "PODS",
                "INGRESS",
                "EGRESS",
                "MODE",
                "NOT ENFORCED",
            ],
        }),
    };
    type Stored = Self;

    fn faults(&self) -> Vec<(String, Fault)> {
        let checked = check::cilium_policy::check(self);
        Vec::from_iter(checked.and_then(|()| self.check_l7(&mut Vec::new())).err())
    }

    fn cells(policy: &Self) -> Vec<String> {
        let all = || policy.spec.iter().chain(&policy.specs);
        let pods = all().filter_map(|rule| Some(rule.endpoint_selector.as_ref()?.to_string()));
        let nodes =
            all().filter_map(|rule| Some(format!("nodes: {}", rule.node_selector.as_ref()?)));
        let rules = |direction: PolicyType| {
            let sides = all().flat_map(CiliumRule::sides);
            let count = sides.filter(|side| side.direction == direction).count();
            rules_cell(all().any(|rule| rule.is_for(direction)), count)
        };
        vec![
            policy.namespace().to_owned(),
            policy.metadata.name.clone(),
            joined(pods.chain(nodes), "; "),
            rules(PolicyType::Ingress),
            rules(PolicyType::Egress),
            policy.metadata.policy_mode().to_owned(),
            policy.dropped().join(","),
        ]
    }

    fn details(policy: &Self) -> impl Serialize {
        #[derive(Serialize)]
        #[serde(rename_all = "camelCase")]
        struct Details<'a> {
            rules: Vec<&'a CiliumRule>,
            mode: &'static str,
            not_enforced: Vec<String>,
        }
        Details {
            rules: policy.spec.iter().chain(&policy.specs).collect(),
            mode: policy.metadata.policy_mode(),
            not_enforced: policy.dropped(),
        }
    }
}

//! Kubernetes' ClusterNetworkPolicy (`policy.networking.k8s.io`), read as it is. It succeeds AdminNetworkPolicy.

use serde::{Deserialize, Serialize};

use super::admin_policy::{self, AdminNetworkPolicy};
use super::descriptor::rules_cell;
use super::{
    ApiKind, CiliumName, Definition, Descriptor, Fault, InKubernetes, IpBlock,
    KIND_CLUSTER_NETWORK_POLICY, LabelSelector, Listing, ManifestError, Object, PolicyPeer,
    PolicyPort, PolicyProtocol, PolicyType, PortNumberOrName, Receivers, Scope, check,
};

/// `apiVersion` of a ClusterNetworkPolicy.
pub const CLUSTER_POLICY_API_VERSION: &str = "policy.networking.k8s.io/v1alpha2";
/// The next version, with the same fields. Kubernetes' API shows policies in this one where it has both.
const BETA_VERSION: &str = "policy.networking.k8s.io/v1beta1";

/// Ordered rules for pods of any namespace. The first rule that means a connection decides about it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterNetworkPolicySpec {
    /// Whether it is asked before or after the policies of namespaces.
    pub tier: ClusterPolicyTier,
    /// Its place in the tier, 0 to 1000. The lowest is asked first.
    pub priority: i32,
    /// Pods that it is for: `namespaces` or `pods`.
    pub subject: ClusterPolicyPeer,
    /// Rules for incoming traffic, the strongest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ingress: Vec<ClusterIngressRule>,
    /// Rules for outgoing traffic, the strongest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub egress: Vec<ClusterEgressRule>,
}

/// A group of policies. Between the two tiers, the policies of namespaces are asked.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub enum ClusterPolicyTier {
    /// Before the policies of namespaces, which cannot change its decisions.
    #[default]
    Admin,
    /// After them, for pods that none of them selects.
    Baseline,
}

/// The decision of a rule.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum ClusterPolicyAction {
    /// The connection passes.
    Accept,
    /// It is dropped.
    Deny,
    /// The next tier decides.
    Pass,
}

/// A decision about senders and ports.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterIngressRule {
    /// A name for people.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub name: String,
    /// The decision.
    pub action: ClusterPolicyAction,
    /// Senders.
    pub from: Vec<ClusterPolicyPeer>,
    /// Ports of the pod; empty = all, of every protocol.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub protocols: Vec<ClusterPolicyProtocol>,
}

/// A decision about receivers and ports.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterEgressRule {
    /// A name for people.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub name: String,
    /// The decision.
    pub action: ClusterPolicyAction,
    /// Receivers.
    pub to: Vec<ClusterPolicyPeer>,
    /// Ports of the receivers; empty = all, of every protocol.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub protocols: Vec<ClusterPolicyProtocol>,
}

/// Pods, nodes or addresses: exactly one field is set.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ClusterPolicyPeer {
    /// All pods of namespaces with these labels; empty = of all.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub namespaces: Option<LabelSelector>,
    /// Pods with certain labels.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pods: Option<ClusterPolicyPods>,
    /// Nodes with these labels; empty = all.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub nodes: Option<LabelSelector>,
    /// Ranges of addresses, whoever has them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub networks: Vec<String>,
    /// Names in DNS. `*.` at the beginning stands for one or more labels.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub domain_names: Vec<String>,
}

/// Pods by their labels and those of their namespaces.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ClusterPolicyPods {
    /// Their namespaces; empty = all.
    #[serde(default)]
    pub namespace_selector: LabelSelector,
    /// The pods; empty = all.
    pub pod_selector: LabelSelector,
}

/// Ports of one protocol, or the name of a port: exactly one field is set.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ClusterPolicyProtocol {
    /// TCP.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tcp: Option<ClusterPolicyTransport>,
    /// UDP.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub udp: Option<ClusterPolicyTransport>,
    /// SCTP.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sctp: Option<ClusterPolicyTransport>,
    /// The name of a container's port, of whatever protocol.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub destination_named_port: String,
}

/// Conditions on the packets of one protocol.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ClusterPolicyTransport {
    /// Ports to which the connection is made; none = all.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub destination_port: Option<ClusterPolicyPort>,
}

/// One port or a range of them: exactly one field is set.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterPolicyPort {
    /// One port.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub number: Option<i32>,
    /// Several.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub range: Option<ClusterPolicyPortRange>,
}

/// A range of ports.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterPolicyPortRange {
    /// The first port.
    pub start: i32,
    /// The last port.
    pub end: i32,
}

/// A rule in a form that is the same for both directions.
#[derive(Clone, Copy, Debug)]
pub struct ClusterPolicyRule<'a> {
    /// The decision.
    pub action: ClusterPolicyAction,
    /// The other side.
    pub peers: &'a [ClusterPolicyPeer],
    /// Ports; empty = all, of every protocol.
    pub protocols: &'a [ClusterPolicyProtocol],
}

impl ClusterPolicyRule<'_> {
    /// Its ports in the form of a NetworkPolicy; empty = all, of every protocol.
    #[must_use]
    pub fn ports(&self) -> Vec<PolicyPort> {
        let protocols = self.protocols.iter();
        protocols.flat_map(ClusterPolicyProtocol::ports).collect()
    }
}

impl ClusterPolicyPeer {
    /// Whether it means all nodes.
    #[must_use]
    pub fn means_all_nodes(&self) -> bool {
        self.nodes.is_some() && self.labels_of_nodes().is_none()
    }

    /// Its nodes, if it means only those with certain labels.
    #[must_use]
    pub fn labels_of_nodes(&self) -> Option<&LabelSelector> {
        let nodes = self.nodes.as_ref();
        nodes.filter(|labels| **labels != LabelSelector::default())
    }

    /// Its pods in the form of a NetworkPolicy; `None` if it means no pods by their labels.
    #[must_use]
    pub fn as_pods(&self) -> Option<PolicyPeer> {
        let (namespaces, pods) = match (&self.namespaces, &self.pods) {
            (Some(namespaces), _) => (namespaces, None),
            (None, Some(pods)) => (&pods.namespace_selector, Some(&pods.pod_selector)),
            (None, None) => return None,
        };
        Some(PolicyPeer {
            pod_selector: pods.cloned(),
            namespace_selector: Some(namespaces.clone()),
            ip_block: None,
        })
    }

    /// Its ranges of addresses in the form of a NetworkPolicy.
    pub fn blocks(&self) -> impl Iterator<Item = IpBlock> {
        self.networks.iter().map(|cidr| IpBlock {
            cidr: cidr.clone(),
            except: Vec::new(),
        })
    }

    /// Its names in the form of Cilium's policies.
    pub fn names(&self) -> impl Iterator<Item = CiliumName> {
        let names = self.domain_names.iter();
        names.map(|name| match name.strip_prefix("*.") {
            Some(rest) => CiliumName {
                match_pattern: format!("**.{rest}"),
                ..CiliumName::default()
            },
            None => CiliumName {
                match_name: name.clone(),
                ..CiliumName::default()
            },
        })
    }
}

impl ClusterPolicyProtocol {
    /// The same ports in the form of a NetworkPolicy.
    #[must_use]
    pub fn ports(&self) -> Vec<PolicyPort> {
        let transports = [
            (PolicyProtocol::Tcp, &self.tcp),
            (PolicyProtocol::Udp, &self.udp),
            (PolicyProtocol::Sctp, &self.sctp),
        ];
        let mut ports = Vec::new();
        for (protocol, transport) in transports {
            if !self.destination_named_port.is_empty() {
                ports.push(PolicyPort {
                    protocol,
                    port: Some(PortNumberOrName::Name(self.destination_named_port.clone())),
                    end_port: None,
                });
            }
            if let Some(transport) = transport {
                let (first, last) = match &transport.destination_port {
                    None => (None, None),
                    Some(port) => match &port.range {
                        Some(range) => (Some(range.start), Some(range.end)),
                        None => (Some(port.number.unwrap_or_default()), None),
                    },
                };
                ports.push(PolicyPort {
                    protocol,
                    port: first.map(|first| PortNumberOrName::Number(first.into())),
                    end_port: last,
                });
            }
        }
        ports
    }
}

impl ClusterNetworkPolicySpec {
    /// The rules of a direction, the strongest first.
    pub fn rules(&self, direction: PolicyType) -> impl Iterator<Item = ClusterPolicyRule<'_>> {
        let is_ingress = direction == PolicyType::Ingress;
        let ingress = self.ingress.iter().filter(move |_| is_ingress);
        let egress = self.egress.iter().filter(move |_| !is_ingress);
        let ingress = ingress.map(|rule| ClusterPolicyRule {
            action: rule.action,
            peers: &rule.from,
            protocols: &rule.protocols,
        });
        ingress.chain(egress.map(|rule| ClusterPolicyRule {
            action: rule.action,
            peers: &rule.to,
            protocols: &rule.protocols,
        }))
    }

    /// Whether it has rules for a direction.
    #[must_use]
    pub fn is_for(&self, direction: PolicyType) -> bool {
        match direction {
            PolicyType::Ingress => !self.ingress.is_empty(),
            PolicyType::Egress => !self.egress.is_empty(),
        }
    }
}

/// A ClusterNetworkPolicy manifest, and the value of `clustermesh.io/clusterpolicies/v1/<name>`.
pub type ClusterNetworkPolicyManifest = Object<ClusterNetworkPolicySpec>;

impl Definition for ClusterNetworkPolicyManifest {
    const DESCRIPTOR: Descriptor = Descriptor {
        prefix: "clustermesh.io/clusterpolicies/v1/",
        kinds: &[
            ApiKind {
                name: KIND_CLUSTER_NETWORK_POLICY,
                plural: "clusternetworkpolicies",
                version: CLUSTER_POLICY_API_VERSION,
                other_versions: &[BETA_VERSION],
                scope: Scope::Cluster,
                summary: "A ClusterNetworkPolicy",
                kubernetes: InKubernetes::ForeignCrd,
                ..ApiKind::BASE
            },
            ApiKind {
                name: admin_policy::KIND_ADMIN,
                plural: "adminnetworkpolicies",
                short_names: &["anp"],
                version: admin_policy::VERSION,
                scope: Scope::Cluster,
                kubernetes: InKubernetes::ForeignCrd,
                translated_to: Some(KIND_CLUSTER_NETWORK_POLICY),
                ..ApiKind::BASE
            },
            ApiKind {
                name: admin_policy::KIND_BASELINE,
                plural: "baselineadminnetworkpolicies",
                short_names: &["banp"],
                version: admin_policy::VERSION,
                scope: Scope::Cluster,
                kubernetes: InKubernetes::ForeignCrd,
                translated_to: Some(KIND_CLUSTER_NETWORK_POLICY),
                ..ApiKind::BASE
            },
        ],
        receivers: Receivers::AllNodes,
        listing: Some(Listing {
            summary: "ClusterNetworkPolicies of this cluster, the strongest first",
            columns: &[
                "TIER", "PRIORITY", "NAME", "PODS", "INGRESS", "EGRESS", "MODE",
            ],
        }),
    };
    type Stored = Self;

    fn faults(&self) -> Vec<(String, Fault)> {
        Vec::from_iter(check::cluster_policy::check(self).err())
    }

    fn read(json: &[u8], kind: &ApiKind, object: String) -> Result<Self, ManifestError> {
        if kind.translated_to.is_none() {
            return check::read_strictly(json, kind, object);
        }
        let policy: AdminNetworkPolicy = check::read_strictly(json, kind, object.clone())?;
        let invalid = |(field, fault)| ManifestError::Invalid {
            object,
            field,
            fault,
        };
        policy.translated().map_err(invalid)
    }

    fn cells(Self { metadata, spec, .. }: &Self) -> Vec<String> {
        let tier = match spec.tier {
            ClusterPolicyTier::Admin => "Admin",
            ClusterPolicyTier::Baseline => "Baseline",
        };
        let pods = match (&spec.subject.namespaces, &spec.subject.pods) {
            (Some(namespaces), _) => format!("{namespaces}/all"),
            (None, Some(pods)) => format!("{}/{}", pods.namespace_selector, pods.pod_selector),
            (None, None) => "none".to_owned(),
        };
        let rules = |direction| {
            let count = spec.rules(direction).count();
            rules_cell(count > 0, count)
        };
        vec![
            tier.to_owned(),
            spec.priority.to_string(),
            metadata.name.clone(),
            pods,
            rules(PolicyType::Ingress),
            rules(PolicyType::Egress),
            metadata.policy_mode().to_owned(),
        ]
    }

    fn details(Self { metadata, spec, .. }: &Self) -> impl Serialize {
        #[derive(Serialize)]
        struct Details<'a> {
            spec: &'a ClusterNetworkPolicySpec,
            mode: &'static str,
        }
        let mode = metadata.policy_mode();
        Details { spec, mode }
    }

    fn rank(&self) -> (u32, i32) {
        (self.spec.tier as u32, self.spec.priority)
    }
}

//! `AdminNetworkPolicy` and `BaselineAdminNetworkPolicy`, read as they are and translated to their successor,
//! [`KIND_CLUSTER_NETWORK_POLICY`].

use serde::Deserialize;

use super::{
    CLUSTER_POLICY_API_VERSION, ClusterEgressRule, ClusterIngressRule,
    ClusterNetworkPolicyManifest, ClusterNetworkPolicySpec, ClusterPolicyAction, ClusterPolicyPeer,
    ClusterPolicyPort, ClusterPolicyPortRange, ClusterPolicyProtocol, ClusterPolicyTier,
    ClusterPolicyTransport, Fault, KIND_CLUSTER_NETWORK_POLICY, Metadata, Object, PolicyProtocol,
};

pub(super) const VERSION: &str = "policy.networking.k8s.io/v1alpha1";
pub(super) const KIND_ADMIN: &str = "AdminNetworkPolicy";
pub(super) const KIND_BASELINE: &str = "BaselineAdminNetworkPolicy";
/// The baseline policy has no priority, and decides last.
const BASELINE_PRIORITY: i32 = 1_000;

/// A policy of either kind.
#[derive(Debug, Deserialize)]
pub(super) struct AdminNetworkPolicy {
    #[serde(rename = "apiVersion")]
    _api_version: String,
    kind: String,
    metadata: Metadata,
    spec: Spec,
}

#[derive(Debug, Deserialize)]
struct Spec {
    priority: Option<i32>,
    subject: ClusterPolicyPeer,
    #[serde(default)]
    ingress: Vec<Ingress>,
    #[serde(default)]
    egress: Vec<Egress>,
}

#[derive(Debug, Deserialize)]
struct Ingress {
    #[serde(default)]
    name: String,
    action: Action,
    from: Vec<ClusterPolicyPeer>,
    #[serde(default)]
    ports: Vec<Port>,
}

#[derive(Debug, Deserialize)]
struct Egress {
    #[serde(default)]
    name: String,
    action: Action,
    to: Vec<ClusterPolicyPeer>,
    #[serde(default)]
    ports: Vec<Port>,
}

#[derive(Clone, Copy, Debug, Deserialize)]
enum Action {
    Allow,
    Deny,
    Pass,
}

#[derive(Debug, Deserialize)]
enum Port {
    #[serde(rename = "portNumber")]
    Number {
        #[serde(default)]
        protocol: PolicyProtocol,
        port: i32,
    },
    #[serde(rename = "portRange")]
    Range {
        #[serde(default)]
        protocol: PolicyProtocol,
        start: i32,
        end: i32,
    },
    #[serde(rename = "namedPort")]
    Named(String),
}

impl Action {
    const fn translated(self) -> ClusterPolicyAction {
        match self {
            Self::Allow => ClusterPolicyAction::Accept,
            Self::Deny => ClusterPolicyAction::Deny,
            Self::Pass => ClusterPolicyAction::Pass,
        }
    }
}

impl Port {
    fn translated(self) -> ClusterPolicyProtocol {
        let mut translated = ClusterPolicyProtocol::default();
        let (protocol, number, range) = match self {
            Self::Number { protocol, port } => (protocol, Some(port), None),
            Self::Range {
                protocol,
                start,
                end,
            } => (protocol, None, Some(ClusterPolicyPortRange { start, end })),
            Self::Named(name) => {
                translated.destination_named_port = name;
                return translated;
            }
        };
        let transport = Some(ClusterPolicyTransport {
            destination_port: Some(ClusterPolicyPort { number, range }),
        });
        match protocol {
            PolicyProtocol::Tcp => translated.tcp = transport,
            PolicyProtocol::Udp => translated.udp = transport,
            PolicyProtocol::Sctp => translated.sctp = transport,
        }
        translated
    }
}

impl AdminNetworkPolicy {
    /// Translates it to its successor.
    ///
    /// # Errors
    /// Its priority does not fit its kind.
    pub(super) fn translated(self) -> Result<ClusterNetworkPolicyManifest, (String, Fault)> {
        let spec = self.spec;
        let (tier, priority) = match (self.kind.as_str(), spec.priority) {
            (KIND_ADMIN, Some(priority)) => (ClusterPolicyTier::Admin, priority),
            (KIND_BASELINE, None) => (ClusterPolicyTier::Baseline, BASELINE_PRIORITY),
            _ => {
                let fault = Fault::ClusterPolicy(
                    "an AdminNetworkPolicy needs one, and a BaselineAdminNetworkPolicy has none",
                );
                return Err(("spec.priority".to_owned(), fault));
            }
        };
        let ingress = spec.ingress.into_iter().map(|rule| ClusterIngressRule {
            name: rule.name,
            action: rule.action.translated(),
            from: rule.from,
            protocols: rule.ports.into_iter().map(Port::translated).collect(),
        });
        let egress = spec.egress.into_iter().map(|rule| ClusterEgressRule {
            name: rule.name,
            action: rule.action.translated(),
            to: rule.to,
            protocols: rule.ports.into_iter().map(Port::translated).collect(),
        });
        Ok(Object {
            api_version: CLUSTER_POLICY_API_VERSION.to_owned(),
            kind: KIND_CLUSTER_NETWORK_POLICY.to_owned(),
            metadata: self.metadata,
            spec: ClusterNetworkPolicySpec {
                tier,
                priority,
                subject: spec.subject,
                ingress: ingress.collect(),
                egress: egress.collect(),
            },
        })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::manifest::Manifest;

    fn read(kind: &str, spec: &Value) -> Result<Manifest, String> {
        let version = if kind == KIND_CLUSTER_NETWORK_POLICY {
            CLUSTER_POLICY_API_VERSION
        } else {
            VERSION
        };
        let json = json!({"apiVersion": version, "kind": kind, "metadata": {"name": "default"}, "spec": spec});
        Manifest::from_json(json.to_string().as_bytes()).map_err(|error| error.to_string())
    }

    #[test]
    fn both_kinds_become_their_successor() {
        let all = json!({"namespaces": {}});
        let mut old = json!({"subject": all,
            "ingress": [{"name": "a", "action": "Allow", "from": [all], "ports": [{"portNumber": {"port": 80}},
                {"portRange": {"protocol": "UDP", "start": 1, "end": 9}}, {"namedPort": "web"}]}],
            "egress": [{"action": "Deny", "to": [{"networks": ["192.0.2.0/24"]}]}]});
        let mut new = json!({"tier": "Baseline", "priority": 1_000, "subject": all,
            "ingress": [{"name": "a", "action": "Accept", "from": [all], "protocols": [
                {"tcp": {"destinationPort": {"number": 80}}},
                {"udp": {"destinationPort": {"range": {"start": 1, "end": 9}}}}, {"destinationNamedPort": "web"}]}],
            "egress": old["egress"]});
        let expected = read(KIND_CLUSTER_NETWORK_POLICY, &new).unwrap();
        assert_eq!(read(KIND_BASELINE, &old).unwrap(), expected);
        let refusal = read(KIND_ADMIN, &old).unwrap_err();
        assert!(refusal.contains("spec.priority"), "{refusal}");
        old["priority"] = json!(7);
        new["priority"] = json!(7);
        new["tier"] = json!("Admin");
        let expected = read(KIND_CLUSTER_NETWORK_POLICY, &new).unwrap();
        assert_eq!(read(KIND_ADMIN, &old).unwrap(), expected);
        // Early drafts nested the selector. It must not count as an empty one, which means all namespaces.
        old["subject"] = json!({"namespaces": {"namespaceSelector": {}}});
        let refusal = read(KIND_ADMIN, &old).unwrap_err();
        assert!(refusal.contains("namespaceSelector"), "{refusal}");
    }
}

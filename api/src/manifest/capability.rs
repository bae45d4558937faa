//! Kinds, and parts of kinds, that agents of earlier releases ignore. Each agent reports those that it has, and the server
//! refuses a manifest that a connected agent would ignore.
//!
//! A part needs a capability if a node without it lets more pass than the manifest says.

use std::collections::BTreeSet;

use super::{KIND_CLUSTER_NETWORK_POLICY, ManifestKind};
use crate::v1::PolicyReport;

/// Something that an agent enforces. A kind lists those that it can need in its [`Descriptor`](super::Descriptor).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Capability {
    /// Agents that report only a number have it from this level on.
    level: Option<u32>,
    /// Its name on the wire.
    pub name: &'static str,
    /// For people.
    pub description: &'static str,
}

/// A set of them.
pub type Capabilities = BTreeSet<Capability>;

impl Capability {
    /// The level that every agent reports, for servers that know no names. It no longer grows.
    pub const LAST_LEVEL: u32 = 4;
    /// Policies in tiers.
    pub const POLICY_TIERS: Self = Self::numbered(1, "policy-tiers", KIND_CLUSTER_NETWORK_POLICY);
    pub(super) const NODE_LABELS: Self =
        Self::numbered(2, "policy-node-labels", "labels of nodes in policies");
    pub(super) const HOST_INGRESS: Self =
        Self::numbered(3, "host-policy-ingress", "policies for nodes");
    pub(super) const HOST_EGRESS: Self =
        Self::numbered(4, "host-policy-egress", "egress of policies for nodes");
    pub(super) const API_SERVER_DENIALS: Self =
        Self::new("policy-api-server-denials", "kube-apiserver in deny rules");
    pub(super) const OWN_NODE_DENIALS: Self = Self::new(
        "policy-own-node-denials",
        "egress denials that include a pod's own node",
    );
    pub(super) const RESERVED_PEERS: Self = Self::new(
        "policy-reserved-peers",
        "further entities, reserved labels and protocols in policies",
    );
    /// Other agents would accept clear text, and refuse tunnels.
    pub(super) const MTLS: Self = Self::new("mtls", "transparent mTLS");
    /// Policies need it while the server's `policy_default_local_cluster` is on.
    pub const LOCAL_CLUSTER: Self = Self::new(
        "policy-default-local-cluster",
        "policy_default_local_cluster",
    );
    /// Other agents would balance the host's sockets, too, and ignore rules that name the ClusterIP.
    pub(super) const PODS_ONLY: Self = Self::new("service-pods-only", "podsOnly of Services");
    /// Other agents cannot read such a Service.
    pub(super) const SAME_NODE: Self = Self::new("service-same-node", "PreferSameNode of Services");
    /// Other agents would reset connections at once, or never.
    pub(super) const RESET_DELAY: Self =
        Self::new("service-reset-delay", "resetAfterSeconds of Services");
    /// Other agents would leave all traffic to the last preferred backend.
    pub(super) const MIN_READY: Self = Self::new("service-min-ready", "minReady of Services");
    /// Other agents would use the passive clusters, too.
    pub(super) const ACTIVE_CLUSTER: Self =
        Self::new("service-active-cluster", "the active cluster of Services");
    pub(super) const DRAINS: Self = Self::new(
        "connection-drains",
        "drainSeconds of Services and Evacuations",
    );
    pub(super) const SERVICE_ROUTES: Self = Self::new("service-routes", "routes between Services");
    /// Other agents would compare source ranges with a load balancer's address, and accept both versions of TLS.
    pub(super) const GATEWAY_SETTINGS: Self = Self::new(
        "gateway-settings",
        "trusted proxies and TLS versions of gateways",
    );
    pub(super) const SOURCE_RANGES: Self = Self::new(
        "service-source-ranges",
        "loadBalancerSourceRanges of Services",
    );
    /// Other agents would answer on any device, or win an election and never answer.
    pub(super) const ANNOUNCEMENT_FIELDS: Self = Self::new(
        "announcement-fields",
        "interfaces and externalIPs of announcements",
    );
    /// Only the nodes that take part need it.
    pub const DRILLS: Self = Self::new("drills", "failover drills");

    /// One that agents have only if they report its name.
    #[must_use]
    pub const fn new(name: &'static str, description: &'static str) -> Self {
        Self {
            level: None,
            name,
            description,
        }
    }

    const fn numbered(level: u32, name: &'static str, description: &'static str) -> Self {
        Self {
            level: Some(level),
            name,
            description,
        }
    }

    /// Those of this release's agents.
    #[must_use]
    pub fn all() -> Capabilities {
        let kinds = ManifestKind::ALL.iter();
        kinds
            .flat_map(|kind| kind.descriptor().capabilities)
            .copied()
            .collect()
    }

    /// Those that an agent with this report does not have.
    #[must_use]
    pub fn missing(report: &PolicyReport) -> Capabilities {
        let mut all = Self::all();
        all.retain(|capability| !capability.is_in(report));
        all
    }

    fn is_in(&self, report: &PolicyReport) -> bool {
        self.level.is_some_and(|level| level <= report.level)
            || report.capabilities.iter().any(|name| name == self.name)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::manifest::Manifest;

    #[test]
    fn each_form_of_denying_the_own_node_needs_newer_agents() {
        for (rule, is_needed) in [
            (json!({"toEntities": ["host"]}), true),
            (json!({"toEntities": ["all"]}), true),
            (json!({"toEntities": ["cluster"]}), true),
            (json!({"toNodes": [{}]}), true),
            (json!({"toPorts": [{"ports": [{"port": "22"}]}]}), true),
            (json!({"toEntities": ["world", "remote-node"]}), false),
            (json!({"toCIDR": ["0.0.0.0/0"]}), false),
            (json!({}), false),
        ] {
            let json = json!({"apiVersion": "cilium.io/v2", "kind": "CiliumNetworkPolicy", "metadata": {"name": "a"},
                "spec": {"endpointSelector": {}, "egressDeny": [rule]}});
            let policy = Manifest::from_json(json.to_string().as_bytes()).unwrap();
            let found = policy.needs().contains(&Capability::OWN_NODE_DENIALS);
            assert_eq!(found, is_needed, "{rule}");
        }
    }

    #[test]
    fn a_policy_needs_agents_that_would_not_let_more_pass() {
        let needs = |kind: &str, mode: &str, spec: &Value| {
            let (of_type, api_kind) = ManifestKind::find(kind).unwrap();
            let json = json!({"apiVersion": api_kind.version, "kind": kind, "spec": spec,
                "metadata": {"name": "a", "annotations": {"clustermesh.io/policy-mode": mode}}});
            let needs = Manifest::from_json(json.to_string().as_bytes())
                .unwrap()
                .needs();
            assert!(
                needs
                    .iter()
                    .all(|one| of_type.descriptor().capabilities.contains(one))
            );
            Vec::from_iter(needs)
        };
        let of_tier = |mode: &str, peer: Value| {
            let spec = json!({"tier": "Admin", "priority": 1, "subject": {"namespaces": {}},
                "egress": [{"action": "Deny", "to": [peer]}]});
            needs("ClusterNetworkPolicy", mode, &spec)
        };
        let labels = json!({"matchLabels": {"role": "control"}});
        assert_eq!(
            of_tier("enforce", json!({"namespaces": {}})),
            [Capability::POLICY_TIERS]
        );
        for peer in [json!({"nodes": {}}), json!({"networks": ["192.0.2.0/24"]})] {
            assert_eq!(
                of_tier("enforce", peer),
                [Capability::OWN_NODE_DENIALS, Capability::POLICY_TIERS]
            );
        }
        let by_labels = json!({"nodes": labels});
        assert_eq!(
            of_tier("enforce", by_labels.clone()),
            [
                Capability::OWN_NODE_DENIALS,
                Capability::POLICY_TIERS,
                Capability::NODE_LABELS
            ]
        );
        assert_eq!(of_tier("audit", by_labels), []);
        for (field, expected) in [
            ("ingress", &[][..]),
            ("ingressDeny", &[Capability::NODE_LABELS]),
        ] {
            let spec = json!({"endpointSelector": {}, field: [{"fromNodes": [labels]}]});
            assert_eq!(needs("CiliumNetworkPolicy", "enforce", &spec), expected);
        }
        for (field, expected) in [
            ("ingress", &[][..]),
            ("ingressDeny", &[Capability::API_SERVER_DENIALS]),
        ] {
            let spec = json!({"endpointSelector": {}, "enableDefaultDeny": {"ingress": false},
                field: [{"fromEntities": ["kube-apiserver"]}]});
            assert_eq!(needs("CiliumNetworkPolicy", "enforce", &spec), expected);
        }
        for (pods_only, expected) in [(false, &[][..]), (true, &[Capability::PODS_ONLY])] {
            let spec =
                json!({"selector": {"app": "a"}, "ports": [{"port": 80}], "podsOnly": pods_only});
            assert_eq!(needs("Service", "enforce", &spec), expected);
        }
        for (service_type, expected) in [
            (Value::Null, &[][..]),
            ("LoadBalancer".into(), &[Capability::SOURCE_RANGES]),
        ] {
            let spec = json!({"selector": {"app": "a"}, "ports": [{"port": 80}], "type": service_type,
                "loadBalancerIngress": ["203.0.113.1"], "loadBalancerSourceRanges": ["192.0.2.0/24"]});
            assert_eq!(needs("Service", "enforce", &spec), expected);
        }
        for (field, rule, is_needed) in [
            (
                "ingress",
                json!({"fromEntities": ["ingress", "init"]}),
                false,
            ),
            ("ingressDeny", json!({"fromEntities": ["ingress"]}), true),
            ("ingress", json!({"fromEntities": ["none"]}), true),
            (
                "ingress",
                json!({"toPorts": [{"ports": [{"protocol": "VRRP"}]}]}),
                true,
            ),
            (
                "ingressDeny",
                json!({"toPorts": [{"ports": [{"port": "0"}]}]}),
                true,
            ),
            (
                "ingressDeny",
                json!({"fromEndpoints": [{"matchLabels": {"reserved:world": ""}}]}),
                true,
            ),
        ] {
            let spec = json!({"endpointSelector": {}, field: [rule]});
            let expected = Vec::from_iter(is_needed.then_some(Capability::RESERVED_PEERS));
            assert_eq!(needs("CiliumNetworkPolicy", "enforce", &spec), expected);
        }
        let both = [Capability::HOST_INGRESS, Capability::HOST_EGRESS];
        for (field, expected) in [("ingress", &both[..1]), ("egress", &both)] {
            let spec = json!({"nodeSelector": labels, field: [{}]});
            assert_eq!(
                needs("CiliumClusterwideNetworkPolicy", "enforce", &spec),
                expected
            );
            assert_eq!(needs("CiliumClusterwideNetworkPolicy", "audit", &spec), []);
        }
    }

    #[test]
    fn a_level_stands_for_the_capabilities_of_its_release_and_for_no_later_one() {
        let report = |level, names: &[&str]| PolicyReport {
            level,
            capabilities: names.iter().map(|name| (*name).to_owned()).collect(),
            ..PolicyReport::default()
        };
        let missing = |level| {
            let all = Capability::missing(&report(level, &[])).into_iter();
            Vec::from_iter(
                all.filter(|one| one.level.is_some())
                    .map(|one| one.description),
            )
        };
        let released = [
            "ClusterNetworkPolicy",
            "labels of nodes in policies",
            "policies for nodes",
            "egress of policies for nodes",
        ];
        for (index, level) in (0..=Capability::LAST_LEVEL).enumerate() {
            assert_eq!(missing(level), released[index..]);
        }
        let later = Capability::new("later", "");
        assert!(!later.is_in(&report(u32::MAX, &["policy-tiers"])));
        assert!(later.is_in(&report(0, &["unknown", "later"])));
    }
}

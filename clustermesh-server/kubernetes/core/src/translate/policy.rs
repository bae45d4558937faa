//! Network policies, which the mesh enforces as Kubernetes has them.

use clustermesh_api::manifest::{
    CiliumPolicyManifest, KIND_NETWORK_POLICY, LabelSelector, Manifest, Metadata,
    NETWORK_POLICY_API_VERSION, NetworkPolicySpec, POLICY_MODE_ANNOTATION, PolicyProtocol,
    cilium_label_key, port_name_label,
};
use clustermesh_api::records::{
    CLUSTER_LABEL, NAMESPACE_LABEL, NAMESPACE_LABELS_PREFIX, SERVICE_ACCOUNT_LABEL,
};
use k8s_openapi::api::core::v1::PodSpec;
use k8s_openapi::api::networking::v1::NetworkPolicy;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde_json::{Map, Value, json};

use super::{LeftOut, metadata};
use crate::labels::{self, Labels};

/// Named ports of a pod that policies can use; an identity has a limited number of labels.
const PORT_NAMES_MAX: usize = 16;

/// Labels that every identity has.
const BY_MESH: [&str; 3] = [CLUSTER_LABEL, NAMESPACE_LABEL, SERVICE_ACCOUNT_LABEL];

/// Metadata with the annotation that a policy is only on trial. Any other value leaves the policy in force, because a
/// typing error must not open its pods.
pub(super) fn with_mode(from: &ObjectMeta) -> Metadata {
    let mut metadata = metadata(from);
    let mode = from
        .annotations
        .iter()
        .flatten()
        .find(|(key, _)| *key == POLICY_MODE_ANNOTATION)
        .map(|(key, mode)| (key.clone(), mode.clone()));
    metadata.annotations.extend(mode);
    if !metadata.is_audited() {
        metadata.annotations.clear();
    }
    metadata
}

/// Translates a network policy for the mesh.
///
/// # Errors
/// The mesh cannot enforce it, and why.
pub fn policy(policy: &NetworkPolicy) -> Result<Manifest, LeftOut> {
    of_kubernetes(&policy.metadata, &json!(policy.spec))
}

/// Returns the replacement for a network policy that the mesh cannot enforce. It selects the same pods for the same
/// directions, and allows nothing. `None`: the mesh cannot tell which pods these are.
#[must_use]
pub fn closed_policy(policy: &NetworkPolicy) -> Option<Manifest> {
    let spec = json!(policy.spec);
    let types = match spec.get("policyTypes").and_then(Value::as_array) {
        Some(types) if !types.is_empty() => json!(types),
        _ if has_rules(&spec, "egress") => json!(["Ingress", "Egress"]),
        _ => json!(["Ingress"]),
    };
    let closed = json!({"podSelector": spec.get("podSelector"), "policyTypes": types});
    of_kubernetes(&policy.metadata, &closed).ok()
}

pub(super) fn has_rules(policy: &Value, field: &str) -> bool {
    let rules = policy.get(field).and_then(Value::as_array);
    rules.is_some_and(|rules| !rules.is_empty())
}

fn of_kubernetes(metadata: &ObjectMeta, spec: &Value) -> Result<Manifest, LeftOut> {
    let manifest = json!({
        "apiVersion": NETWORK_POLICY_API_VERSION, "kind": KIND_NETWORK_POLICY,
        "metadata": with_mode(metadata), "spec": spec,
    });
    let manifest = Manifest::from_json(manifest.to_string().as_bytes())
        .map_err(|error| LeftOut::Refused(error.to_string()))?;
    if let Manifest::NetworkPolicy(policy) = &manifest
        && let Some(key) = unknown_label(&policy.spec)
    {
        return Err(LeftOut::Selector(key.to_owned()));
    }
    Ok(manifest)
}

/// As [`closed_policy`], for the fields of one of Cilium's policies. A policy that denies something is one that denies everything
/// then: others may allow what it denied.
pub(super) fn closed_cilium_rules(fields: &Value) -> Option<Vec<Value>> {
    let one = Some(&fields["spec"]).filter(|spec| !spec.is_null());
    let several = fields["specs"].as_array().into_iter().flatten();
    one.into_iter().chain(several).map(closed_rule).collect()
}

/// `None`: nothing can stand for the rule, because it wants pods open beside what it denies.
fn closed_rule(rule: &Value) -> Option<Value> {
    let mut closed = Map::new();
    for field in ["endpointSelector", "enableDefaultDeny"] {
        let value = rule
            .get(field)
            .map(|value| (field.to_owned(), value.clone()));
        closed.extend(value);
    }
    for (allowed, denied, entities) in [
        ("ingress", "ingressDeny", "fromEntities"),
        ("egress", "egressDeny", "toEntities"),
    ] {
        let switch = rule.get("enableDefaultDeny");
        let switch = switch.and_then(|switch| switch.get(allowed)?.as_bool());
        if has_rules(rule, denied) {
            if switch == Some(false) {
                return None;
            }
            closed.insert(denied.to_owned(), json!([{entities: ["all"]}]));
        } else if has_rules(rule, allowed) || switch == Some(true) {
            // Such a rule allows nothing.
            closed.insert(allowed.to_owned(), json!([{}]));
        }
    }
    Some(closed.into())
}

/// As [`unknown_label`], without the [`unmatched_peers`].
pub(super) fn unknown_label_of_cilium(policy: &CiliumPolicyManifest) -> Option<String> {
    policy.rules().find_map(|(_, rule)| {
        let sides = rule.sides();
        let of_peers = sides.iter().find_map(|side| {
            let selectors = side.endpoints.into_iter().flatten();
            let mut selectors = selectors.filter(|pods| side.is_deny || !matches_nobody(pods));
            // A denial must hold for the pods of other clusters, too.
            selectors.find_map(|pods| {
                unknown_to_cilium(pods, !side.is_deny && !pods.has_key(CLUSTER_LABEL))
            })
        });
        let own = rule.endpoint_selector.as_ref();
        own.and_then(|pods| unknown_to_cilium(pods, true))
            .or(of_peers)
            .cloned()
    })
}

/// The allow rules with a selector that requires a label which no identity has. As in Cilium, the rest of the policy works.
#[must_use]
pub fn unmatched_peers(policy: &CiliumPolicyManifest) -> Vec<String> {
    let mut found = Vec::new();
    for (place, rule) in policy.rules() {
        for side in rule.sides() {
            let selectors = side.endpoints.into_iter().flatten();
            let mut keys = selectors.filter(|of| matches_nobody(of)).flat_map(keys_of);
            if let Some(key) = keys.find(|key| is_unknown_to_cilium(key, false)) {
                found.push(format!(
                    "{place}.{} (no identity has the label {key})",
                    side.place
                ));
            }
        }
    }
    found
}

fn matches_nobody(selector: &LabelSelector) -> bool {
    let is_local = !selector.has_key(CLUSTER_LABEL);
    !selector
        .about(|key| is_unknown_to_cilium(key, is_local))
        .matches(|_| None)
}

fn unknown_to_cilium(selector: &LabelSelector, is_local: bool) -> Option<&String> {
    keys_of(selector).find(|key| is_unknown_to_cilium(key, is_local))
}

fn is_unknown_to_cilium(key: &str, is_local: bool) -> bool {
    let key = cilium_label_key(key);
    // A frequent mistake: only namespaces have this label.
    let is_of_pods = key != "kubernetes.io/metadata.name";
    let is_known = is_of_identity(key) || (is_local && is_of_pods && labels::is_optional(key));
    !is_known && !key.starts_with(NAMESPACE_LABELS_PREFIX)
}

/// Whether Workloads have such a label, if their pods have it.
fn is_of_identity(key: &str) -> bool {
    labels::counts(key) || BY_MESH.contains(&key)
}

pub(super) fn keys_of(selector: &LabelSelector) -> impl Iterator<Item = &String> {
    let terms = selector.match_expressions.iter().map(|term| &term.key);
    selector.match_labels.keys().chain(terms)
}

/// A label by which pods are selected and which no Workload has.
fn unknown_label(spec: &NetworkPolicySpec) -> Option<&str> {
    let ingress = spec.ingress.iter().flat_map(|rule| &rule.from);
    let egress = spec.egress.iter().flat_map(|rule| &rule.to);
    let mut peers = ingress
        .chain(egress)
        .filter_map(|peer| peer.pod_selector.as_ref());
    unknown_key(&spec.pod_selector, true)
        .or_else(|| peers.find_map(|pods| unknown_key(pods, !pods.has_key(CLUSTER_LABEL))))
}

/// Optional labels are known only for this cluster's pods, because other clusters do not know our policies.
pub(super) fn unknown_key(selector: &LabelSelector, is_local: bool) -> Option<&str> {
    let is_known = |key: &str| is_of_identity(key) || (is_local && labels::is_optional(key));
    keys_of(selector)
        .map(String::as_str)
        .find(|key| !is_known(key))
}

/// Limits the rules that select by an optional label to `cluster`. `NotIn` would otherwise admit all pods of other clusters.
pub fn keep_local(policy: &mut Manifest, cluster: &str) {
    let selectors: Vec<&mut LabelSelector> = match policy {
        Manifest::NetworkPolicy(policy) => {
            let spec = &mut policy.spec;
            let ingress = spec.ingress.iter_mut().flat_map(|rule| &mut rule.from);
            let egress = spec.egress.iter_mut().flat_map(|rule| &mut rule.to);
            ingress
                .chain(egress)
                .filter_map(|peer| peer.pod_selector.as_mut())
                .collect()
        }
        Manifest::ClusterNetworkPolicy(policy) => {
            let spec = &mut policy.spec;
            let ingress = spec.ingress.iter_mut().flat_map(|rule| &mut rule.from);
            let egress = spec.egress.iter_mut().flat_map(|rule| &mut rule.to);
            ingress
                .chain(egress)
                .filter_map(|peer| Some(&mut peer.pods.as_mut()?.pod_selector))
                .collect()
        }
        Manifest::CiliumPolicy(policy) => {
            let rules = policy.spec.iter_mut().chain(&mut policy.specs);
            let lists = rules.flat_map(|rule| {
                let ingress = rule.ingress.iter_mut().map(|of| &mut of.from_endpoints);
                ingress.chain(rule.egress.iter_mut().map(|of| &mut of.to_endpoints))
            });
            lists.flatten().flatten().collect()
        }
        _ => return,
    };
    for selector in selectors {
        if !selector.has_key(CLUSTER_LABEL)
            && keys_of(selector).any(|key| labels::is_optional(cilium_label_key(key)))
        {
            selector
                .match_labels
                .insert(CLUSTER_LABEL.to_owned(), cluster.to_owned());
        }
    }
}

/// Labels by which policies find the numbers of a pod's named ports. The first container with a name decides.
pub(super) fn port_names(spec: &PodSpec) -> Labels {
    let sidecars = spec.init_containers.iter().flatten();
    let sidecars = sidecars.filter(|c| c.restart_policy.as_deref() == Some("Always"));
    let containers = spec.containers.iter().chain(sidecars);
    let mut names = Labels::new();
    for port in containers.flat_map(|container| container.ports.iter().flatten()) {
        let protocol = match port.protocol.as_deref() {
            None | Some("TCP") => PolicyProtocol::Tcp,
            Some("UDP") => PolicyProtocol::Udp,
            Some("SCTP") => PolicyProtocol::Sctp,
            Some(_) => continue,
        };
        if let (Some(name), Ok(number)) = (&port.name, u16::try_from(port.container_port))
            && names.len() < PORT_NAMES_MAX
        {
            let (key, value) = port_name_label(name, protocol, number);
            names.entry(key).or_insert(value);
        }
    }
    names
}

#[cfg(test)]
mod tests {
    use clustermesh_api::manifest::{
        KIND_CILIUM_CLUSTERWIDE_POLICY, KIND_CILIUM_EGRESS_POLICY, KIND_CLUSTER_EGRESS_POLICY,
    };
    use kube_core::DynamicObject;

    use super::*;
    use crate::custom::named;
    use crate::translate::{closed_custom, custom};

    fn translated(spec: &serde_json::Value) -> Result<Manifest, LeftOut> {
        let object =
            json!({"metadata": {"name": "db", "namespace": "shop", "uid": "x"}, "spec": spec});
        policy(&serde_json::from_value(object).unwrap())
    }

    #[test]
    fn a_policy_is_taken_as_it_is() {
        let spec = json!({
            "podSelector": {"matchLabels": {"app": "db"}}, "policyTypes": ["Ingress"],
            "ingress": [{"from": [{"podSelector": {"matchLabels": {"app": "web", CLUSTER_LABEL: "west"}}}],
                "ports": [{"protocol": "TCP", "port": 5432}]}]
        });
        let Ok(Manifest::NetworkPolicy(policy)) = translated(&spec) else {
            panic!("refused")
        };
        assert_eq!(policy.metadata.owner.as_deref(), Some(super::super::OWNER));
        assert_eq!(serde_json::to_value(&policy.spec).unwrap(), spec);
    }

    #[test]
    fn a_label_that_no_workload_has_would_select_nothing() {
        let key = "io.cilium.k8s.policy.name";
        for spec in [
            json!({"podSelector": {"matchLabels": {key: "db-0"}}}),
            json!({"podSelector": {}, "egress": [{"to": [{"podSelector":
                {"matchExpressions": [{"key": key, "operator": "Exists"}]}}]}]}),
        ] {
            assert_eq!(translated(&spec), Err(LeftOut::Selector(key.to_owned())));
        }
    }

    #[test]
    fn pods_of_other_clusters_have_no_optional_labels() {
        let key = "statefulset.kubernetes.io/pod-name";
        let pods = json!({"matchLabels": {key: "db-0", CLUSTER_LABEL: "west"}});
        let spec = json!({"podSelector": {}, "ingress": [{"from": [{"podSelector": pods}]}]});
        assert_eq!(translated(&spec), Err(LeftOut::Selector(key.to_owned())));
    }

    #[test]
    fn ciliums_policies_are_taken_as_they_are() {
        let translated = |kind: &str, spec: serde_json::Value| {
            let object =
                json!({"metadata": {"name": "db", "uid": "x"}, "spec": spec, "status": {}});
            let mut object: DynamicObject = serde_json::from_value(object).unwrap();
            if kind != KIND_CILIUM_CLUSTERWIDE_POLICY {
                object.metadata.namespace = Some("shop".to_owned());
            }
            custom(named(kind), &object)
        };
        let dns = json!({"endpointSelector": {}, "egress": [{"toEndpoints": [{"matchLabels":
            {"k8s:io.kubernetes.pod.namespace": "kube-system", "k8s:k8s-app": "kube-dns"}}]}]});
        for (kind, namespace) in [
            ("CiliumNetworkPolicy", "shop"),
            ("CiliumClusterwideNetworkPolicy", ""),
        ] {
            let manifest = translated(kind, dns.clone()).unwrap();
            assert_eq!((manifest.kind(), manifest.namespace()), (kind, namespace));
        }
        let hash = json!({"endpointSelector": {}, "ingressDeny": [{"fromEndpoints": [{"matchLabels": {"k8s:pod-template-hash": "1"}}]}]});
        let key = "k8s:pod-template-hash".to_owned();
        assert_eq!(
            translated("CiliumNetworkPolicy", hash),
            Err(LeftOut::Selector(key))
        );
    }

    #[test]
    fn what_stands_for_a_policy_is_for_the_same_pods_and_directions() {
        let kubernetes = |spec: Value| {
            let object = json!({"metadata": {"name": "db", "namespace": "shop"}, "spec": spec});
            let Some(Manifest::NetworkPolicy(policy)) =
                closed_policy(&serde_json::from_value(object).unwrap())
            else {
                panic!("none")
            };
            serde_json::to_value(policy.spec).unwrap()
        };
        let pods = json!({"matchLabels": {"app": "db"}});
        let rules = json!([{"ports": [{"port": 99_999}]}]);
        for (spec, types) in [
            (
                json!({"podSelector": pods, "ingress": rules}),
                json!(["Ingress"]),
            ),
            (
                json!({"podSelector": pods, "egress": rules}),
                json!(["Ingress", "Egress"]),
            ),
            (
                json!({"podSelector": pods, "egress": rules, "policyTypes": ["Egress"]}),
                json!(["Egress"]),
            ),
        ] {
            let expected = json!({"podSelector": pods, "policyTypes": types});
            assert_eq!(kubernetes(spec), expected);
        }

        let cilium = |spec: Value| {
            let object = json!({"metadata": {"name": "db", "namespace": "shop"}, "specs": [spec]});
            let object: DynamicObject = serde_json::from_value(object).unwrap();
            match closed_custom(named("CiliumNetworkPolicy"), &object)? {
                Manifest::CiliumPolicy(policy) => Some(serde_json::to_value(policy.specs).unwrap()),
                _ => None,
            }
        };
        let newer = json!([{"fromSomebody": 1}]);
        let is_off = json!({"ingress": false});
        for (rule, expected) in [
            (json!({"ingress": newer}), Some(json!({"ingress": [{}]}))),
            // Another policy may allow what this one denied.
            (
                json!({"egress": newer, "egressDeny": newer}),
                Some(json!({"egressDeny": [{"toEntities": ["all"]}]})),
            ),
            (
                json!({"ingressDeny": newer, "enableDefaultDeny": is_off}),
                None,
            ),
            (
                json!({"nodeSelector": {}, "ingress": newer, "endpointSelector": null}),
                None,
            ),
        ] {
            let with_pods = |mut rule: Value| {
                if rule.get("endpointSelector").is_none() {
                    rule["endpointSelector"] = pods.clone();
                }
                rule
            };
            let found = cilium(with_pods(rule)).map(|mut rules| {
                let rule = rules[0].as_object_mut().unwrap();
                rule.remove("enableDefaultDeny");
                json!(rule)
            });
            assert_eq!(found, expected.map(with_pods));
        }
    }

    #[test]
    fn only_a_clear_word_puts_a_policy_on_trial() {
        for (mode, expected) in [("audit", true), ("adit", false), ("enforce", false)] {
            let policy = json!({
                "metadata": {"name": "db", "namespace": "shop",
                    "annotations": {"clustermesh.io/policy-mode": mode, "other": "x"}},
                "spec": {"podSelector": {}},
            });
            let manifest = policy_of(policy);
            assert_eq!(manifest.metadata().is_audited(), expected, "{mode}");
        }
    }

    fn policy_of(json: serde_json::Value) -> Manifest {
        policy(&serde_json::from_value(json).unwrap()).unwrap()
    }

    #[test]
    fn an_egress_policy_of_cilium_is_one_of_the_mesh() {
        let object = json!({"metadata": {"name": "bank"}, "spec": {
            "selectors": [{"podSelector": {"matchLabels": {"app": "billing"}}}],
            "destinationCIDRs": ["203.0.113.0/24"],
            "egressGateway": {"nodeSelector": {"matchLabels": {"kubernetes.io/hostname": "gw1"}}}}});
        let object: DynamicObject = serde_json::from_value(object).unwrap();
        let manifest = custom(named(KIND_CILIUM_EGRESS_POLICY), &object).unwrap();
        assert_eq!(manifest.kind(), KIND_CLUSTER_EGRESS_POLICY);
        assert_eq!(manifest.namespace(), "");
        // It is compared with what the store has.
        assert!(manifest.metadata().owner.is_some());
    }

    #[test]
    fn names_of_ports_are_labels() {
        let spec = json!({
            "initContainers": [
                {"name": "proxy", "restartPolicy": "Always", "ports": [{"name": "dns", "containerPort": 53, "protocol": "UDP"}]},
                {"name": "init", "ports": [{"name": "init", "containerPort": 1}]}
            ],
            "containers": [{"name": "a", "ports": [
                {"name": "http", "containerPort": 8080}, {"containerPort": 9090}, {"name": "http", "containerPort": 1}
            ]}]
        });
        let expected = [("http", "8080"), ("dns", "53-UDP")]
            .map(|(name, number)| (format!("port.clustermesh.io/{name}"), number.to_owned()));
        assert_eq!(
            port_names(&serde_json::from_value(spec).unwrap()),
            Labels::from(expected)
        );
    }
}

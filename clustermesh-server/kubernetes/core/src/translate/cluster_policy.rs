//! Network policies in tiers, which the mesh enforces as Kubernetes has them.

use clustermesh_api::manifest::{ClusterNetworkPolicySpec, ClusterPolicyAction, PolicyType};
use clustermesh_api::records::CLUSTER_LABEL;
use serde_json::{Map, Value, json};

use super::policy::{has_rules, unknown_key};

/// Returns the replacement for a policy in a tier that the mesh cannot enforce. It is for the same pods. A direction in which the
/// policy denies or passes something is closed. `None`: the mesh cannot tell which pods these are.
pub(super) fn closed(spec: &Value) -> Option<Value> {
    let mut closed = Map::new();
    for field in ["tier", "priority", "subject"] {
        // The kinds that preceded ClusterNetworkPolicy lack some of these.
        closed.extend(
            spec.get(field)
                .map(|value| (field.to_owned(), value.clone())),
        );
    }
    if !closed.contains_key("subject") {
        return None;
    }
    let everybody = json!([{"namespaces": {}}, {"nodes": {}}, {"networks": ["0.0.0.0/0", "::/0"]}]);
    for (direction, side, peers) in [
        ("ingress", "from", json!([{"namespaces": {}}])),
        ("egress", "to", everybody),
    ] {
        // Without what it accepts, fewer connections pass already.
        let is_strict = |rule: &Value| !matches!(rule["action"].as_str(), Some("Accept" | "Allow"));
        let rules = spec.get(direction).and_then(Value::as_array);
        if has_rules(spec, direction) && rules.is_some_and(|all| all.iter().any(is_strict)) {
            let rule = json!([{"action": "Deny", side: peers}]);
            closed.insert(direction.to_owned(), rule);
        }
    }
    Some(closed.into())
}

/// A label by which pods are selected and which no Workload has.
pub(super) fn unknown_label(spec: &ClusterNetworkPolicySpec) -> Option<String> {
    let rules = [PolicyType::Ingress, PolicyType::Egress].into_iter();
    let mut rules = rules.flat_map(|direction| spec.rules(direction));
    let subject = spec.subject.pods.as_ref();
    let unknown = subject.and_then(|pods| unknown_key(&pods.pod_selector, true));
    let of_peers = rules.find_map(|rule| {
        // A denial must hold for the pods of other clusters, too.
        let accepts = rule.action == ClusterPolicyAction::Accept;
        rule.peers.iter().find_map(|peer| {
            let pods = &peer.pods.as_ref()?.pod_selector;
            unknown_key(pods, accepts && !pods.has_key(CLUSTER_LABEL))
        })
    });
    unknown.or(of_peers).map(str::to_owned)
}

#[cfg(test)]
mod tests {
    use clustermesh_api::manifest::{KIND_CLUSTER_NETWORK_POLICY as KIND, Manifest};
    use kube_core::DynamicObject;

    use super::*;
    use crate::custom::named;
    use crate::translate::{LeftOut, closed_custom, custom};

    fn object(spec: &Value) -> DynamicObject {
        let object = json!({"metadata": {"name": "guard", "uid": "x"}, "spec": spec, "status": {}});
        serde_json::from_value(object).unwrap()
    }

    fn spec(manifest: &Manifest) -> Value {
        let Manifest::ClusterNetworkPolicy(policy) = manifest else {
            panic!("another kind")
        };
        serde_json::to_value(&policy.spec).unwrap()
    }

    #[test]
    fn a_policy_is_taken_as_it_is() {
        let given = json!({"tier": "Admin", "priority": 5, "subject": {"namespaces": {}},
            "ingress": [{"name": "no guests", "action": "Deny", "from": [{"pods":
                {"namespaceSelector": {}, "podSelector": {"matchLabels": {"app": "guest"}}}}]}]});
        let manifest = custom(named(KIND), &object(&given)).unwrap();
        assert_eq!(manifest.namespace(), "");
        assert!(manifest.metadata().owner.is_some());
        assert_eq!(spec(&manifest), given);
    }

    #[test]
    fn what_cannot_be_enforced_closes_the_directions_in_which_it_denies() {
        let key = "statefulset.kubernetes.io/pod-name";
        let pods = json!({"podSelector": {"matchLabels": {key: "db-0"}}});
        let given = json!({"tier": "Baseline", "priority": 5, "subject": {"namespaces": {}},
            "ingress": [{"action": "Accept", "from": [{"pods": pods}]}],
            "egress": [{"action": "Deny", "to": [{"pods": pods}]}]});
        let object = object(&given);
        let refusal = custom(named(KIND), &object);
        assert_eq!(refusal, Err(LeftOut::Selector(key.to_owned())));
        let closed = spec(&closed_custom(named(KIND), &object).unwrap());
        assert_eq!(closed.get("ingress"), None);
        assert_eq!(closed["egress"][0]["action"], "Deny");
        assert_eq!(closed["subject"], given["subject"]);
    }
}

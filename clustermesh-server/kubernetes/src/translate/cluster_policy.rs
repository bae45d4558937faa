//! Network policies in tiers, which the mesh enforces as Kubernetes has them.

use clustermesh_api::manifest::{
    CLUSTER_POLICY_API_VERSION, ClusterNetworkPolicySpec, DEFAULT_NAMESPACE,
    KIND_CLUSTER_NETWORK_POLICY, Manifest, PolicyType,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde_json::{Map, Value, json};

use super::LeftOut;
use super::policy::{has_rules, is_of_identity, keys_of, with_mode};
use crate::policy_kinds::PolicyObject;

/// Translates a policy in a tier for the mesh.
///
/// # Errors
/// The mesh cannot enforce it, and why.
pub fn cluster_policy(object: &PolicyObject) -> Result<Manifest, LeftOut> {
    translated(&object.metadata, &object.spec)
}

/// Returns the replacement for a policy in a tier that the mesh cannot enforce. It is for the same pods. A direction in which the
/// policy denies or passes something is closed. `None`: the mesh cannot tell which pods these are.
#[must_use]
pub fn closed_cluster_policy(object: &PolicyObject) -> Option<Manifest> {
    let mut closed = Map::new();
    for field in ["tier", "priority", "subject"] {
        closed.insert(field.to_owned(), object.spec.get(field)?.clone());
    }
    let everybody = json!([{"namespaces": {}}, {"nodes": {}}, {"networks": ["0.0.0.0/0", "::/0"]}]);
    for (direction, side, peers) in [
        ("ingress", "from", json!([{"namespaces": {}}])),
        ("egress", "to", everybody),
    ] {
        // Without what it accepts, fewer connections pass already.
        let is_strict = |rule: &Value| rule.get("action") != Some(&json!("Accept"));
        let rules = object.spec.get(direction).and_then(Value::as_array);
        if has_rules(&object.spec, direction) && rules.is_some_and(|all| all.iter().any(is_strict))
        {
            let rule = json!([{"action": "Deny", side: peers}]);
            closed.insert(direction.to_owned(), rule);
        }
    }
    translated(&object.metadata, &closed.into()).ok()
}

fn translated(metadata: &ObjectMeta, spec: &Value) -> Result<Manifest, LeftOut> {
    let mut metadata = with_mode(metadata);
    // As in manifests that name none.
    DEFAULT_NAMESPACE.clone_into(&mut metadata.namespace);
    let manifest = json!({
        "apiVersion": CLUSTER_POLICY_API_VERSION, "kind": KIND_CLUSTER_NETWORK_POLICY,
        "metadata": metadata, "spec": spec,
    });
    let manifest = Manifest::from_json(manifest.to_string().as_bytes())
        .map_err(|error| LeftOut::Refused(error.to_string()))?;
    if let Manifest::ClusterNetworkPolicy(policy) = &manifest
        && let Some(key) = unknown_label(&policy.spec)
    {
        return Err(LeftOut::Selector(key));
    }
    Ok(manifest)
}

/// A label by which pods are selected and which no Workload has.
fn unknown_label(spec: &ClusterNetworkPolicySpec) -> Option<String> {
    let rules = [PolicyType::Ingress, PolicyType::Egress].into_iter();
    let peers = rules.flat_map(|direction| spec.rules(direction).flat_map(|rule| rule.peers));
    let mut selectors = std::iter::once(&spec.subject)
        .chain(peers)
        .filter_map(|peer| Some(&peer.pods.as_ref()?.pod_selector));
    selectors.find_map(|selector| keys_of(selector).find(|key| !is_of_identity(key)).cloned())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn object(spec: &Value) -> PolicyObject {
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
        let manifest = cluster_policy(&object(&given)).unwrap();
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
        let refusal = cluster_policy(&object);
        assert_eq!(refusal, Err(LeftOut::Selector(key.to_owned())));
        let closed = spec(&closed_cluster_policy(&object).unwrap());
        assert_eq!(closed.get("ingress"), None);
        assert_eq!(closed["egress"][0]["action"], "Deny");
        assert_eq!(closed["subject"], given["subject"]);
    }
}

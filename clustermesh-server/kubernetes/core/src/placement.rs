//! Says whether a node can run a replica of the server.

use k8s_openapi::api::core::v1::Node;

use crate::group::Host;

/// Taints by which the cluster autoscaler and Karpenter announce a node's removal.
const LEAVING_TAINTS: [&str; 3] = [
    "ToBeDeletedByClusterAutoscaler",
    "karpenter.sh/disrupted",
    "karpenter.sh/disruption",
];

/// Whether a node is cordoned, or about to be removed.
pub fn is_leaving(node: &Node) -> bool {
    let spec = node.spec.clone().unwrap_or_default();
    let mut taints = spec.taints.iter().flatten();
    spec.unschedulable == Some(true)
        || node.metadata.deletion_timestamp.is_some()
        || taints.any(|taint| LEAVING_TAINTS.contains(&taint.key.as_str()))
}

/// A node whose kubelet reports is enough: a new one gets its network, and becomes ready, only after a server has started.
pub fn host(node: &Node) -> Host {
    let mut conditions = node
        .status
        .iter()
        .flat_map(|status| &status.conditions)
        .flatten();
    if is_leaving(node) {
        Host::Leaving
    } else if conditions
        .any(|condition| condition.type_ == "Ready" && condition.status != "Unknown")
    {
        Host::Up
    } else {
        Host::Down
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_node_leaves_by_a_cordon_or_an_autoscalers_taint() {
        let leaves = |spec| is_leaving(&serde_json::from_value(json!({"spec": spec})).unwrap());
        let tainted = |key: &str| json!({"taints": [{"key": key, "effect": "NoSchedule"}]});
        assert!(leaves(json!({"unschedulable": true})));
        assert!(!leaves(json!({})) && !leaves(tainted("node.kubernetes.io/not-ready")));
        let helper = include_str!("../../../../deploy/kubernetes/chart/templates/_helpers.tpl");
        for key in LEAVING_TAINTS {
            assert!(leaves(tainted(key)));
            assert!(helper.contains(key), "the server would tolerate {key}");
        }
    }
}

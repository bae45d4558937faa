//! Decides which replicas of the server give up their place for a pod on a new node.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::Node;
use kube_core::ResourceExt as _;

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

/// Returns the `homes` whose replicas retire when a pod starts on another node. Homes are the nodes with the server's data, and
/// `occupied` names the nodes that have a pod of the server. The caller must first see that the group has a quorum.
pub fn to_retire<'a>(
    homes: &'a [Node],
    occupied: &BTreeSet<String>,
    replicas: usize,
) -> Vec<&'a Node> {
    let mut vacant = Vec::from_iter(
        homes
            .iter()
            .filter(|home| !occupied.contains(&home.name_any())),
    );
    // A single vacancy of a full group is this pod's. The scheduler prefers that node, so it is probably full, tainted or down.
    // Otherwise another pod may be on its way to one that still takes pods.
    if vacant.len() > 1 || homes.len() < replicas {
        vacant.retain(|home| is_leaving(home));
    }
    if vacant.len() * 2 >= homes.len() {
        vacant.clear();
    }
    vacant
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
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

    proptest! {
        #[test]
        fn drained_replicas_retire_but_never_a_running_one_or_a_majority(
            states in prop::collection::vec(any::<(bool, bool)>(), 1..=5),
        ) {
            let (mut homes, mut occupied, mut drained) = (Vec::new(), BTreeSet::new(), Vec::new());
            for (number, (is_cordoned, has_pod)) in states.into_iter().enumerate() {
                let name = format!("n{number}");
                let node = json!({"metadata": {"name": name}, "spec": {"unschedulable": is_cordoned}});
                homes.push(serde_json::from_value::<Node>(node).unwrap());
                if has_pod {
                    occupied.insert(name);
                } else if is_cordoned {
                    drained.push(name);
                }
            }
            let retired = to_retire(&homes, &occupied, homes.len());
            let retired = Vec::from_iter(retired.iter().map(|home| home.name_any()));
            prop_assert!(retired.iter().all(|name| !occupied.contains(name)));
            prop_assert!(retired.len() * 2 < homes.len());
            if occupied.len() * 2 > homes.len() {
                match homes.len() - occupied.len() {
                    1 => prop_assert_eq!(retired.len(), 1),
                    _ => prop_assert_eq!(retired, drained),
                }
            }
        }
    }
}

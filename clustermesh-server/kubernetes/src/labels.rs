//! Selects the labels of a pod that make its identity. The choice is Cilium's default, so that a rollout or another
//! replica uses up no number. A pod keeps any other label only while a policy [selects by it](Selected).

mod selected;

use std::collections::BTreeMap;

use clustermesh_api::records::{NAMESPACE_LABEL, NAMESPACE_LABELS_PREFIX};

pub use selected::Selected;

/// Labels of a pod or namespace.
pub type Labels = BTreeMap<String, String>;

/// Keys that begin so differ between pods of one workload, or between nodes.
const LEFT_OUT: [&str; 17] = [
    "annotation",
    "apps.kubernetes.io/pod-index",
    "batch.kubernetes.io/controller-uid",
    "batch.kubernetes.io/job-completion-index",
    "beta.kubernetes.io",
    "controller-revision-hash",
    "controller-uid",
    "etcd_node",
    "io.cilium.k8s.policy.",
    "io.kubernetes",
    "k8s.io",
    "kubernetes.io",
    "pod-template-generation",
    "pod-template-hash",
    "rollouts-pod-template-hash",
    "statefulset.kubernetes.io/pod-name",
    "topology.kubernetes.io",
];

/// Whether a label with this key is part of an identity.
#[must_use]
pub fn counts(key: &str) -> bool {
    !LEFT_OUT.iter().any(|prefix| key.starts_with(prefix)) && !key.contains("beta.kubernetes.io")
}

/// Whether a label is part of an identity only if a policy selects by it. The mesh's own keys never come from a pod.
#[must_use]
pub fn is_optional(key: &str) -> bool {
    !counts(key) && key != NAMESPACE_LABEL && !key.starts_with("io.cilium.k8s.")
}

/// The optional labels of a pod.
#[must_use]
pub fn optional(labels: &Labels) -> Vec<(String, String)> {
    let found = labels.iter().filter(|(key, _)| is_optional(key));
    found
        .map(|(key, value)| (key.clone(), value.clone()))
        .collect()
}

/// The labels of a pod that count.
#[must_use]
pub fn of_pod(labels: Labels) -> Labels {
    labels.into_iter().filter(|(key, _)| counts(key)).collect()
}

/// The labels of a namespace as its pods have them.
#[must_use]
pub fn of_namespace(labels: Labels) -> Labels {
    labels
        .into_iter()
        .map(|(key, value)| (format!("{NAMESPACE_LABELS_PREFIX}{key}"), value))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replicas_and_rollouts_of_one_deployment_have_one_label_set() {
        let pod = |hash: &str, name: &str| {
            of_pod(Labels::from(
                [
                    ("app", "cart"),
                    ("app.kubernetes.io/name", "cart"),
                    ("pod-template-hash", hash),
                    ("controller-revision-hash", hash),
                    ("statefulset.kubernetes.io/pod-name", name),
                    ("apps.kubernetes.io/pod-index", name),
                    ("batch.kubernetes.io/controller-uid", hash),
                    ("failure-domain.beta.kubernetes.io/zone", name),
                ]
                .map(|(key, value)| (key.to_owned(), value.to_owned())),
            ))
        };
        let labels = pod("5d4f", "cart-0");
        assert_eq!(labels, pod("77ab", "cart-1"));
        assert_eq!(
            labels.keys().collect::<Vec<_>>(),
            ["app", "app.kubernetes.io/name"]
        );
    }
}

//! Selects the labels of a pod that make its identity. The default is Cilium's, so that a rollout or another
//! replica uses up no number. A pod keeps any other label only while a policy [selects by it](Selected).

mod selected;

use std::collections::BTreeMap;
use std::sync::OnceLock;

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

/// Every translation of a process must agree on the labels, and they never change while it runs.
static RULES: OnceLock<String> = OnceLock::new();

/// Sets the operator's rules, once: key prefixes, separated by spaces. One after `!` is left out, and the longest match decides.
pub fn configure(rules: String) {
    RULES.get_or_init(|| rules);
}

/// Whether a label with this key is part of an identity.
#[must_use]
pub fn counts(key: &str) -> bool {
    counts_by(RULES.get().map_or("", String::as_str), key)
}

fn counts_by(rules: &str, key: &str) -> bool {
    // Features of the mesh depend on these, and no pod may forge them.
    let is_own = [NAMESPACE_LABEL, "istio.io/dataplane-mode"].contains(&key)
        || key.starts_with("io.cilium.k8s.")
        || key.contains("clustermesh.io/")
        || key.contains(':');
    let rules = rules.split_whitespace().filter(|_| !is_own);
    let rules = rules.map(|rule| {
        rule.strip_prefix('!')
            .map_or((rule, true), |prefix| (prefix, false))
    });
    let all = LEFT_OUT
        .into_iter()
        .map(|prefix| (prefix, false))
        .chain(rules);
    let matching = all.filter(|(prefix, _)| key.starts_with(prefix));
    match matching.max_by_key(|(prefix, _)| prefix.len()) {
        Some((_, counts)) => counts,
        None => !key.contains("beta.kubernetes.io"),
    }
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
    fn the_longest_rule_decides_except_about_the_keys_of_the_mesh() {
        for (rules, key, expected) in [
            ("", "job-name", true),
            ("!job-name !spark-", "spark-app-selector", false),
            ("!job-name", "app", true),
            ("pod-template-hash", "pod-template-hash", true),
            ("! app", "app.kubernetes.io/name", true),
            ("! app", "apps.kubernetes.io/pod-index", false),
            ("! app", "tier", false),
            ("!", "clustermesh.io/mtls", true),
            ("!", "io.cilium.k8s.namespace.labels.team", true),
            (NAMESPACE_LABEL, NAMESPACE_LABEL, false),
        ] {
            assert_eq!(counts_by(rules, key), expected, "{rules}: {key}");
        }
    }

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

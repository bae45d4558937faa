//! The optional labels by which network policies select. Pods get different identities only where a selector can tell them apart.

use std::collections::{BTreeMap, BTreeSet};

use clustermesh_api::manifest::{
    KIND_CILIUM_CLUSTERWIDE_POLICY, KIND_CILIUM_POLICY, KIND_CLUSTER_NETWORK_POLICY, LabelSelector,
    Manifest, PolicyType, cilium_label_key, selects_namespaces,
};

use super::{Labels, is_optional};

/// Stands for all values that no policy names, where one asks whether the label exists.
const UNNAMED: &str = "other";
/// In place of a namespace.
const EVERYWHERE: &str = "";

/// The terms of policies, by namespace and label key.
#[derive(Debug, Default)]
pub struct Selected(BTreeMap<String, BTreeMap<String, Terms>>);

#[derive(Debug, Default)]
struct Terms {
    values: BTreeSet<String>,
    asks_existence: bool,
}

/// The only namespace that a selector can match, or [`EVERYWHERE`].
fn scope(namespaces: &LabelSelector) -> &str {
    let name = namespaces.match_labels.get("kubernetes.io/metadata.name");
    name.map_or(EVERYWHERE, String::as_str)
}

impl Selected {
    /// The stored kinds of such policies, beside `NetworkPolicy`.
    pub const CUSTOM_KINDS: [&str; 3] = [
        KIND_CLUSTER_NETWORK_POLICY,
        KIND_CILIUM_POLICY,
        KIND_CILIUM_CLUSTERWIDE_POLICY,
    ];

    /// Adds the selectors of a policy. Returns whether they have a new term.
    pub fn add(&mut self, policy: &Manifest) -> bool {
        let mut is_new = false;
        let directions = [PolicyType::Ingress, PolicyType::Egress].into_iter();
        match policy {
            Manifest::NetworkPolicy(policy) => {
                let own = policy.metadata.namespace.as_str();
                is_new |= self.add_selector(own, &policy.spec.pod_selector);
                let rules = directions.flat_map(|direction| policy.spec.rules(direction));
                for peer in rules.flat_map(|(_, peers)| peers) {
                    let namespace = peer.namespace_selector.as_ref().map_or(own, scope);
                    if let Some(pods) = &peer.pod_selector {
                        is_new |= self.add_selector(namespace, pods);
                    }
                }
            }
            Manifest::ClusterNetworkPolicy(policy) => {
                let rules = directions.flat_map(|direction| policy.spec.rules(direction));
                let peers = rules
                    .flat_map(|rule| rule.peers)
                    .chain([&policy.spec.subject]);
                for pods in peers.filter_map(|peer| peer.pods.as_ref()) {
                    is_new |=
                        self.add_selector(scope(&pods.namespace_selector), &pods.pod_selector);
                }
            }
            Manifest::CiliumPolicy(policy) => {
                for (_, rule) in policy.rules() {
                    let sides = rule.sides();
                    let peers = sides
                        .iter()
                        .flat_map(|side| side.endpoints.into_iter().flatten());
                    for pods in rule.endpoint_selector.iter().chain(peers) {
                        let namespace = if selects_namespaces(pods) {
                            EVERYWHERE
                        } else {
                            policy.namespace()
                        };
                        is_new |= self.add_selector(namespace, pods);
                    }
                }
            }
            _ => {}
        }
        is_new
    }

    fn add_selector(&mut self, namespace: &str, selector: &LabelSelector) -> bool {
        let selector = selector.about(|key| is_optional(cilium_label_key(key)));
        let equal = selector
            .match_labels
            .into_iter()
            .map(|(key, value)| (key, vec![value]));
        let others = selector
            .match_expressions
            .into_iter()
            .map(|term| (term.key, term.values));
        let mut is_new = false;
        for (key, values) in equal.chain(others) {
            let terms = self
                .0
                .entry(namespace.to_owned())
                .or_default()
                .entry(cilium_label_key(&key).to_owned())
                .or_default();
            let before = (terms.asks_existence, terms.values.len());
            // Only `Exists` and `DoesNotExist` have no values.
            terms.asks_existence |= values.is_empty();
            terms.values.extend(values);
            is_new |= before != (terms.asks_existence, terms.values.len());
        }
        is_new
    }

    /// The labels that a pod's identity gets for its `optional` ones.
    #[must_use]
    pub fn kept(&self, namespace: &str, optional: &[(String, String)]) -> Labels {
        let mut kept = Labels::new();
        for (key, value) in optional {
            let terms = [namespace, EVERYWHERE].map(|scope| self.0.get(scope)?.get(key));
            let is_named = |value: &str| terms.iter().flatten().any(|of| of.values.contains(value));
            if is_named(value) {
                kept.insert(key.clone(), value.clone());
            } else if terms.iter().flatten().any(|of| of.asks_existence) {
                let (mut unnamed, mut number) = (UNNAMED.to_owned(), 0_u32);
                while is_named(&unnamed) {
                    number += 1;
                    unnamed = format!("{UNNAMED}-{number}");
                }
                kept.insert(key.clone(), unnamed);
            }
        }
        kept
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::{from_value, json};

    use super::*;

    const KEY: &str = "batch.kubernetes.io/controller-uid";
    const VALUES: [&str; 4] = ["a", "", UNNAMED, "other-1"];

    proptest! {
        #[test]
        fn selectors_see_no_difference_and_unnamed_pods_share_their_labels(
            terms in proptest::collection::vec((0..4_usize, 0..4_usize, any::<bool>()), 0..6),
        ) {
            let (mut selected, mut selectors) = (Selected::default(), Vec::new());
            for (operator, value, is_local) in terms {
                let values = Vec::from_iter((operator < 2).then_some(VALUES[value]));
                let operator = ["In", "NotIn", "Exists", "DoesNotExist"][operator];
                let term = json!({"key": KEY, "operator": operator, "values": values});
                let selector: LabelSelector = from_value(json!({"matchExpressions": [term]})).unwrap();
                selected.add_selector(if is_local { "shop" } else { EVERYWHERE }, &selector);
                selectors.push(selector);
            }
            let kept = |value: &str| selected.kept("shop", &[(KEY.to_owned(), value.to_owned())]);
            prop_assert_eq!(kept("job-1"), kept("job-2"));
            for value in VALUES.into_iter().chain(["job-1"]) {
                let labels = kept(value);
                for selector in &selectors {
                    let found = selector.matches(|key| labels.get(key).map(String::as_str));
                    prop_assert_eq!(found, selector.matches(|_| Some(value)));
                }
            }
        }
    }
}

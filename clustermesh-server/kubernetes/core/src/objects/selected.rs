//! Gives pods the optional labels by which policies select them.
//!
//! A label comes with the first policy that names it. It goes only when the store was read again and has no such policy. So an
//! earlier version that stays in force keeps its pods.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use clustermesh_api::manifest::{KIND_NETWORK_POLICY, KIND_WORKLOAD, Manifest, WorkloadManifest};

use super::{Key, Name, Objects};
use crate::labels::Selected;

fn selects(key: &Key) -> bool {
    key.kind == KIND_NETWORK_POLICY || Selected::CUSTOM_KINDS.contains(&key.kind)
}

impl Objects {
    pub(super) fn set_optional_labels(
        &mut self,
        pod: &Name,
        labels: Option<Vec<(String, String)>>,
    ) {
        let labels = labels.filter(|labels| !labels.is_empty());
        if labels.as_ref() != self.optional_labels.get(pod) {
            self.touch(KIND_WORKLOAD, pod);
            match labels {
                Some(labels) => self.optional_labels.insert(pod.clone(), labels),
                None => self.optional_labels.remove(pod),
            };
        }
    }

    /// Starts again from the policies in force. The caller compares all pods.
    pub(super) fn select_anew(&mut self, stored: &BTreeMap<Key, Bytes>) {
        self.selected = Selected::default();
        let policies = stored.iter().filter(|(key, _)| selects(key));
        for policy in policies.filter_map(|(_, json)| Manifest::from_json(json).ok()) {
            self.selected.add(&policy);
        }
    }

    /// Adds the policies that are about to be written, and marks their pods as changed. Returns those pods.
    pub(super) fn select_changed(&mut self) -> BTreeSet<Key> {
        let mut is_new = false;
        for key in self.changed.iter().filter(|key| selects(key)) {
            let wanted = self.wanted(key).and_then(Result::ok);
            let json = wanted.or_else(|| self.instead(key, None).0);
            if let Some(policy) = json.and_then(|json| Manifest::from_json(&json).ok()) {
                is_new |= self.selected.add(&policy);
            }
        }
        let mut pods = BTreeSet::new();
        if is_new {
            for (pod, labels) in &self.optional_labels {
                if !self.selected.kept(&pod.0, labels).is_empty() {
                    pods.insert(Key::new(KIND_WORKLOAD, pod));
                }
            }
        }
        self.changed.extend(pods.iter().cloned());
        pods
    }

    pub(super) fn workload(&self, pod: &Name) -> Option<WorkloadManifest> {
        let mut workload = self.pods.get(pod)?.clone();
        if let Some(labels) = self.optional_labels.get(pod) {
            workload
                .metadata
                .labels
                .extend(self.selected.kept(&pod.0, labels));
        }
        Some(workload)
    }
}

#[cfg(test)]
mod tests {
    use clustermesh_api::records::CLUSTER_LABEL;
    use k8s_openapi::api::core::v1::Pod;
    use k8s_openapi::api::networking::v1::NetworkPolicy;
    use serde_json::{Value, from_slice, from_value, json};

    use super::*;
    use crate::custom::named;
    use crate::objects::Seen;
    use crate::objects::tests::settled;

    const KEY: &str = "statefulset.kubernetes.io/pod-name";

    fn with_replicas() -> Objects {
        let mut objects = settled();
        objects.cluster = "east".to_owned();
        for name in ["db-0", "db-1", "db-2"] {
            let pod = json!({"metadata": {"name": name, "namespace": "shop", "labels": {KEY: name}},
                "spec": {"nodeName": "n1", "containers": []}});
            objects.see(Seen::Changed(from_value::<Pod>(pod).unwrap()));
        }
        assert!(labelled(&mut objects).is_empty());
        objects
    }

    /// The values of the label in the store, after the next write.
    fn labelled(objects: &mut Objects) -> Vec<String> {
        objects.take_difference();
        let value = |json: &Bytes| {
            Some(
                from_slice::<Value>(json).unwrap()["metadata"]["labels"][KEY]
                    .as_str()?
                    .to_owned(),
            )
        };
        objects
            .stored
            .as_ref()
            .unwrap()
            .values()
            .filter_map(value)
            .collect()
    }

    fn policy(namespace: &str, spec: &Value) -> NetworkPolicy {
        from_value(json!({"metadata": {"name": "db", "namespace": namespace}, "spec": spec}))
            .unwrap()
    }

    #[test]
    fn only_named_pods_get_the_label_and_keep_it_while_the_policy_is_in_force() {
        let mut objects = with_replicas();
        let others =
            json!({"matchExpressions": [{"key": KEY, "operator": "NotIn", "values": ["db-1"]}]});
        let spec = json!({"podSelector": {"matchLabels": {KEY: "db-0"}}, "ingress": [{"from": [{"podSelector": others}]}]});
        objects.see(Seen::Changed(policy("elsewhere", &spec)));
        let written: Value = from_slice(&objects.take_difference().apply[0].1).unwrap();
        let from = &written["spec"]["ingress"][0]["from"][0]["podSelector"];
        assert_eq!(from["matchLabels"][CLUSTER_LABEL], "east");
        assert!(labelled(&mut objects).is_empty());

        objects.see(Seen::Changed(policy("shop", &spec)));
        let written = objects.take_difference().apply;
        let order: Vec<&str> = written.iter().map(|(key, _)| key.name.as_str()).collect();
        assert_eq!(order, ["db-0", "db-1", "db"]);
        assert_eq!(labelled(&mut objects), ["db-0", "db-1"]);
        assert!(objects.notes().is_empty());

        let refused = policy(
            "shop",
            &json!({"podSelector": {"matchLabels": {"io.cilium.k8s.policy.name": "x"}}}),
        );
        for (seen, expected) in [
            (Seen::Changed(refused.clone()), 2),
            (Seen::Gone(refused), 0),
        ] {
            objects.see(seen);
            assert_eq!(labelled(&mut objects).len(), 2);
            let stored = objects.stored.clone().unwrap();
            objects.set_stored(stored);
            assert_eq!(labelled(&mut objects).len(), expected);
        }
    }

    #[test]
    fn ciliums_policies_select_by_it_and_admit_only_this_clusters_pods() {
        let mut objects = with_replicas();
        let others = json!({"matchExpressions": [{"key": format!("k8s:{KEY}"), "operator": "NotIn", "values": ["db-1"]}]});
        let spec = json!({"endpointSelector": {"matchLabels": {KEY: "db-0"}}, "ingress": [{"fromEndpoints": [others]}]});
        let policy = json!({"metadata": {"name": "db", "namespace": "shop"}, "spec": spec});
        objects.see_custom(
            named("CiliumNetworkPolicy"),
            Seen::Changed(from_value(policy).unwrap()),
        );
        let written: Value = from_slice(&objects.take_difference().apply[2].1).unwrap();
        let from = &written["spec"]["ingress"][0]["fromEndpoints"][0];
        assert_eq!(from["matchLabels"][CLUSTER_LABEL], "east");
        assert_eq!(labelled(&mut objects), ["db-0", "db-1"]);
        assert!(objects.notes().is_empty());
    }

    #[test]
    fn policies_of_other_namespaces_and_of_the_cluster_select_by_it_too() {
        let mut objects = with_replicas();
        let pods = |name: &str| json!({"namespaceSelector": {}, "podSelector": {"matchLabels": {KEY: name}}});
        let spec = json!({"podSelector": {}, "egress": [{"to": [pods("db-1")]}]});
        objects.see(Seen::Changed(policy("elsewhere", &spec)));
        let spec = json!({"priority": 5, "subject": {"pods": pods("db-2")}, "ingress": [{"action": "Allow", "from": [{"pods": pods("db-0")}]}]});
        let admin = from_value(json!({"metadata": {"name": "guard"}, "spec": spec})).unwrap();
        objects.see_custom(named("AdminNetworkPolicy"), Seen::Changed(admin));
        assert_eq!(labelled(&mut objects), ["db-0", "db-1", "db-2"]);
        assert!(objects.notes().is_empty());
    }
}

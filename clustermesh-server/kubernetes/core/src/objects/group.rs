//! Follows the cluster's group, and the namespaces whose policies cover it.

use std::collections::{BTreeMap, BTreeSet};

use clustermesh_api::manifest::{KIND_CILIUM_POLICY, KIND_NETWORK_POLICY, Manifest};

use super::{Key, Objects};
use crate::translate::group_scope::{ANNOTATION, Scope, widened};

#[derive(Debug, Default)]
pub(super) struct Group {
    /// With this cluster. `None` until the server has told them.
    clusters: Option<BTreeSet<String>>,
    scopes: BTreeMap<String, Scope>,
}

impl Group {
    fn scope_of(&self, key: &Key) -> Option<Scope> {
        let is_policy = [KIND_NETWORK_POLICY, KIND_CILIUM_POLICY].contains(&key.kind);
        self.scopes
            .get(&key.namespace)
            .copied()
            .filter(|_| is_policy)
    }

    /// Whether the policy must stay as it is stored. A controller that has just started would otherwise cut the group's clients off.
    pub(super) fn delays(&self, key: &Key) -> bool {
        self.clusters.is_none() && self.scope_of(key) == Some(Scope::Group)
    }

    pub(super) fn apply(&self, key: &Key, manifest: Manifest) -> Manifest {
        match (self.scope_of(key), &self.clusters) {
            (Some(Scope::Group), Some(clusters)) => widened(manifest, clusters),
            _ => manifest,
        }
    }

    pub(super) fn note(&self, key: &Key) -> Option<String> {
        (self.scope_of(key)? == Scope::Unknown).then(|| {
            format!("its namespace's annotation {ANNOTATION} must be \"group\" or \"cluster\", so it has no effect")
        })
    }
}

impl Objects {
    /// Takes the peers in the cluster's group.
    pub fn set_group(&mut self, mut peers: BTreeSet<String>) {
        peers.insert(self.cluster.clone());
        if self.group.clusters.as_ref() != Some(&peers) {
            self.group.clusters = Some(peers);
            for namespace in Vec::from_iter(self.group.scopes.keys().cloned()) {
                self.touch_policies(&namespace);
            }
        }
    }

    pub(super) fn set_scope(&mut self, namespace: &str, scope: Option<Scope>) {
        let before = match scope {
            Some(scope) => self.group.scopes.insert(namespace.to_owned(), scope),
            None => self.group.scopes.remove(namespace),
        };
        if before != scope {
            self.touch_policies(namespace);
        }
    }

    fn touch_policies(&mut self, namespace: &str) {
        let first = (namespace.to_owned(), String::new());
        let of_cilium = self.custom.range(Key::new(KIND_CILIUM_POLICY, &first)..);
        let of_cilium = of_cilium.map(|(key, _)| key.clone());
        let of_cilium = of_cilium.take_while(|key| key.kind == KIND_CILIUM_POLICY);
        let own = self.policies.range(first.clone()..);
        let own = own.map(|(name, _)| Key::new(KIND_NETWORK_POLICY, name));
        let is_within = |key: &Key| key.namespace == namespace;
        let keys = own
            .take_while(is_within)
            .chain(of_cilium.take_while(is_within));
        self.changed.extend(keys);
    }
}

#[cfg(test)]
mod tests {
    use clustermesh_api::records::CLUSTER_LABEL;
    use k8s_openapi::api::core::v1::Namespace;
    use k8s_openapi::api::networking::v1::NetworkPolicy;
    use serde_json::{Value, from_slice, from_value, json};

    use super::*;
    use crate::custom::named;
    use crate::objects::Seen;
    use crate::objects::tests::settled;

    fn annotate(objects: &mut Objects, value: &str) {
        let metadata =
            json!({"name": "shop", "labels": {"team": "a"}, "annotations": {ANNOTATION: value}});
        objects.see::<Namespace>(Seen::Changed(
            from_value(json!({"metadata": metadata})).unwrap(),
        ));
    }

    fn add(objects: &mut Objects, namespace: &str, from: Value) {
        let policy = json!({"metadata": {"namespace": namespace, "name": "cart"}, "spec": {"podSelector": {}, "ingress": [{"from": from}]}});
        objects.see::<NetworkPolicy>(Seen::Changed(from_value(policy).unwrap()));
    }

    fn written(objects: &mut Objects) -> Vec<Value> {
        let applied = objects.take_difference().apply;
        let spec =
            |(_, json): (Key, bytes::Bytes)| from_slice::<Value>(&json).unwrap()["spec"].take();
        applied.into_iter().map(spec).collect()
    }

    fn in_east(peers: Option<&[&str]>) -> Objects {
        let mut objects = settled();
        objects.cluster = "east".to_owned();
        if let Some(peers) = peers {
            objects.set_group(peers.iter().map(|&peer| peer.to_owned()).collect());
        }
        objects
    }

    fn term(clusters: &[&str]) -> Value {
        json!([{"key": CLUSTER_LABEL, "operator": "In", "values": clusters}])
    }

    #[test]
    fn selectors_follow_the_annotation_and_the_group() {
        let mut objects = in_east(Some(&["west"]));
        let web = json!([{"podSelector": {"matchLabels": {"app": "web"}}}]);
        add(&mut objects, "shop", web.clone());
        add(&mut objects, "shop2", web.clone());
        assert_eq!(written(&mut objects).len(), 2);
        let terms = |objects: &mut Objects| {
            let [spec] = &written(objects)[..] else {
                panic!("only the policy of shop changes");
            };
            spec["ingress"][0]["from"][0]["podSelector"]["matchExpressions"].clone()
        };

        annotate(&mut objects, "group");
        assert_eq!(terms(&mut objects), term(&["east", "west"]));
        objects.set_group(["north".to_owned()].into());
        assert_eq!(terms(&mut objects), term(&["east", "north"]));
        annotate(&mut objects, "mesh");
        assert_eq!(terms(&mut objects), Value::Null);
        assert!(
            objects
                .notes()
                .iter()
                .any(|note| note.message.contains(ANNOTATION))
        );
    }

    #[test]
    fn named_clusters_addresses_gateways_and_denials_stay_as_they_are() {
        let mut objects = in_east(Some(&["west"]));
        annotate(&mut objects, "group");
        let kept = [
            json!({"podSelector": {"matchLabels": {CLUSTER_LABEL: "east"}}}),
            json!({"ipBlock": {"cidr": "192.0.2.0/24"}}),
        ];
        add(
            &mut objects,
            "shop",
            json!([kept[0], kept[1], {"namespaceSelector": {}}]),
        );
        let wide = json!({"matchExpressions": term(&["east", "west"])});
        assert_eq!(
            written(&mut objects)[0]["ingress"][0]["from"],
            json!([kept[0], kept[1], {"namespaceSelector": {}, "podSelector": wide}])
        );

        let gateway = json!({"matchLabels": {"reserved:ingress": ""}});
        let spec = json!({"endpointSelector": {}, "ingress": [{"fromEndpoints": [gateway]}], "egress": [{"toEndpoints": [{}]}],
            "ingressDeny": [{"fromEndpoints": [{}]}]});
        let policy = json!({"metadata": {"namespace": "shop", "name": "cart"}, "spec": spec});
        objects.see_custom(
            named(KIND_CILIUM_POLICY),
            Seen::Changed(from_value(policy).unwrap()),
        );
        let found = written(&mut objects).remove(0);
        assert_eq!(found["egress"][0]["toEndpoints"], json!([wide]));
        for part in ["endpointSelector", "ingress", "ingressDeny"] {
            assert_eq!(found[part], spec[part], "{part}");
        }
        annotate(&mut objects, "cluster");
        assert_eq!(written(&mut objects).len(), 2);
    }

    #[test]
    fn a_policy_waits_until_the_group_is_known() {
        let mut objects = in_east(None);
        annotate(&mut objects, "group");
        add(&mut objects, "shop", json!([{"podSelector": {}}]));
        assert_eq!(written(&mut objects), [] as [Value; 0]);
        objects.set_group(BTreeSet::new());
        assert_eq!(written(&mut objects).len(), 1);
    }

    #[test]
    fn a_group_past_the_limit_leaves_the_policy_narrow() {
        let mut objects = in_east(None);
        objects.set_group((0..300).map(|number| format!("c{number}")).collect());
        annotate(&mut objects, "group");
        add(&mut objects, "shop", json!([{"podSelector": {}}]));
        assert_eq!(
            written(&mut objects)[0]["ingress"][0]["from"],
            json!([{"podSelector": {}}])
        );
    }
}

//! Keeps from a VM the parts of Services and policies that can hold credentials. They are other tools' annotations, the checks that the VM
//! does not run, and the header values of rules that do not select it. Pure.

use std::collections::BTreeMap;

use bytes::Bytes;
use clustermesh_api::etcd::mvcc::KeyValue;
use clustermesh_api::keys::{STORED_SERVICES_PREFIX, WORKLOADS_PREFIX};
use clustermesh_api::manifest::{
    LabelSelector, StoredService, StoredWorkload, cilium_label_key, is_own_annotation,
};
use clustermesh_api::records::{CLUSTER_LABEL, NAMESPACE_LABEL, SERVICE_ACCOUNT_LABEL};
use clustermesh_core::Version;
use serde::Deserialize as _;
use serde_json::{Value, json};

use super::audience::{Audience, below};

const HIDDEN_HEADER: &str = "x-clustermesh-redacted: true";
const NAMESPACE_NAME_LABEL: &str = "io.cilium.k8s.namespace.labels.kubernetes.io/metadata.name";

/// The audience of a Service that has such parts.
pub(super) fn audience(value: &[u8]) -> Option<Audience> {
    let service = StoredService::decode(value).ok()?.object;
    let has_paths = service.spec.checks.iter().any(|of| of.path.is_some());
    let mut annotations = service.metadata.annotations.keys();
    (has_paths || annotations.any(|name| !is_own_annotation(name))).then_some(Audience::Redacted {
        by_labels: has_paths,
        namespace: None,
    })
}

/// `None` if a policy has no such parts. Otherwise whether it requires headers.
pub(super) fn of_policy(value: &[u8]) -> Option<bool> {
    let mut record: Value = serde_json::from_slice(value).ok()?;
    let has_headers = rules(&mut record).into_iter().any(hide_headers);
    (has_headers || drop_annotations(&mut record)).then_some(has_headers)
}

/// Returns whether the record had another tool's annotation.
fn drop_annotations(record: &mut Value) -> bool {
    let Some(Value::Object(annotations)) = record.pointer_mut("/metadata/annotations") else {
        return false;
    };
    let count = annotations.len();
    annotations.retain(|name, _| is_own_annotation(name));
    annotations.len() < count
}

fn rules(policy: &mut Value) -> Vec<&mut Value> {
    let fields = policy.as_object_mut().into_iter().flatten();
    let rules = fields.flat_map(|(name, value)| match (name.as_str(), value) {
        ("specs", Value::Array(all)) => all.iter_mut().collect(),
        ("spec", one) => vec![one],
        _ => Vec::new(),
    });
    rules.collect()
}

/// Replaces the required headers in a rule, and returns whether it had any. The rule stays, so a mistake here opens nothing.
fn hide_headers(part: &mut Value) -> bool {
    let is_filled = |value: Option<Value>| {
        value.is_some_and(|of| of.as_array().is_some_and(|all| !all.is_empty()))
    };
    let mut had_headers = false;
    match part {
        Value::Array(all) => all
            .iter_mut()
            .for_each(|one| had_headers |= hide_headers(one)),
        Value::Object(fields) => {
            if let Some(Value::Array(requests)) = fields.get_mut("http") {
                for request in requests.iter_mut().filter_map(Value::as_object_mut) {
                    if is_filled(request.remove("headers"))
                        | is_filled(request.remove("headerMatches"))
                    {
                        request.insert("headers".to_owned(), json!([HIDDEN_HEADER]));
                        had_headers = true;
                    }
                }
            } else {
                fields
                    .values_mut()
                    .for_each(|one| had_headers |= hide_headers(one));
            }
        }
        _ => {}
    }
    had_headers
}

/// The redaction for one VM or connector.
#[derive(Clone, Debug)]
pub(super) struct Redaction {
    /// The labels of its workloads, by `NAMESPACE/NAME`. Its agent runs the checks of the Services that select them.
    workloads: BTreeMap<Box<str>, BTreeMap<String, String>>,
    /// It also enforces the policies of gateways.
    has_gateways: bool,
}

impl Redaction {
    pub(super) const fn new(has_gateways: bool) -> Self {
        Self {
            workloads: BTreeMap::new(),
            has_gateways,
        }
    }

    /// Takes a record of this machine, or its end. Returns whether further Services may select the machine now.
    pub(super) fn follow(&mut self, key: &[u8], value: Option<&[u8]>) -> bool {
        let Some(name) = below(key, WORKLOADS_PREFIX) else {
            return false;
        };
        let Some(workload) = value.and_then(|value| StoredWorkload::decode(value).ok()) else {
            self.workloads.remove(name);
            return false;
        };
        let mut labels = workload.object.metadata.labels;
        labels.extend(
            workload
                .object
                .spec
                .service_account
                .map(|name| (SERVICE_ACCOUNT_LABEL.to_owned(), name)),
        );
        self.workloads.insert(name.into(), labels.clone()) != Some(labels)
    }

    /// Whether the machine has a workload in the namespace.
    pub(super) fn is_in(&self, namespace: &str) -> bool {
        let mut names = self.workloads.keys();
        names.any(|name| name.split('/').next() == Some(namespace))
    }

    /// Whether this key is that of a workload in a namespace in which the machine has none yet.
    pub(super) fn is_new_namespace(&self, key: &[u8]) -> bool {
        let namespace = below(key, WORKLOADS_PREFIX).and_then(|name| name.split('/').next());
        namespace.is_some_and(|of| !self.is_in(of))
    }

    /// The record as this machine gets it.
    pub(super) fn apply(&self, version: &Version) -> KeyValue {
        let mut kv = version.to_key_value();
        kv.value = self.redacted(&kv).unwrap_or_default();
        kv
    }

    fn redacted(&self, kv: &KeyValue) -> Option<Bytes> {
        // The plain JSON keeps the fields of a newer leader.
        let mut record: Value = serde_json::from_slice(&kv.value).ok()?;
        drop_annotations(&mut record);
        let Some(service) = below(&kv.key, STORED_SERVICES_PREFIX) else {
            let namespace = record["metadata"]["namespace"]
                .as_str()
                .unwrap_or_default()
                .to_owned();
            for rule in rules(&mut record) {
                if !self.has_gateways && !self.may_select(&namespace, rule) {
                    hide_headers(rule);
                }
            }
            return Some(record.to_string().into());
        };
        let (namespace, _) = service.split_once('/')?;
        let spec = StoredService::decode(&kv.value).ok()?.object.spec;
        let is_selected = self.workloads.iter().any(|(name, labels)| {
            let mut selector = spec.selector.iter();
            name.split('/').next() == Some(namespace)
                && !spec.selector.is_empty()
                && selector.all(|(key, value)| labels.get(key) == Some(value))
        });
        if !is_selected && let Some(Value::Object(spec)) = record.get_mut("spec") {
            spec.remove("checks");
        }
        Some(record.to_string().into())
    }

    /// Whether a rule of a Cilium policy can apply to a workload of this machine. `namespace` is empty for a cluster-wide one.
    fn may_select(&self, namespace: &str, rule: &Value) -> bool {
        let Ok(mut selector) = LabelSelector::deserialize(&rule["endpointSelector"]) else {
            return true;
        };
        // Only the agent knows the values that stand for its cluster.
        selector
            .match_labels
            .retain(|key, _| cilium_label_key(key) != CLUSTER_LABEL);
        selector
            .match_expressions
            .retain(|term| cilium_label_key(&term.key) != CLUSTER_LABEL);
        self.workloads.iter().any(|(name, labels)| {
            let own = name.split('/').next().unwrap_or_default();
            (namespace.is_empty() || namespace == own)
                && selector.matches(|key| match cilium_label_key(key) {
                    NAMESPACE_LABEL | NAMESPACE_NAME_LABEL => Some(own),
                    key => labels.get(key).map(String::as_str),
                })
        })
    }
}

#[cfg(test)]
mod tests {
    use clustermesh_api::manifest::{CiliumPolicyManifest, ManifestKind};

    use super::*;

    #[test]
    fn a_vm_gets_the_header_values_of_only_the_rules_that_select_it() {
        let mut redaction = Redaction::new(false);
        redaction.workloads.insert(
            "shop/vm".into(),
            [("app".to_owned(), "db".to_owned())].into(),
        );
        for (namespace, labels, is_selected) in [
            ("shop", json!({"app": "db"}), true),
            (
                "",
                json!({"k8s:io.kubernetes.pod.namespace": "shop", CLUSTER_LABEL: "east"}),
                true,
            ),
            ("shop", json!({"app": "web"}), false),
            ("pay", json!({}), false),
            ("", json!({NAMESPACE_NAME_LABEL: "pay"}), false),
        ] {
            let http = json!([{"headers": ["Key: secret-1"]}, {"headerMatches": [{"name": "Key", "value": "secret-2"}]}]);
            let policy = json!({
                "apiVersion": "cilium.io/v2", "kind": "CiliumNetworkPolicy",
                "metadata": {"namespace": namespace, "name": "p", "annotations": {"vault": "secret-3", "clustermesh.io/policy-mode": "audit"}},
                "specs": [{"endpointSelector": {"matchLabels": labels}, "ingress": [{"toPorts": [{"ports": [{"port": "80"}], "rules": {"http": http}}]}]}],
            });
            let kv = KeyValue {
                key: ManifestKind::CiliumPolicy
                    .key(namespace, "p")
                    .to_string()
                    .into(),
                value: policy.to_string().into(),
                ..KeyValue::default()
            };
            assert_eq!(of_policy(&kv.value), Some(true));
            let sent = redaction.redacted(&kv).unwrap();
            let read: CiliumPolicyManifest = serde_json::from_slice(&sent).unwrap();
            assert_eq!(read.metadata.annotations.len(), 1);
            let text = String::from_utf8_lossy(&sent);
            let counts = ["secret-", HIDDEN_HEADER].map(|part| text.matches(part).count());
            assert_eq!(counts, if is_selected { [2, 0] } else { [0, 2] }, "{text}");
        }
    }
}

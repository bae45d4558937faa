//! Keeps from a VM the parts of a Service that can hold credentials: other tools' annotations, and the checks that the VM does
//! not run. Pure.

use std::collections::BTreeMap;

use bytes::Bytes;
use clustermesh_api::etcd::mvcc::KeyValue;
use clustermesh_api::keys::{STORED_SERVICES_PREFIX, WORKLOADS_PREFIX};
use clustermesh_api::manifest::{StoredService, StoredWorkload, is_own_annotation};
use clustermesh_core::Version;
use serde_json::Value;

use super::audience::{Audience, below};

/// The audience of a Service that has such parts.
pub(super) fn audience(value: &[u8]) -> Option<Audience> {
    let service = StoredService::decode(value).ok()?.object;
    let has_paths = service.spec.checks.iter().any(|of| of.path.is_some());
    let mut annotations = service.metadata.annotations.keys();
    (has_paths || annotations.any(|name| !is_own_annotation(name)))
        .then_some(Audience::Redacted { has_paths })
}

/// The labels of one VM's or connector's workloads, by `NAMESPACE/NAME`. Its agent runs the checks of the Services that select them.
#[derive(Clone, Debug, Default)]
pub(super) struct Redaction(BTreeMap<Box<str>, BTreeMap<String, String>>);

impl Redaction {
    /// Takes a record of this machine, or its end. Returns whether further Services may select the machine now.
    pub(super) fn follow(&mut self, key: &[u8], value: Option<&[u8]>) -> bool {
        let Some(name) = below(key, WORKLOADS_PREFIX) else {
            return false;
        };
        let Some(workload) = value.and_then(|value| StoredWorkload::decode(value).ok()) else {
            self.0.remove(name);
            return false;
        };
        let labels = workload.object.metadata.labels;
        self.0.insert(name.into(), labels.clone()) != Some(labels)
    }

    /// Whether the machine has a workload in the namespace.
    pub(super) fn is_in(&self, namespace: &str) -> bool {
        let mut names = self.0.keys();
        names.any(|name| name.split('/').next() == Some(namespace))
    }

    /// Whether this key is that of a workload in a namespace in which the machine has none yet.
    pub(super) fn is_new_namespace(&self, key: &[u8]) -> bool {
        let namespace = below(key, WORKLOADS_PREFIX).and_then(|name| name.split('/').next());
        namespace.is_some_and(|of| !self.is_in(of))
    }

    /// The record of a Service as this machine gets it.
    pub(super) fn apply(&self, version: &Version) -> KeyValue {
        let mut kv = version.to_key_value();
        kv.value = self.redacted(&kv).unwrap_or_default();
        kv
    }

    fn redacted(&self, kv: &KeyValue) -> Option<Bytes> {
        let (namespace, _) = below(&kv.key, STORED_SERVICES_PREFIX)?.split_once('/')?;
        let spec = StoredService::decode(&kv.value).ok()?.object.spec;
        // The plain JSON keeps the fields of a newer leader.
        let mut record: Value = serde_json::from_slice(&kv.value).ok()?;
        if let Some(Value::Object(annotations)) = record.pointer_mut("/metadata/annotations") {
            annotations.retain(|name, _| is_own_annotation(name));
        }
        let is_selected = self.0.iter().any(|(name, labels)| {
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
}

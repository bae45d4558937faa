//! Tetragon's `TracingPolicy` and `TracingPolicyNamespaced`.
//!
//! Each level keeps further fields in `other`, so that every release stores a policy whole. [`TracingPolicyManifest::hooks`]
//! reads those that it knows. It refuses the rest with a reason, unless they have the empty values that Tetragon's CRD fills in.

mod actions;
mod arguments;
mod fields;
mod functions;
mod hooks;
mod lists;
mod namespaced;
mod selectors;
#[cfg(test)]
mod tests;
pub mod tracing;
mod values;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::descriptor::joined;
use super::{
    ApiKind, Definition, Descriptor, Fault, InKubernetes, LabelSelector, Listing, Object,
    Receivers, Scope,
};
use crate::records::identity::NAMESPACE_LABEL;
use crate::records::json::null_is_default;

/// `kind` of a TracingPolicy, which belongs to no namespace.
pub const KIND_TRACING_POLICY: &str = "TracingPolicy";
const VERSION: &str = "cilium.io/v1alpha1";
const MODE_OPTION: &str = "policy-mode";

/// A policy of either kind, and the value of `clustermesh.io/tracingpolicies/v1/[<ns>/]<name>`.
pub type TracingPolicyManifest = Object<TracingPolicySpec>;

type Other = BTreeMap<String, Value>;

/// The pods of a policy, and its hooks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct TracingPolicySpec {
    /// Absent: all pods in the policy's scope.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pod_selector: Option<LabelSelector>,
    #[serde(deserialize_with = "null_is_default")]
    kprobes: Vec<Hook>,
    #[serde(deserialize_with = "null_is_default")]
    lsmhooks: Vec<Hook>,
    #[serde(deserialize_with = "null_is_default")]
    options: Vec<PolicyOption>,
    #[serde(flatten)]
    other: Other,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
struct PolicyOption {
    name: String,
    value: String,
}

/// An entry of `kprobes` or `fentries`, which have `call`, of `lsmhooks`, which has `hook`, or of `tracepoints`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
struct Hook {
    #[serde(skip_serializing_if = "String::is_empty")]
    call: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    hook: String,
    /// The function's name already says this.
    #[serde(skip_serializing_if = "Option::is_none")]
    syscall: Option<bool>,
    #[serde(skip_serializing_if = "String::is_empty")]
    message: String,
    #[serde(deserialize_with = "null_is_default")]
    tags: Vec<String>,
    #[serde(deserialize_with = "null_is_default")]
    args: Vec<Argument>,
    #[serde(deserialize_with = "null_is_default")]
    selectors: Vec<Option<Selector>>,
    #[serde(flatten)]
    other: Other,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
struct Argument {
    index: u32,
    r#type: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    label: String,
    #[serde(flatten)]
    other: Other,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Selector {
    #[serde(deserialize_with = "null_is_default")]
    match_args: Vec<Match>,
    #[serde(deserialize_with = "null_is_default")]
    match_binaries: Vec<Match>,
    #[serde(deserialize_with = "null_is_default")]
    match_actions: Vec<Action>,
    #[serde(flatten)]
    other: Other,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
struct Match {
    /// Position of the argument in the function.
    #[serde(skip_serializing_if = "Option::is_none")]
    index: Option<u32>,
    /// Position of the argument in the hook's `args`. It overrides `index`.
    #[serde(skip_serializing_if = "Option::is_none")]
    args: Option<Vec<usize>>,
    operator: String,
    #[serde(deserialize_with = "null_is_default")]
    values: Vec<Value>,
    #[serde(flatten)]
    other: Other,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
struct Action {
    action: String,
    #[serde(flatten)]
    other: Other,
}

impl TracingPolicyManifest {
    /// Returns the namespace to which it is limited; `None` for a policy of the whole cluster.
    #[must_use]
    pub fn limited_to(&self) -> Option<&str> {
        (self.kind != KIND_TRACING_POLICY).then_some(self.metadata.namespace.as_str())
    }

    /// Returns a key of `podSelector` without the prefix `k8s:`, which Tetragon allows.
    #[must_use]
    pub fn plain_key(key: &str) -> &str {
        key.trim_prefix("k8s:")
    }

    /// Returns whether it applies to a pod.
    #[must_use]
    pub fn selects(&self, namespace: &str, labels: &BTreeMap<String, String>) -> bool {
        let label = |key: &str| match Self::plain_key(key) {
            NAMESPACE_LABEL => Some(namespace),
            key => labels.get(key).map(String::as_str),
        };
        let selector = self.spec.pod_selector.as_ref();
        self.limited_to().is_none_or(|own| own == namespace)
            && selector.is_none_or(|selector| selector.matches(label))
    }

    /// Returns its `containerSelector`, unless that selects all containers. The keys are `name` and `repo`.
    #[must_use]
    pub fn container_selector(&self) -> Option<LabelSelector> {
        let selector =
            LabelSelector::deserialize(self.spec.other.get("containerSelector")?).ok()?;
        (selector != LabelSelector::default()).then_some(selector)
    }

    /// Returns whether it is in monitor mode, where signals and denials are only reported.
    #[must_use]
    pub fn is_monitored(&self) -> bool {
        let mut options = self.spec.options.iter();
        self.metadata.is_audited()
            || options.any(|option| option.name == MODE_OPTION && option.value == "monitor")
    }

    /// Returns whether it can stop a process. A policy that this release cannot read counts as one that can.
    #[must_use]
    pub fn enforces(&self) -> bool {
        let hooks = self.hooks().ok();
        !self.is_monitored() && hooks.is_none_or(|hooks| hooks.iter().any(tracing::Hook::enforces))
    }

    fn mode(&self) -> &'static str {
        if self.enforces() {
            "enforce"
        } else {
            "monitor"
        }
    }

    fn hook_names(&self) -> Vec<&str> {
        let kprobes = self.spec.kprobes.iter().map(|hook| hook.call.as_str());
        let lsmhooks = self.spec.lsmhooks.iter().map(|hook| hook.hook.as_str());
        let others = [("fentries", "call"), ("tracepoints", "event")];
        let others = others.into_iter().flat_map(|(section, name)| {
            let hooks = self.spec.other.get(section).and_then(Value::as_array);
            let hooks = hooks.into_iter().flatten();
            hooks.filter_map(move |hook| hook[name].as_str())
        });
        kprobes.chain(lsmhooks).chain(others).collect()
    }
}

impl Definition for TracingPolicyManifest {
    const DESCRIPTOR: Descriptor = Descriptor {
        prefix: "clustermesh.io/tracingpolicies/v1/",
        kinds: &[
            ApiKind {
                name: KIND_TRACING_POLICY,
                plural: "tracingpolicies",
                short_names: &["tgtp"],
                version: VERSION,
                scope: Scope::Cluster,
                summary: "A TracingPolicy",
                kubernetes: InKubernetes::ForeignCrd,
                ..ApiKind::BASE
            },
            ApiKind {
                name: "TracingPolicyNamespaced",
                plural: "tracingpoliciesnamespaced",
                short_names: &["tgtpn"],
                version: VERSION,
                summary: "A TracingPolicyNamespaced",
                kubernetes: InKubernetes::ForeignCrd,
                ..ApiKind::BASE
            },
        ],
        receivers: Receivers::AllNodes,
        listing: Some(Listing {
            summary: "Tetragon's policies of this cluster, which report or stop processes in pods",
            columns: &["NAMESPACE", "NAME", "PODS", "MODE", "HOOKS"],
        }),
    };
    type Stored = Self;

    /// Kubernetes drops the namespace of a cluster-wide object, so people's files often have one. A policy that enforces stays
    /// refused with it, because its author may expect it to spare other namespaces.
    fn read(json: &[u8], kind: &ApiKind, object: String) -> Result<Self, super::ManifestError> {
        let mut policy: Self = super::check::read_strictly(json, kind, object)?;
        if policy.limited_to().is_none() && !policy.enforces() {
            policy.metadata.namespace = super::default_namespace();
        }
        Ok(policy)
    }

    fn faults(&self) -> Vec<(String, Fault)> {
        Vec::from_iter(self.hooks().err())
    }

    fn cells(policy: &Self) -> Vec<String> {
        let selector = policy.spec.pod_selector.clone().unwrap_or_default();
        vec![
            policy.limited_to().unwrap_or_default().to_owned(),
            policy.metadata.name.clone(),
            selector.to_string(),
            policy.mode().to_owned(),
            joined(policy.hook_names(), ","),
        ]
    }

    fn details(policy: &Self) -> impl Serialize {
        json!({"mode": policy.mode(), "spec": policy.spec})
    }
}

//! The TracingPolicies of this cluster.

use std::collections::BTreeMap;

use clustermesh_api::manifest::TracingPolicyManifest;

use super::Model;
use crate::policy::PolicyName;
use crate::shared::Shared;

#[derive(Clone, Default)]
pub(super) struct Tracing {
    policies: Shared<BTreeMap<PolicyName, TracingPolicyManifest>>,
    pub(super) has_changed: bool,
}

impl Tracing {
    pub(super) fn set(&mut self, name: PolicyName, policy: Option<Box<TracingPolicyManifest>>) {
        self.has_changed = true;
        match policy {
            Some(policy) => self.policies.insert(name, *policy),
            None => self.policies.remove(&name),
        };
    }
}

impl Model {
    /// Returns all TracingPolicies.
    pub fn tracing_policies(&self) -> impl Iterator<Item = (&PolicyName, &TracingPolicyManifest)> {
        self.tracing.policies.iter()
    }

    /// Returns whether they have changed since the last call.
    pub fn take_tracing_changed(&mut self) -> bool {
        std::mem::take(&mut self.tracing.has_changed)
    }
}

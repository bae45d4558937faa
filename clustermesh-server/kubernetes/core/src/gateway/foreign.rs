//! Policies of other implementations of Gateway API, such as Envoy Gateway's SecurityPolicy. The proxy enforces only those in `envoy`.
//!
//! The target of a policy does not mention it. So without this, a move to our class would drop its access control unnoticed.

mod envoy;
pub mod kinds;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use super::CONTROLLER;
use super::api::ReferenceGrant;
use super::names::{annotation, name_of};
use super::plan::Plan;
use super::policy::{ISTIO_ROOT, Policy, Reading, Target};
use super::state::State;

/// Kong attaches its plugins by this annotation.
const KONG_PLUGINS: &str = "konghq.com/plugins";

/// Access control that is attached to an object.
pub struct Guard {
    /// Only for the rule or listener of this name.
    pub section: Option<String>,
    pub reason: String,
}

impl State {
    /// The policies that name or select an object, each with its reference to that.
    fn policies_on(&self, (kind, target): (&str, &ObjectMeta)) -> Vec<(&Policy, &Target)> {
        let (namespace, name) = name_of(target);
        let mut keys = vec![format!("{kind}//{name}"), format!("{kind}//")];
        if !namespace.is_empty() {
            keys.extend([
                format!("{kind}/{namespace}/{name}"),
                format!("{kind}/{namespace}/"),
            ]);
        }
        let (labels, mut found) = (target.labels.as_ref(), Vec::new());
        for key in keys {
            for (_, policy) in self.foreign.with_key(&key) {
                let fits = |of: &&Target| {
                    of.key == key
                        && of
                            .labels
                            .matches(|label| labels?.get(label).map(String::as_str))
                };
                found.extend(policy.targets.iter().filter(fits).map(|of| (policy, of)));
            }
        }
        found
    }

    /// The access control on `target` that cannot be enforced. Other policies become events of `subject`, which is the target or an object that uses it.
    pub(crate) fn guards(
        &self,
        plan: &mut Plan,
        subject: (&'static str, &ObjectMeta),
        (kind, target): (&str, &ObjectMeta),
    ) -> Vec<Guard> {
        let (namespace, name) = name_of(target);
        let guard = |source: &str, section| Guard {
            section,
            reason: format!(
                "the access control of {source} cannot be enforced; replace it, then detach it from {kind} {name}"
            ),
        };
        let plugins = annotation(target, KONG_PLUGINS).filter(|names| !names.trim().is_empty());
        let mut guards = Vec::from_iter(plugins.map(|_| guard(KONG_PLUGINS, None)));
        let home = if namespace.is_empty() {
            name_of(subject.1).0
        } else {
            namespace
        };
        for (policy, found) in self.policies_on((kind, target)) {
            if policy.effect_on((kind, target), found).is_some() {
                continue;
            }
            let source = format!("{} {}/{}", policy.kind, policy.name.0, policy.name.1);
            if policy.is_implied {
                let message = format!(
                    "it is served without {source}, which Istio would apply to a Gateway of its own; replace that policy if it is meant for this one"
                );
                plan.note(subject.0, subject.1, "NotEnforced", message);
            } else if policy.is_access_control && self.may_attach(policy, kind, &home) {
                guards.push(guard(&source, found.section.clone()));
            } else if policy.is_access_control {
                let message = format!(
                    "it is served without the access control of {source}; replace that, or close it by a ReferenceGrant for the policy in {home}"
                );
                plan.note(subject.0, subject.1, "NotEnforced", message);
            } else {
                let message = format!("it is served without {source}, which is not supported");
                plan.note(subject.0, subject.1, "Ignored", message);
            }
        }
        guards
    }

    /// Tells our Gateways of the kinds whose policies are not known.
    pub(crate) fn note_unknown_policies(&self, plan: &mut Plan) {
        for ((_, crd), reading) in self.foreign_kinds.all() {
            let message = match reading {
                Reading::Pending | Reading::Listed => continue,
                Reading::Stalled => format!(
                    "Gateways and routes stay as they are, because the controller cannot list {crd}; see its log, and repair that kind"
                ),
                Reading::Unreadable => format!(
                    "attached access control may go unnoticed, because the controller cannot read {crd}; allow it to list and watch them"
                ),
            };
            for gateway in self.gateways.all().values() {
                let class = self.classes.get("", &gateway.spec.gateway_class_name);
                if class.is_some_and(|of| of.spec.controller_name == CONTROLLER) {
                    plan.note(
                        "Gateway",
                        &gateway.metadata,
                        "PoliciesUnknown",
                        message.clone(),
                    );
                }
            }
        }
    }

    /// A tenant must not close the objects of another namespace without its consent.
    fn may_attach(&self, policy: &Policy, kind: &str, namespace: &str) -> bool {
        let from = policy.name.0.as_str();
        let grants = |grant: &ReferenceGrant| {
            grant.from.iter().any(|of| {
                of.kind.as_ref() == Some(&policy.kind) && of.namespace.as_deref() == Some(from)
            }) && grant.to.iter().any(|of| of.kind.as_deref() == Some(kind))
        };
        [namespace, "", ISTIO_ROOT].contains(&from)
            || self.grants.of(namespace).any(|(_, of)| grants(&of.spec))
    }
}

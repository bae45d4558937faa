//! BackendTLSPolicies: the policy of a Service's port, and the policies' statuses.

use std::collections::BTreeMap;

use clustermesh_api::manifest::BackendTls;
use serde_json::json;

use super::CONTROLLER;
use super::api::{BackendTlsPolicy, Custom, ObjectRef};
use super::listed::Keys;
use super::names::{Name, created, name_of};
use super::plan::Plan;
use super::state::State;
use super::status::{Condition, Problem, list};
use super::target::{Ancestor, Target};

pub const KIND: &str = "BackendTLSPolicy";
/// Gateway API's limit, for the entries of all controllers.
const ANCESTORS_MAX: usize = 16;

type Policy = Custom<BackendTlsPolicy>;

/// Indexes a policy by its targets in its own namespace.
pub fn keys((namespace, _): &Name, policy: &Policy) -> Keys {
    let targets = policy
        .spec
        .targets()
        .filter_map(|of| Target::of(of, namespace));
    let own = targets.filter(|target| target.namespace == *namespace);
    (
        created(&policy.metadata),
        own.map(|target| target.to_string()).collect(),
    )
}

impl State {
    /// The oldest policy for exactly this port name, or for the whole backend.
    fn winner(&self, target: &Target, section: Option<&str>) -> Option<&Policy> {
        let is_meant = |of: &ObjectRef| {
            Target::of(of, &target.namespace).as_ref() == Some(target)
                && of.section_name.as_deref() == section
        };
        let policies = self.tls_policies.with_key(&target.to_string()).into_iter();
        policies
            .map(|(_, policy)| policy)
            .find(|policy| policy.spec.targets().any(is_meant))
    }

    /// The TLS settings for a port of a backend. An invalid policy is an error, so that no request goes out in clear text.
    pub(crate) fn backend_tls(
        &self,
        target: &Target,
        port_name: Option<&str>,
    ) -> Result<Option<BackendTls>, Problem> {
        let Some(policy) = self
            .winner(target, port_name)
            .or_else(|| self.winner(target, None))
        else {
            return Ok(None);
        };
        self.settings(policy, &mut Vec::new())
            .map(Some)
            .map_err(|_| {
                let (_, name) = name_of(&policy.metadata);
                let message = format!("{target} has the invalid {KIND} {name}; see its status");
                Problem::new("UnsupportedProtocol", message)
            })
    }

    fn settings(
        &self,
        policy: &Policy,
        references: &mut Vec<Problem>,
    ) -> Result<BackendTls, Problem> {
        let (validation, (namespace, _)) = (&policy.spec.validation, name_of(&policy.metadata));
        if !policy.spec.options.is_empty() {
            return Err(Problem::new(
                "Invalid",
                "options are not supported; remove them",
            ));
        }
        let ca = match validation.well_known.as_deref() {
            Some("System") => None,
            None | Some("") => {
                let maps = &validation.ca_certificate_refs;
                Some(self.authorities((KIND, &namespace), maps, "InvalidKind", references)?)
            }
            Some(_) => {
                return Err(Problem::new(
                    "Invalid",
                    "wellKnownCACertificates must be System",
                ));
            }
        };
        let names = validation.subject_alt_names.iter();
        Ok(BackendTls {
            server_name: Some(validation.hostname.clone()),
            ca,
            subject_alt_names: names
                .filter_map(|of| of.hostname.clone().or_else(|| of.uri.clone()))
                .collect(),
            ..BackendTls::default()
        })
    }

    /// A policy gets an entry for every parent whose routes use one of its targets.
    pub(crate) fn plan_tls_policy(&self, plan: &mut Plan, namespace: &str, policy: &Policy) {
        let mut references = Vec::new();
        let invalid = self.settings(policy, &mut references).err();
        let mut ancestors: BTreeMap<&Ancestor, Vec<Problem>> = BTreeMap::new();
        for written in policy.spec.targets() {
            let Some(target) = Target::of(written, namespace) else {
                continue;
            };
            let problem = self.target_problem(policy, &target, written.section_name.as_deref());
            for (_, (ancestor, _)) in self.users.of(&target.to_string()) {
                ancestors
                    .entry(ancestor)
                    .or_default()
                    .extend(problem.clone());
            }
        }
        let others = list(&policy.status["ancestors"]).iter();
        let others = others
            .filter(|of| of["controllerName"] != CONTROLLER)
            .count();
        let entries =
            ancestors
                .into_iter()
                .map(|(((group, kind), (namespace, name)), problems)| {
                    let conditions = vec![
                        Condition::unless(
                            "Accepted",
                            Problem::of_all(&problems).or_else(|| invalid.clone()),
                        ),
                        Condition::unless("ResolvedRefs", Problem::of_all(&references)),
                    ];
                    (
                        json!({"group": group, "kind": kind, "namespace": namespace, "name": name}),
                        conditions,
                    )
                });
        let entries = entries.take(ANCESTORS_MAX.saturating_sub(others));
        plan.set_entries(KIND, policy, ("ancestors", "ancestorRef"), entries);
    }

    fn target_problem(
        &self,
        policy: &Policy,
        target: &Target,
        section: Option<&str>,
    ) -> Option<Problem> {
        // Only `v1alpha2` can name a namespace.
        if policy.metadata.namespace.as_ref() != Some(&target.namespace) {
            return Some(Problem::new(
                "Invalid",
                format!("move the policy to the namespace of {target}"),
            ));
        }
        let winner = self.winner(target, section)?;
        if !std::ptr::eq(winner, policy) {
            let (_, name) = name_of(&winner.metadata);
            return Some(Problem::new(
                "Conflicted",
                format!("the older policy {name} applies to {target}"),
            ));
        }
        let ports = self.ports(target).unwrap_or_default();
        let missing =
            section.filter(|name| ports.iter().all(|port| port.name.as_deref() != Some(name)))?;
        Some(Problem::new(
            "TargetNotFound",
            format!("{target} has no port {missing}"),
        ))
    }
}

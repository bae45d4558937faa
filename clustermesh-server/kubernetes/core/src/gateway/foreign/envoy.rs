//! Applies Envoy Gateway's policies to Gateways and to the rules of routes.

use std::collections::{BTreeMap, BTreeSet};

use clustermesh_api::manifest::ExternalAuth;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use crate::gateway::api::{Custom, Route, RouteKind};
use crate::gateway::names::name_of;
use crate::gateway::parents::Parent;
use crate::gateway::plan::Plan;
use crate::gateway::policy::envoy::{CLIENT, Effect, Inherited, SECURITY, TRAFFIC};
use crate::gateway::state::State;

impl State {
    /// The policy of this kind that counts: one for the section, and then the oldest. The others become events.
    fn counting(
        &self,
        plan: &mut Plan,
        kind: &str,
        object: (&'static str, &ObjectMeta),
        covers: impl Fn(&String) -> bool,
    ) -> Option<&Effect> {
        let mut all = self.policies_on(object);
        all.retain(|(of, target)| {
            of.kind == kind
                && target.section.as_ref().is_none_or(&covers)
                && of.effect_on(object, target).is_some()
        });
        all.sort_by_key(|&(of, target)| (target.section.is_none(), of.created, &of.name));
        let &(first, place) = all.first()?;
        for (other, target) in all {
            if other.name != first.name && target.section == place.section {
                let message = format!(
                    "it is served without {kind} {}, because the older {} has the same target",
                    other.name.1, first.name.1
                );
                plan.note(object.0, object.1, "Ignored", message);
            }
        }
        first.effect.as_ref()
    }

    /// `has_trust` says that the Gateway's class names trusted proxies.
    pub(crate) fn inherited(
        &self,
        plan: &mut Plan,
        gateway: &ObjectMeta,
        has_trust: bool,
    ) -> Inherited {
        let object = ("Gateway", gateway);
        let [security, client] =
            [SECURITY, CLIENT].map(|kind| self.counting(plan, kind, object, |_| false));
        Inherited {
            cors: security.and_then(|of| of.cors.clone()),
            keeps_paths: client.is_some(),
            lacks_trust: !has_trust
                && self
                    .policies_on(object)
                    .iter()
                    .any(|(of, _)| of.names_proxies),
        }
    }

    /// The effect of all policies on one rule, or why its requests must be refused.
    pub(crate) fn effect(
        &self,
        plan: &mut Plan,
        (kind, route): (RouteKind, &Custom<Route>),
        index: usize,
        parents: &[&Parent],
    ) -> Result<Effect, String> {
        let (object, rules) = ((kind.name(), &route.metadata), &route.spec.rules);
        let covers = |section: &String| {
            rules
                .get(index)
                .is_some_and(|of| of.name.as_ref() == Some(section))
        };
        let [security, traffic] =
            [SECURITY, TRAFFIC].map(|of| self.counting(plan, of, object, covers));
        let mut effect = security.cloned().unwrap_or_default();
        let (namespace, name) = name_of(&route.metadata);
        for (policy, target) in self.policies_on(object) {
            if let Some(section) = &target.section
                && policy.is_access_control
                && policy.effect_on(object, target).is_some()
                && rules.iter().all(|of| of.name != target.section)
            {
                return Err(format!(
                    "{SECURITY} {} names the rule {section}, which does not exist",
                    policy.name.1
                ));
            }
        }
        effect.access.limits = traffic.and_then(|of| of.access.limits.clone());
        if let Some(limits) = &mut effect.access.limits {
            limits.zone = format!("{}.{index}.{name}", kind.name());
        }
        if kind.is_http() && security.is_none_or(|of| of.merges && of.cors.is_none()) {
            effect.cors = parents.first().and_then(|of| of.inherited.cors.clone());
            if parents.iter().any(|of| of.inherited.cors != effect.cors) {
                effect.cors = None;
                let message = "it is served without CORS, in which its Gateways differ; attach a SecurityPolicy to the route";
                plan.note(object.0, object.1, "Ignored", message.to_owned());
            }
        }
        // Envoy Gateway keeps the addresses of clients by default, and most lists allow the private ranges in which the nodes are.
        if !(effect.access.allow.is_empty() && effect.access.deny.is_empty()) {
            for parent in parents {
                let exposed = self.exposed.get(&parent.gateway.0, &parent.gateway.1);
                if let Some(problem) = exposed.and_then(|of| of.hidden_clients.as_ref()) {
                    return Err(format!("it has a {SECURITY}, and {}", problem.message));
                }
                if parent.inherited.lacks_trust {
                    return Err(format!(
                        "its {SECURITY} would see the proxies that a {CLIENT} names; set proxy-real-ip-cidr in the class's settings"
                    ));
                }
            }
        }
        if let Some(auth) = effect.auth.take() {
            let granted = self.check_grant((SECURITY, &namespace), ("", "Service"), &auth.backend);
            let found = granted.and_then(|(home, _)| {
                self.route_backend(
                    (RouteKind::Http, &home),
                    &auth.backend,
                    &mut BTreeSet::new(),
                )
            });
            let backend = found.map_err(|problem| format!("extAuth: {}", problem.message))?;
            effect.access.external = Some(ExternalAuth {
                backend: backend
                    .to_service()
                    .ok_or("the backend of extAuth is invalid")?,
                target: auth.target,
                method: None,
                request_headers: auth.request_headers,
                set_headers: BTreeMap::new(),
                response_headers: auth.response_headers,
                sign_in: None,
                relay_denials: true,
            });
        }
        Ok(effect)
    }
}

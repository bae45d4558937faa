//! Routes of all kinds: the listeners that they attach to, and their status.

use std::collections::BTreeMap;

use clustermesh_api::manifest::{KIND_PROXY_ROUTE, ProxyRouteSpec, RouteParent};
use serde::Deserialize as _;

use super::api::{Custom, GROUP, ObjectRef, Route, RouteKind};
use super::names::{Name, PREFIX, created, name_of, reference};
use super::parents::{Parent, Section, listener_key};
use super::plan::Plan;
use super::rules::Translated;
use super::state::State;
use super::status::{Condition, Problem};

impl State {
    pub(crate) fn plan_route(&self, plan: &mut Plan, kind: RouteKind, route: &Custom<Route>) {
        let (metadata, (namespace, name)) = (&route.metadata, name_of(&route.metadata));
        let mut outcomes = Vec::new();
        // For each Gateway, the names of the listeners by their places.
        let mut attached: BTreeMap<&Name, (&Parent, BTreeMap<usize, &String>)> = BTreeMap::new();
        for written in &route.spec.parent_refs {
            let parent = ObjectRef::deserialize(written).unwrap_or_default();
            let Some(ours) = self.parent(&parent, &namespace) else {
                continue;
            };
            let found = self.attach(
                (kind, &namespace),
                &route.spec.hostnames,
                &parent,
                ours.sections.iter().collect(),
            );
            outcomes.push((written, found.as_ref().err().cloned()));
            if let Ok(sections) = found {
                let (_, names) = attached
                    .entry(&ours.gateway)
                    .or_insert((ours, BTreeMap::new()));
                names.extend(sections.into_iter().map(|of| (of.place, &of.name)));
            }
        }
        let parents = Vec::from_iter(attached.values().map(|(ours, _)| *ours));
        let translated = match outcomes.is_empty() {
            true => Translated::default(),
            false => self.translate_rules(plan, kind, route, &parents),
        };
        let invalid = Problem::of_all(&translated.invalid);
        let mut refusal = invalid.clone().filter(|_| !translated.has_valid_rule);
        if !attached.is_empty() {
            let mut checks = translated
                .rules
                .iter()
                .filter_map(|of| of.access.as_deref());
            if checks.any(|of| {
                of.limits.as_ref().is_some_and(|of| !of.shared)
                    || !of.allow.is_empty()
                    || !of.deny.is_empty()
            }) {
                for problem in attached
                    .keys()
                    .filter_map(|of| self.exposed.get(&of.0, &of.1)?.hidden_clients.clone())
                {
                    plan.note(kind.name(), metadata, problem.reason, problem.message);
                }
            }
            let has_tls = !translated.targets.is_empty();
            let parents = attached.iter().map(|(key, (ours, names))| RouteParent {
                gateway: reference(&key.0, format!("{PREFIX}{}", key.1)),
                listeners: names.values().copied().cloned().collect(),
                client_certificate: ours.client_certificate.clone().filter(|_| has_tls),
                ..RouteParent::default()
            });
            let manifest = ProxyRouteSpec {
                parents: parents.collect(),
                order: created(metadata),
                rules: translated.rules,
                ..ProxyRouteSpec::default()
            };
            let name = format!("{}.{name}", kind.name().to_ascii_lowercase());
            if let Err(error) = plan.add(KIND_PROXY_ROUTE, &namespace, name, manifest) {
                refusal = Some(Problem::new("UnsupportedValue", error));
            }
        }
        for (key, (_, names)) in attached.into_iter().filter(|_| refusal.is_none()) {
            for target in &translated.targets {
                plan.users
                    .insert((target.clone(), ((GROUP, "Gateway"), key.clone())));
            }
            plan.attached
                .extend(names.values().map(|name| listener_key(key, name)));
        }
        for message in translated.refused {
            plan.note(kind.name(), metadata, "Refused", message);
        }
        for message in translated.ignored {
            plan.note(kind.name(), metadata, "Ignored", message);
        }
        let entries = outcomes.into_iter().map(|(parent, problem)| {
            let problem = problem.or_else(|| refusal.clone());
            let partly = invalid.clone().filter(|_| problem.is_none());
            let mut conditions = vec![
                Condition::unless("Accepted", problem),
                Condition::unless("ResolvedRefs", Problem::of_all(&translated.references)),
            ];
            conditions.extend(partly.map(|why| Condition::because("PartiallyInvalid", why)));
            (parent.clone(), conditions)
        });
        let entries = entries.chain(self.plan_mesh_route(plan, kind, route));
        plan.set_entries(kind.name(), route, ("parents", "parentRef"), entries);
    }

    /// `None` if the parent is not ours.
    fn parent(&self, written: &ObjectRef, own: &str) -> Option<&Parent> {
        let (namespace, name) = written.resolve(own);
        let kind = ["Gateway", "ListenerSet"]
            .into_iter()
            .find(|kind| written.is(GROUP, kind))?;
        self.parents.get(&namespace, &format!("{kind}/{name}"))
    }

    /// The listeners that take the route.
    fn attach<'a>(
        &self,
        (kind, namespace): (RouteKind, &str),
        hostnames: &[String],
        parent: &ObjectRef,
        mut left: Vec<&'a Section>,
    ) -> Result<Vec<&'a Section>, Problem> {
        let mut keep = |reason, message: &str, fits: &dyn Fn(&Section) -> bool| {
            left.retain(|listener| fits(listener));
            match left.is_empty() {
                true => Err(Problem::new(reason, message)),
                false => Ok(()),
            }
        };
        keep(
            "NoMatchingParent",
            "the parent has no listener with this sectionName and port, or its Gateway does not allow it",
            &|of| {
                let section = parent.section_name.as_ref();
                section.is_none_or(|name| *name == of.written.name)
                    && parent.port.is_none_or(|port| port == of.written.port)
            },
        )?;
        keep(
            "NotAllowedByListeners",
            "no listener's protocol and allowedRoutes admit this kind of route from this namespace",
            &|of| {
                let allowed = &of.written.allowed_routes.namespaces;
                of.kinds.contains(&kind) && self.admits(allowed, "Same", &of.namespace, namespace)
            },
        )?;
        keep(
            "NoMatchingListenerHostname",
            "no listener's hostname fits those of the route",
            &|of| {
                let fits = |own: &String| {
                    hostnames
                        .iter()
                        .any(|name| covers(own, name) || covers(name, own))
                };
                hostnames.is_empty() || of.written.hostname.as_ref().is_none_or(fits)
            },
        )?;
        Ok(left)
    }
}

fn covers(pattern: &str, name: &str) -> bool {
    pattern == name
        || pattern
            .strip_prefix('*')
            .is_some_and(|end| name.ends_with(end))
}

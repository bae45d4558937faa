//! Keeps the plan current. It consists of units, and a unit is translated again only after a change of something that it has read.

use std::collections::{BTreeMap, BTreeSet};
use std::mem::{discriminant, take};
use std::rc::Rc;

use bytes::Bytes;

use super::api::RouteKind;
use super::backend_tls;
use super::ingress::Cache;
use super::listed::Topic;
use super::names::Name;
use super::plan::{Action, Plan};
use super::state::State;
use super::target::Users;
use crate::note::Note;
use crate::objects::Key;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Unit {
    /// All classes, and the ports and addresses of all Gateways, because they share the nodes. No route changes it.
    Classes,
    Ingress(Name),
    /// With its ListenerSets. It reads only the numbers of its routes.
    Gateway(Name),
    Route(RouteKind, Name),
    TlsPolicy(Name),
}

impl Unit {
    fn of((kind, name): (&str, Name)) -> Option<Self> {
        match kind {
            "Gateway" => Some(Self::Gateway(name)),
            "Ingress" => Some(Self::Ingress(name)),
            backend_tls::KIND => Some(Self::TlsPolicy(name)),
            _ => {
                let found = RouteKind::ALL.into_iter().find(|of| of.name() == kind);
                Some(Self::Route(found?, name))
            }
        }
    }

    /// `None` if its object is gone.
    fn translate<'a>(&self, state: &'a State, cache: &Cache<'a>, now: &str) -> Option<Plan> {
        let mut plan = Plan {
            now: now.to_owned(),
            ..Plan::default()
        };
        match self {
            Self::Classes => {
                plan.is_complete = state.is_complete();
                plan.ports = state.ports_in_use();
                state.plan_ingress_classes(&mut plan);
                if plan.is_complete {
                    state.plan_classes(&mut plan);
                    state.expose_gateways(&mut plan);
                }
                state.note_unknown_policies(&mut plan);
                state.plan_deletions(&mut plan);
            }
            Self::Ingress((namespace, name)) => {
                state.plan_ingress(&mut plan, cache, state.ingresses.get(namespace, name)?);
            }
            Self::Gateway(name) => {
                state.plan_gateway(&mut plan, name, state.gateways.get(&name.0, &name.1)?)
            }
            Self::Route(kind, (namespace, name)) => {
                let route = state.routes[*kind as usize].get(namespace, name)?;
                state.plan_route(&mut plan, *kind, route);
            }
            Self::TlsPolicy((namespace, name)) => {
                let policy = state.tls_policies.get(namespace, name)?;
                state.plan_tls_policy(&mut plan, namespace, policy);
            }
        }
        Some(plan)
    }
}

/// The part of a unit's last translation that the next one must take back.
#[derive(Default)]
struct Record {
    reads: Vec<Topic>,
    manifests: Vec<Key>,
    notes: Vec<Note>,
    parents: Vec<Name>,
    attached: BTreeSet<Name>,
    users: Users,
}

/// The changes since the last update. The first one has all manifests.
#[derive(Debug, Default)]
pub struct Update {
    /// `None` deletes one.
    pub manifests: BTreeMap<Key, Option<Bytes>>,
    /// Gateway API's objects are not all known, so the store keeps what it has of them.
    pub is_partial: bool,
}

/// The result of [`Planner::update`].
#[derive(Default)]
pub struct Round {
    /// The changes for the store.
    pub update: Update,
    /// The units that were translated again.
    pub translated: Vec<Rc<Unit>>,
    /// Whether [`Planner::notes`] has changed.
    pub has_new_notes: bool,
}

/// Translates a [`State`] incrementally.
#[derive(Default)]
pub struct Planner {
    records: BTreeMap<Rc<Unit>, Record>,
    readers: BTreeSet<(Topic, Rc<Unit>)>,
    stale: BTreeSet<Rc<Unit>>,
    /// How many units need each manifest. Ingresses share certificates and password files.
    owners: BTreeMap<Key, usize>,
    /// Those of routes, Ingresses and policies. They stay until the watch brings their effect.
    actions: BTreeMap<Rc<Unit>, Vec<Action>>,
    /// The plans of classes and Gateways that have actions.
    gateways: BTreeMap<Rc<Unit>, Plan>,
    /// The events of all objects.
    pub notes: BTreeSet<Note>,
    is_complete: Option<bool>,
}

impl Planner {
    /// The actions for routes, Ingresses and policies.
    pub fn actions(&self) -> impl Iterator<Item = &Action> {
        self.actions.values().flatten()
    }

    /// The actions for classes and Gateways, with their manifests.
    pub fn gateways(&self) -> Plan {
        let mut all = Plan::default();
        for plan in self.gateways.values() {
            all.manifests.extend(plan.manifests.clone());
            all.actions.extend_from_slice(&plan.actions);
        }
        all
    }

    /// Takes the state's changes, and returns whether they need a translation.
    pub fn is_due(&mut self, state: &State) -> bool {
        let first = Rc::new(Unit::Classes);
        for topic in state.trace.changed_topics.take() {
            let readers = self.readers.range((topic, Rc::clone(&first))..);
            let readers = readers.take_while(|(of, _)| *of == topic);
            self.stale.extend(readers.map(|(_, unit)| Rc::clone(unit)));
        }
        let objects = state.trace.changed_objects.take().into_iter();
        self.stale.extend(objects.filter_map(Unit::of).map(Rc::new));
        let is_complete = state.is_complete();
        if self.is_complete.replace(is_complete) != Some(is_complete) {
            self.stale.insert(first);
        }
        state.is_ready()
            && self
                .stale
                .first()
                .is_some_and(|unit| self.can_translate(unit))
    }

    fn can_translate(&self, unit: &Unit) -> bool {
        self.is_complete == Some(true) || matches!(unit, Unit::Classes | Unit::Ingress(_))
    }

    /// Translates the stale units. `now` is in RFC 3339. `None` if there were none.
    ///
    /// Routes read the listeners of Gateways, and Gateways count their routes. The loop ends because listeners do not depend on counts.
    pub fn update(&mut self, state: &mut State, now: &str) -> Option<Round> {
        let mut round = Round::default();
        while self.is_due(state) {
            // Later kinds of units read the results of earlier ones.
            let kind = self.stale.first().map(|unit| discriminant(&**unit));
            let due = self
                .stale
                .iter()
                .take_while(|unit| Some(discriminant(&***unit)) == kind);
            let due = Vec::from_iter(due.cloned());
            let results = translate_all(state, &due, now);
            for (unit, (plan, reads)) in due.into_iter().zip(results) {
                self.stale.remove(&unit);
                self.commit(state, &unit, plan.map(|plan| (plan, reads)), &mut round);
                round.translated.push(unit);
            }
        }
        round.update.is_partial = !state.is_complete();
        (!round.translated.is_empty()).then_some(round)
    }

    /// Replaces what a unit has contributed.
    fn commit(
        &mut self,
        state: &mut State,
        unit: &Rc<Unit>,
        result: Option<(Plan, Vec<Topic>)>,
        round: &mut Round,
    ) {
        let exists = result.is_some();
        let (mut plan, reads) = result.unwrap_or_default();
        let old = self.records.remove(unit).unwrap_or_default();
        let new = Record {
            reads,
            manifests: plan.manifests.keys().cloned().collect(),
            notes: Vec::from_iter(take(&mut plan.notes)),
            parents: plan.parents.keys().cloned().collect(),
            attached: take(&mut plan.attached),
            users: take(&mut plan.users),
        };
        for topic in &old.reads {
            self.readers.remove(&(*topic, Rc::clone(unit)));
        }
        self.readers
            .extend(new.reads.iter().map(|topic| (*topic, Rc::clone(unit))));
        for (key, json) in &plan.manifests {
            *self.owners.entry(key.clone()).or_default() += 1;
            round
                .update
                .manifests
                .insert(key.clone(), Some(json.clone()));
        }
        for key in &old.manifests {
            if let Some(count @ 2..) = self.owners.remove(key) {
                self.owners.insert(key.clone(), count - 1);
            } else {
                round.update.manifests.insert(key.clone(), None);
            }
        }
        round.has_new_notes |= old.notes != new.notes;
        for note in &old.notes {
            self.notes.remove(note);
        }
        self.notes.extend(new.notes.iter().cloned());
        count(state, &new, &old, 1);
        count(state, &old, &new, -1);
        if exists {
            self.records.insert(Rc::clone(unit), new);
        }
        if **unit == Unit::Classes {
            state.fronts.replace(take(&mut plan.fronts));
            if plan.is_complete {
                state.exposed.replace(take(&mut plan.exposed));
            }
        } else if let Unit::Gateway(name) = &**unit {
            state.wishes.set(name.clone(), plan.wish.take());
            for gone in old
                .parents
                .into_iter()
                .filter(|of| !plan.parents.contains_key(of))
            {
                // Another Gateway may have the ListenerSet by now.
                if state
                    .parents
                    .get(&gone.0, &gone.1)
                    .is_some_and(|of| of.gateway == *name)
                {
                    state.parents.set(gone, None);
                }
            }
            for (key, parent) in take(&mut plan.parents) {
                state.parents.set(key, Some(parent));
            }
        }
        if plan.actions.is_empty() {
            self.actions.remove(unit);
            self.gateways.remove(unit);
        } else if matches!(**unit, Unit::Classes | Unit::Gateway(_)) {
            self.gateways.insert(Rc::clone(unit), plan);
        } else {
            self.actions.insert(Rc::clone(unit), plan.actions);
        }
    }
}

fn translate_all(state: &State, units: &[Rc<Unit>], now: &str) -> Vec<(Option<Plan>, Vec<Topic>)> {
    let cache = Cache::default();
    let all = units
        .iter()
        .map(|unit| state.trace.record(|| unit.translate(state, &cache, now)));
    all.collect()
}

/// Adds `step` to the counts of the listeners and backends that `record` uses and `other` does not.
fn count(state: &mut State, record: &Record, other: &Record, step: i32) {
    let next = |held: Option<u32>| {
        Some(held.unwrap_or(0).saturating_add_signed(step)).filter(|count| *count > 0)
    };
    for name in record.attached.difference(&other.attached) {
        let held = state.attached.get(&name.0, &name.1).copied();
        state.attached.set(name.clone(), next(held));
    }
    for (target, ancestor) in record.users.difference(&other.users) {
        let name = (target.to_string(), format!("{ancestor:?}"));
        let held = state.users.get(&name.0, &name.1).map(|(_, count)| *count);
        state
            .users
            .set(name, next(held).map(|count| (ancestor.clone(), count)));
    }
}

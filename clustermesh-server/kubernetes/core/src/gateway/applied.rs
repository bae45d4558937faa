//! Holds a Gateway's `Programmed` back until the nodes that serve it have applied it.
//!
//! The condition waits once for each generation. So a new node or a restart of the controller does not make it false again, and
//! the server is asked only while a Gateway waits.

use std::collections::BTreeMap;

use bytes::Bytes;
use clustermesh_api::manifest::KIND_PROXY_GATEWAY;
use serde_json::{Value, json};

use super::names::{Name, PREFIX, reference};
use super::plan::{Action, Plan, Verb};
use super::state::State;
use super::status::{is_within, list};
use crate::objects::Key;

/// The message of the condition meanwhile.
pub const WAITING: &str = "waiting for the nodes to apply it; see `clustermesh status`";

/// The manifests of the Gateways that wait.
pub type Awaited = BTreeMap<Key, Bytes>;
/// For each manifest, why it still waits.
pub type Outcomes = BTreeMap<Key, (Bytes, Result<(), String>)>;

/// Changes the planned statuses, so that no `Programmed` becomes true before its outcome. Returns the Gateways that wait.
pub fn hold_back(state: &State, plan: &mut Plan, outcomes: &Outcomes) -> Awaited {
    let mut awaited = Awaited::new();
    plan.actions.retain_mut(|action| {
        let Some(((namespace, name), old)) = gateway_of(state, action) else {
            return true;
        };
        let key = Key {
            kind: KIND_PROXY_GATEWAY,
            name: reference(&namespace, format!("{PREFIX}{name}")).name,
            namespace,
        };
        let (Verb::Status(patch), Some(manifest)) = (&mut action.verb, plan.manifests.get(&key))
        else {
            return true;
        };
        let outcome = match outcomes.get(&key) {
            Some((of, outcome)) if of == manifest => outcome.as_ref().map_err(String::as_str),
            _ => Err(WAITING),
        };
        let new = &mut patch["status"];
        let mut waits = hold_condition(new, old, outcome.err());
        let listeners = new.get_mut("listeners").and_then(Value::as_array_mut);
        for new in listeners.into_iter().flatten() {
            let mut known = list(&old["listeners"]).iter();
            let old = known.find(|old| old["name"] == new["name"]);
            waits |= hold_condition(new, old.unwrap_or(&Value::Null), outcome.err());
        }
        // A good outcome must stay until the status has been written.
        if waits {
            awaited.insert(key, manifest.clone());
        }
        !is_within(new, old)
    });
    awaited
}

/// For an action on a Gateway or on one of its ListenerSets: that Gateway, and the present status of the action's object.
fn gateway_of<'a>(state: &'a State, action: &Action) -> Option<(Name, &'a Value)> {
    let name = &action.name;
    match action.resource.kind.as_str() {
        "Gateway" => Some((name.clone(), &state.gateways.all().get(name)?.status)),
        "ListenerSet" => {
            let set = state.listener_sets.all().get(name)?;
            Some((set.spec.gateway(&name.0)?, &set.status))
        }
        _ => None,
    }
}

/// Returns whether `Programmed` is about to become true. If there is a `problem`, it stays false.
fn hold_condition(new: &mut Value, old: &Value, problem: Option<&str>) -> bool {
    let is_programmed = |of: &Value| of["type"] == "Programmed";
    let old = list(&old["conditions"]).iter().find(|of| is_programmed(of));
    let old = old.unwrap_or(&Value::Null);
    let all = new.get_mut("conditions").and_then(Value::as_array_mut);
    let Some(new) = all.into_iter().flatten().find(|of| is_programmed(of)) else {
        return false;
    };
    let was_true =
        old["status"] == "True" && old["observedGeneration"] == new["observedGeneration"];
    if new["status"] != "True" || was_true {
        return false;
    }
    if let Some(message) = problem {
        new["status"] = json!("False");
        new["reason"] = json!("Pending");
        new["message"] = json!(message);
        if old["status"] == "False" {
            new["lastTransitionTime"] = old["lastTransitionTime"].clone();
        }
    }
    true
}

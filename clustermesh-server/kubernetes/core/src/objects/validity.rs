//! The condition `Valid` of Cilium's network policies. Its reasons and messages are those of the events.

use std::collections::{BTreeMap, BTreeSet};

use clustermesh_api::manifest::ApiKind;
use k8s_openapi::jiff::Timestamp;
use kube_core::{ApiResource, DynamicObject, GroupVersionKind};
use serde_json::{Value, json};

use super::{Key, Objects, name_of};
use crate::custom::is_cilium_policy;
use crate::fabric::Project;
use crate::note::Note;
use crate::status::Written;

const VALID: &str = "Valid";
/// A message may quote the policy, whose size is limited together with its status.
const MESSAGE_CHARS_MAX: usize = 2_048;

/// The conditions that the policies have.
#[derive(Debug, Default)]
pub(super) struct Conditions {
    seen: BTreeMap<Key, Present>,
    /// Policies that were translated, and were not found to have the right condition since.
    unsettled: BTreeSet<Key>,
}

#[derive(Debug)]
struct Present {
    version: Option<String>,
    generation: Option<i64>,
    conditions: Vec<Value>,
}

impl Conditions {
    pub fn see(&mut self, kind: &ApiKind, object: &DynamicObject) {
        if is_cilium_policy(kind) {
            let conditions = object.data["status"]["conditions"].as_array();
            let seen = Present {
                version: object.metadata.resource_version.clone(),
                generation: object.metadata.generation,
                conditions: conditions.cloned().unwrap_or_default(),
            };
            self.seen
                .insert(Key::new(kind.name, &name_of(&object.metadata)), seen);
        }
    }

    pub fn forget(&mut self, key: &Key) {
        self.seen.remove(key);
        self.unsettled.remove(key);
    }

    pub fn review(&mut self, key: &Key) {
        if self.seen.contains_key(key) {
            self.unsettled.insert(key.clone());
        }
    }
}

/// The condition that a policy must get.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Validity {
    note: Note,
    status: &'static str,
    version: Option<String>,
    generation: Option<i64>,
    /// `None`: the status changes now.
    since: Option<String>,
    /// The conditions of other controllers, as JSON. A merge patch replaces the whole list.
    others: Vec<String>,
}

impl Written for Validity {
    fn object(&self) -> (ApiResource, &str, &str) {
        let (group, version) = self.note.api_version.split_once('/').unwrap_or_default();
        let kind = ApiResource::from_gvk(&GroupVersionKind::gvk(group, version, self.note.kind));
        (kind, &self.note.namespace, &self.note.name)
    }

    fn version(&self) -> Option<&str> {
        self.version.as_deref()
    }

    fn status(&self) -> Value {
        let now = || format!("{:.0}", Timestamp::now());
        let own = json!({
            "type": VALID, "status": self.status, "reason": self.note.reason, "message": self.note.message,
            "observedGeneration": self.generation, "lastTransitionTime": self.since.clone().unwrap_or_else(now),
        });
        let others = self
            .others
            .iter()
            .filter_map(|text| serde_json::from_str(text).ok());
        json!({"conditions": Value::from_iter(others.chain([own]))})
    }
}

impl Objects {
    /// The conditions that differ from those of the policies. Call it once the last difference is written. `refused` has the
    /// server's causes.
    pub fn validities(&mut self, refused: &BTreeMap<Key, String>) -> BTreeSet<Validity> {
        // Cilium's operator writes the same condition, and would undo each change at once.
        if self.fabric.pods.values().any(|of| *of == Project::Cilium) {
            return BTreeSet::new();
        }
        let mut unsettled = std::mem::take(&mut self.conditions.unsettled);
        let mut wanted = BTreeSet::new();
        unsettled.retain(|key| {
            let validity = self.validity(key, refused.get(key));
            validity.is_some_and(|validity| wanted.insert(validity))
        });
        self.conditions.unsettled = unsettled;
        wanted
    }

    /// `None` if the policy has it already.
    fn validity(&self, key: &Key, refusal: Option<&String>) -> Option<Validity> {
        let seen = self.conditions.seen.get(key)?;
        let refusal = refusal.map(|cause| self.refusal(key, cause));
        let accepted = || self.note(key, "Accepted", "the mesh has all of it".to_owned());
        let (status, mut note) = match refusal.or_else(|| self.lack_note(key)) {
            Some(note) => ("False", note),
            None => ("True", self.ignoring_note(key).unwrap_or_else(accepted)),
        };
        note.message = note.message.chars().take(MESSAGE_CHARS_MAX).collect();
        let (own, others): (Vec<&Value>, Vec<&Value>) =
            seen.conditions.iter().partition(|of| of["type"] == VALID);
        let same = own.into_iter().find(|of| of["status"] == status);
        let is_current = same.is_some_and(|of| {
            // Cilium's own CRDs prune the generation.
            let generation = of["observedGeneration"].as_i64().or(seen.generation);
            of["reason"] == note.reason
                && of["message"] == note.message
                && generation == seen.generation
        });
        (!is_current).then(|| Validity {
            note,
            status,
            version: seen.version.clone(),
            generation: seen.generation,
            since: same
                .and_then(|of| of["lastTransitionTime"].as_str())
                .map(str::to_owned),
            others: others.into_iter().map(Value::to_string).collect(),
        })
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::Pod;
    use serde_json::from_value;

    use super::*;
    use crate::custom::{named, resource};
    use crate::objects::Seen;
    use crate::objects::tests::settled;

    const KIND: &str = "CiliumNetworkPolicy";

    fn policy(rules: &Value) -> Value {
        let mut spec = rules.clone();
        spec["endpointSelector"] = json!({});
        json!({"metadata": {"namespace": "shop", "name": "db", "generation": 1, "resourceVersion": "7"}, "spec": spec})
    }

    fn plain() -> Value {
        policy(&json!({"ingress": [{}]}))
    }

    /// The status that the policy gets, if any.
    fn written(objects: &mut Objects, policy: &Value, refusal: Option<&str>) -> Option<Value> {
        objects.see_custom(
            named(KIND),
            Seen::Changed(from_value(policy.clone()).unwrap()),
        );
        objects.take_difference();
        let key = Key::new(KIND, &("shop".to_owned(), "db".to_owned()));
        let refused = BTreeMap::from_iter(refusal.map(|cause| (key, cause.to_owned())));
        let validity = objects.validities(&refused).pop_first()?;
        assert_eq!(validity.object(), (resource(named(KIND)), "shop", "db"));
        assert_eq!(validity.version(), Some("7"));
        Some(validity.status())
    }

    #[test]
    fn the_condition_says_how_much_of_a_policy_is_enforced() {
        let partly = policy(&json!({"ingressDeny": [{"fromEntities": ["all"]}]}));
        let misspelt = policy(&json!({"ingress": [{"fromEndpoint": []}]}));
        for (policy, refusal, status, reason, said) in [
            (plain(), None, "True", "Accepted", "all of it"),
            (partly, None, "True", "PartlyEnforced", "own node"),
            (misspelt, None, "False", "NotEnforced", "fromEndpoint"),
            (
                plain(),
                Some("too many"),
                "False",
                "NotEnforced",
                "too many",
            ),
        ] {
            let found = &written(&mut settled(), &policy, refusal).unwrap()["conditions"][0];
            assert_eq!(
                [&found["type"], &found["status"], &found["reason"]],
                [VALID, status, reason]
            );
            assert!(found["message"].as_str().unwrap().contains(said), "{found}");
        }
    }

    #[test]
    fn only_a_change_is_written_and_other_conditions_stay() {
        let (mut objects, mut policy) = (settled(), plain());
        let other = json!({"type": "Reviewed", "status": "True"});
        policy["status"] = json!({"conditions": [other]});
        policy["status"] = written(&mut objects, &policy, None).unwrap();
        assert_eq!(policy["status"]["conditions"][0], other);
        policy["status"]["conditions"][1]["lastTransitionTime"] = json!("2020-01-01T00:00:00Z");
        assert_eq!(written(&mut objects, &policy, None), None);

        policy["metadata"]["generation"] = json!(2);
        let next = &written(&mut objects, &policy, None).unwrap()["conditions"][1];
        assert_eq!(next["observedGeneration"], 2);
        assert_eq!(next["lastTransitionTime"], "2020-01-01T00:00:00Z");

        policy["status"]["conditions"][1]["observedGeneration"].take();
        assert_eq!(written(&mut objects, &policy, None), None, "pruned");
    }

    #[test]
    fn the_condition_is_left_to_a_cilium_that_runs() {
        let metadata = json!({"namespace": "cilium", "name": "operator", "labels": {"io.cilium/app": "operator"}});
        let operator: Pod = from_value(
            json!({"metadata": metadata, "spec": {"hostNetwork": true, "containers": []}}),
        )
        .unwrap();
        let mut objects = settled();
        objects.see(Seen::Changed(operator.clone()));
        assert_eq!(written(&mut objects, &plain(), None), None);
        objects.see(Seen::Gone(operator));
        assert_eq!(objects.validities(&BTreeMap::new()).len(), 1);
    }
}

//! The result of a translation: manifests, events, and writes to the API server.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use clustermesh_api::manifest::{API_VERSION, Manifest, Metadata, Object, Reference};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube_core::ApiResource;
use serde::Serialize;
use serde_json::{Value, json};

use super::CONTROLLER;
use super::addresses::{Exposed, Ports, Wish};
use super::api::Custom;
use super::names::{Name, fitted, name_of, reference};
use super::parents::{Front, Parent};
use super::status::{Condition, is_within, list, merge};
use super::target::Users;
use crate::note::Note;
use crate::objects::Key;
use crate::translate::OWNER;

/// The types that this controller writes, and removes when they no longer apply.
const OWN_TYPES: [&str; 6] = [
    "Accepted",
    "Programmed",
    "ResolvedRefs",
    "Conflicted",
    "PartiallyInvalid",
    "InsecureFrontendValidationMode",
];

/// A write to the API server.
#[derive(Clone, Debug, PartialEq)]
pub struct Action {
    /// The object's kind.
    pub resource: ApiResource,
    /// Its namespace and name.
    pub name: Name,
    /// The change.
    pub verb: Verb,
}

/// The kinds of writes.
#[derive(Clone, Debug, PartialEq)]
pub enum Verb {
    /// Fails if the object exists.
    Create(Value),
    /// Server-side apply, which leaves the fields of others alone.
    Apply(Value),
    /// A merge patch with the object's `resourceVersion`, so that it cannot overwrite another controller's entries.
    Status(Value),
    /// Deletes the object.
    Delete,
}

impl Action {
    /// Names the object as `KIND NAMESPACE/NAME`.
    pub fn object(&self) -> String {
        format!("{} {}/{}", self.resource.kind, self.name.0, self.name.1)
    }
}

/// The result of one translation.
#[derive(Debug, Default)]
pub struct Plan {
    pub manifests: BTreeMap<Key, Bytes>,
    /// False while Gateway API's objects are not known. Their manifests and Services must then stay.
    pub is_complete: bool,
    pub actions: Vec<Action>,
    pub notes: BTreeSet<Note>,
    pub ports: Ports,
    /// RFC 3339, for conditions that change.
    pub now: String,
    /// This field and the following ones go into the lists of `State` with the same names.
    pub fronts: BTreeMap<Name, Front>,
    pub wish: Option<Wish>,
    pub exposed: BTreeMap<Name, Exposed>,
    pub parents: BTreeMap<Name, Parent>,
    pub attached: BTreeSet<Name>,
    pub users: Users,
}

impl Plan {
    /// Adds a manifest, and returns a reference to it.
    pub fn add(
        &mut self,
        kind: &'static str,
        namespace: &str,
        name: String,
        spec: impl Serialize,
    ) -> Result<Reference, String> {
        self.add_labelled(kind, (namespace, name), BTreeMap::new(), spec)
    }

    /// The same with labels.
    pub fn add_labelled(
        &mut self,
        kind: &'static str,
        (namespace, name): (&str, String),
        labels: BTreeMap<String, String>,
        spec: impl Serialize,
    ) -> Result<Reference, String> {
        let name = fitted(name);
        let object = Object {
            api_version: API_VERSION.to_owned(),
            kind: kind.to_owned(),
            metadata: Metadata {
                name: name.clone(),
                namespace: namespace.to_owned(),
                labels,
                owner: Some(OWNER.to_owned()),
                ..Metadata::default()
            },
            spec,
        };
        let json = serde_json::to_vec(&object).map_err(|error| error.to_string())?;
        let manifest = Manifest::from_json(&json).map_err(|error| error.to_string())?;
        let key = Key {
            kind,
            namespace: namespace.to_owned(),
            name: name.clone(),
        };
        self.manifests.insert(key, manifest.to_json());
        Ok(reference(namespace, name))
    }

    /// Adds an event.
    pub fn note(
        &mut self,
        kind: &'static str,
        of: &ObjectMeta,
        reason: &'static str,
        message: String,
    ) {
        let (namespace, name) = name_of(of);
        self.notes.insert(Note {
            api_version: if kind.starts_with("Ingress") {
                "networking.k8s.io/v1"
            } else {
                "gateway.networking.k8s.io/v1"
            },
            kind,
            namespace,
            name,
            uid: of.uid.clone(),
            reason,
            message,
        });
    }

    /// The list `conditions` after `old`, which is the value that has that field.
    pub fn conditions(
        &self,
        of: &ObjectMeta,
        old: &Value,
        new: impl IntoIterator<Item = Condition>,
    ) -> Vec<Value> {
        let old = &old["conditions"];
        let new = new.into_iter().map(|Condition { kind, is_true, why }| {
            let status = if is_true { "True" } else { "False" };
            let same = list(old).iter().find(|held| held["type"] == kind && held["status"] == status);
            let since = same.and_then(|held| held["lastTransitionTime"].as_str());
            json!({"type": kind, "status": status, "reason": why.reason, "message": why.message,
                "observedGeneration": of.generation.unwrap_or_default(), "lastTransitionTime": since.unwrap_or(&self.now)})
        });
        let is_own = |held: &Value| OWN_TYPES.iter().any(|kind| held["type"] == *kind);
        merge(old, is_own, new.collect())
    }

    /// Replaces our entries in the `parents` of a route or the `ancestors` of a policy. `key` is the field that tells them apart.
    pub fn set_entries<Spec>(
        &mut self,
        kind: &str,
        object: &Custom<Spec>,
        (field, key): (&str, &str),
        new: impl IntoIterator<Item = (Value, Vec<Condition>)>,
    ) {
        let (metadata, old) = (&object.metadata, &object.status[field]);
        let is_own = |entry: &Value| entry["controllerName"] == CONTROLLER;
        let entries = new.into_iter().map(|(parent, conditions)| {
            let held = list(old)
                .iter()
                .find(|held| is_own(held) && held[key] == parent);
            let conditions = self.conditions(metadata, held.unwrap_or(&Value::Null), conditions);
            json!({key: parent, "controllerName": CONTROLLER, "conditions": conditions})
        });
        let entries = merge(old, is_own, entries.collect());
        self.set_status(
            object.resource(kind),
            metadata,
            &object.status,
            json!({field: entries}),
        );
    }

    /// Plans an update if a field of `new` differs from that of `old`.
    pub fn set_status(&mut self, resource: ApiResource, of: &ObjectMeta, old: &Value, new: Value) {
        if !is_within(&new, old) {
            let patch =
                json!({"metadata": {"resourceVersion": of.resource_version}, "status": new});
            self.actions.push(Action {
                resource,
                name: name_of(of),
                verb: Verb::Status(patch),
            });
        }
    }
}

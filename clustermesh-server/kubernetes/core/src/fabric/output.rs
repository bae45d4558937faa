//! The result of a translation, and the steps that both projects' translations share.

use std::collections::{BTreeMap, BTreeSet};

use clustermesh_api::manifest::{
    API_VERSION, AddressRange, KIND_BGP_PASSWORD, L2Announcement, LabelOperator, LabelRequirement,
    LabelSelector, Manifest,
};
use kube_core::DynamicObject;
use kube_core::ResourceExt as _;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::{Input, Name};
use crate::custom::SOURCE_ANNOTATION;
use crate::key::Key;
use crate::labels::Labels;
use crate::names::OWNER;
use crate::note::Note;

/// The hold time of both projects, seconds.
pub(super) const HOLD_SECONDS: u32 = 90;
/// Their restart time, if graceful restart is on, seconds.
pub(super) const RESTART_SECONDS: u32 = 120;

/// The object in Kubernetes that gets the events about a manifest.
#[derive(Clone, Debug)]
pub(crate) struct Origin {
    version: &'static str,
    pub kind: &'static str,
    namespace: String,
    pub name: String,
    uid: Option<String>,
}

impl Origin {
    pub fn new(version: &'static str, kind: &'static str, object: &DynamicObject) -> Self {
        Self {
            version,
            kind,
            namespace: object.namespace().unwrap_or_default(),
            name: object.name_any(),
            uid: object.uid(),
        }
    }

    pub fn note(&self, reason: &'static str, message: String) -> Note {
        let Self {
            version,
            kind,
            namespace,
            name,
            uid,
        } = self.clone();
        Note {
            api_version: version,
            kind,
            namespace,
            name,
            uid,
            reason,
            message,
        }
    }
}

/// An object with its typed `spec`.
pub(super) struct Parsed<'a, Spec> {
    pub origin: &'a Origin,
    labels: &'a Labels,
    pub spec: Spec,
}

impl<Spec> Parsed<'_, Spec> {
    pub fn is_selected_by(&self, selector: &LabelSelector) -> bool {
        selector.matches(|key| self.labels.get(key).map(String::as_str))
    }
}

#[derive(Debug)]
pub(crate) struct Translated {
    pub origin: Origin,
    /// With an error, the store keeps the version that it has.
    pub manifest: Result<Manifest, String>,
}

#[derive(Debug, Default)]
pub(crate) struct Output {
    pub manifests: BTreeMap<Key, Translated>,
    pub notes: BTreeSet<Note>,
    /// The Secrets that neighbors name, each with one of those.
    pub secrets: BTreeMap<Name, Origin>,
    /// The kinds from which the next manifests are made. Each manifest records them.
    pub sources: BTreeSet<&'static str>,
    /// Announcements for the `externalIPs` of Services. The claims of those Services carry them.
    pub external: Vec<L2Announcement>,
}

impl Output {
    /// `what` follows "the mesh ignores".
    pub fn ignore(&mut self, origin: &Origin, what: &str) {
        self.notes
            .insert(origin.note("Ignored", format!("the mesh ignores {what}")));
    }

    /// Reads the objects of a kind. Each field that `Spec` lacks becomes an event, unless it is empty, as the CRDs' defaults are.
    pub(super) fn parse<'a, Spec: DeserializeOwned>(
        &mut self,
        input: &'a Input<'_>,
        kind: &str,
    ) -> Vec<Parsed<'a, Spec>> {
        let empty = [json!({}), json!([]), json!(""), json!(false), Value::Null];
        let mut all = Vec::new();
        for (origin, object) in input.values().filter(|(origin, _)| origin.kind == kind) {
            let written = object
                .data
                .get("spec")
                .filter(|spec| !spec.is_null())
                .unwrap_or(&empty[0]);
            let mut ignored = Vec::new();
            let mut note = |path: serde_ignored::Path<'_>| {
                let path = format!(".{path}").replace(".?", "");
                if written
                    .pointer(&path.replace('.', "/"))
                    .is_none_or(|value| !empty.contains(value))
                {
                    ignored.push(format!("spec{path}"));
                }
            };
            match serde_path_to_error::deserialize(serde_ignored::Deserializer::new(
                written, &mut note,
            )) {
                Ok(spec) => all.push(Parsed {
                    origin,
                    labels: object.labels(),
                    spec,
                }),
                Err(error) => {
                    self.ignore(origin, &format!("it, because its spec is invalid: {error}"))
                }
            }
            if !ignored.is_empty() {
                self.ignore(origin, &ignored.join(", "));
            }
        }
        all
    }

    /// Adds a manifest of a kind without namespaces.
    pub(super) fn add(
        &mut self,
        origin: &Origin,
        kind: &'static str,
        name: &str,
        spec: Result<Value, String>,
    ) {
        self.insert(
            origin,
            Key {
                kind,
                namespace: String::new(),
                name: name.to_owned(),
            },
            spec,
        );
    }

    pub fn add_password(
        &mut self,
        origin: &Origin,
        (namespace, name): Name,
        password: Result<String, String>,
    ) {
        let key = Key {
            kind: KIND_BGP_PASSWORD,
            namespace,
            name,
        };
        self.insert(
            origin,
            key,
            password.map(|password| json!({"password": password})),
        );
    }

    /// Asks for a Secret, and returns a neighbor's reference to it.
    pub fn secret(&mut self, origin: &Origin, namespace: &str, name: &str) -> Value {
        self.secrets
            .insert((namespace.to_owned(), name.to_owned()), origin.clone());
        json!({"namespace": namespace, "name": name})
    }

    fn insert(&mut self, origin: &Origin, key: Key, spec: Result<Value, String>) {
        if let Some(first) = self.manifests.get(&key) {
            let Origin { kind, name, .. } = &first.origin;
            let what = format!(
                "its {} {}, because {kind} {name} has one of that name; rename one of them",
                key.kind, key.name
            );
            return self.ignore(origin, &what);
        }
        let sources = Vec::from_iter(self.sources.iter().copied()).join(",");
        let mut metadata =
            json!({"name": key.name, "owner": OWNER, "annotations": {SOURCE_ANNOTATION: sources}});
        if !key.namespace.is_empty() {
            metadata["namespace"] = json!(key.namespace);
        }
        let manifest = spec.and_then(|spec| {
            let json = json!({"apiVersion": API_VERSION, "kind": key.kind, "metadata": metadata, "spec": spec});
            Manifest::from_json(json.to_string().as_bytes()).map_err(|error| error.to_string())
        });
        self.manifests.insert(
            key,
            Translated {
                origin: origin.clone(),
                manifest,
            },
        );
    }
}

/// Writes a CIDR as a range, because our pools would leave out its first and last address. Other text stays as it is.
pub(super) fn whole(text: &str) -> String {
    text.trim().parse().map_or_else(
        |_| text.to_owned(),
        |cidr| AddressRange::whole(cidr).to_string(),
    )
}

/// Adds a term to a selector, unless there are no `values`.
pub(super) fn narrowed(
    selector: Option<&LabelSelector>,
    key: &str,
    operator: LabelOperator,
    values: &[impl ToString],
) -> LabelSelector {
    let mut selector = selector.cloned().unwrap_or_default();
    if !values.is_empty() {
        let values = values.iter().map(ToString::to_string).collect();
        selector.match_expressions.push(LabelRequirement {
            key: key.to_owned(),
            operator,
            values,
        });
    }
    selector
}

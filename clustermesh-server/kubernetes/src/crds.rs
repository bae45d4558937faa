//! The CRDs that the chart brings. Ours are generated from the Rust types, and a test compares the chart's files with them.

pub(crate) mod cilium;

use anyhow::Result;
use clustermesh_api::manifest::{ApiKind, Crd, InKubernetes, KIND_EVACUATION, Scope};
use clustermesh_kubernetes_admin::connections::{ClusterConnection, ConnectionSpec};
use clustermesh_kubernetes_core::custom;
use schemars::JsonSchema as _;
use schemars::generate::SchemaSettings;
use serde_json::{Map, Value, json};

/// Those of the Multi-Cluster Services API, whose schemas are not ours to choose.
const FOREIGN: [&str; 2] = [
    include_str!("../../../deploy/kubernetes/chart/crds/serviceexports.yaml"),
    include_str!("../../../deploy/kubernetes/chart/crds/serviceimports.yaml"),
];
const HEADING: &str = "\
# Generated from the Rust types: UPDATE=1 cargo test -p clustermesh-kubernetes crds
# Helm installs this only where it is missing, and never changes or deletes it.
";
/// Keywords of JSON Schema that a CRD takes as they are. `default` is not among them, because the API server would write it
/// into the objects.
const KEYWORDS: [&str; 11] = [
    "description",
    "enum",
    "maximum",
    "maxItems",
    "maxLength",
    "minimum",
    "minItems",
    "minLength",
    "nullable",
    "pattern",
    "required",
];

/// All CRDs as YAML. They are apart from the chart's objects, because `kubectl apply` would change those of another program.
///
/// # Errors
/// A schema cannot be written as YAML.
pub fn all() -> Result<String> {
    let mut documents = own().iter().map(yaml).collect::<Result<Vec<_>>>()?;
    documents.extend(FOREIGN.map(str::to_owned));
    Ok(documents.join("---\n"))
}

fn yaml(crd: &Value) -> Result<String> {
    Ok(format!("{HEADING}{}", serde_saphyr::to_string(crd)?))
}

fn own() -> Vec<Value> {
    let of_manifests = custom::kinds().filter_map(|kind| match &kind.kubernetes {
        InKubernetes::OwnCrd(crd) => Some(definition(kind, kind.plural, vec![version(kind, crd)])),
        _ => None,
    });
    std::iter::once(connection()).chain(of_manifests).collect()
}

fn definition(kind: &ApiKind, plural: &str, versions: Vec<Value>) -> Value {
    let group = custom::resource(kind).group;
    json!({
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "metadata": {"name": format!("{plural}.{group}")},
        "spec": {
            "group": group,
            "scope": if kind.scope == Scope::Namespace { "Namespaced" } else { "Cluster" },
            "names": {
                "kind": kind.name,
                "listKind": format!("{}List", kind.name),
                "plural": plural,
                "singular": kind.name.to_lowercase(),
            },
            "versions": Value::Array(versions),
        },
    })
}

fn version(kind: &ApiKind, crd: &Crd) -> Value {
    let settings = SchemaSettings::draft07().with(|settings| settings.inline_subschemas = true);
    let spec = structural((crd.spec)(&mut settings.into_generator()).as_value());
    // An Evacuation's name says all that it needs.
    let required = if kind.name == KIND_EVACUATION {
        json!([])
    } else {
        json!(["spec"])
    };
    let column =
        |(name, path): &(&str, &str)| json!({"name": name, "type": "string", "jsonPath": path});
    let age = json!({"name": "Age", "type": "date", "jsonPath": ".metadata.creationTimestamp"});
    json!({
        "name": custom::resource(kind).version,
        "served": true,
        "storage": true,
        "additionalPrinterColumns": crd.columns.iter().map(column).chain([age]).collect::<Value>(),
        "schema": {"openAPIV3Schema": {
            "type": "object", "description": crd.description, "required": required, "properties": {"spec": spec},
        }},
    })
}

/// `ClusterConnection` is no manifest: only Kubernetes has it, and it has a status there.
fn connection() -> Value {
    // The controller keeps to this version, because Helm does not upgrade a CRD.
    let kind = ApiKind {
        name: <ClusterConnection as k8s_openapi::Resource>::KIND,
        plural: <ClusterConnection as k8s_openapi::Resource>::URL_PATH_SEGMENT,
        version: <ClusterConnection as k8s_openapi::Resource>::API_VERSION,
        ..ApiKind::BASE
    };
    let crd = Crd {
        description: "Another cluster whose pods and services this one uses. Its name is that cluster's.",
        spec: ConnectionSpec::json_schema,
        columns: &[
            (
                "Accepted",
                r#".status.conditions[?(@.type=="Accepted")].status"#,
            ),
            ("Ready", r#".status.conditions[?(@.type=="Ready")].status"#),
            ("Reason", r#".status.conditions[?(@.type=="Ready")].reason"#),
        ],
    };
    let mut stored = version(&kind, &crd);
    stored["subresources"] = json!({"status": {}});
    stored["schema"]["openAPIV3Schema"]["properties"]["status"] = conditions(
        "Accepted says whether the object is in force, Ready whether the clusters are connected.",
        "Accepted or Ready.",
    );
    let mut served = stored.clone();
    served["name"] = custom::resource(&ApiKind::BASE).version.into();
    served["storage"] = false.into();
    definition(&kind, kind.plural, vec![stored, served])
}

/// The schema of a status that has only conditions.
fn conditions(meaning: &str, types: &str) -> Value {
    let text = |description: &str| json!({"type": "string", "description": description});
    json!({
        "type": "object",
        "description": "Written by the controller.",
        "properties": {"conditions": {
            "type": "array",
            "description": meaning,
            "x-kubernetes-list-type": "map",
            "x-kubernetes-list-map-keys": ["type"],
            "items": {"type": "object", "required": ["type", "status"], "properties": {
                "type": text(types),
                "status": {"type": "string", "enum": ["True", "False", "Unknown"], "description": "Whether it holds."},
                "reason": text("The cause, in one word."),
                "message": text("The cause, for people."),
                "observedGeneration": {"type": "integer", "format": "int64", "description": "The generation that it is about."},
                "lastTransitionTime": {"type": "string", "format": "date-time", "description": "When the status last changed."},
            }},
        }},
    })
}

/// Rewrites JSON Schema as a structural schema: one `type` at each place, and no alternatives. No object keeps unknown fields,
/// because one that is nested too deeply would keep the controller from reading any of its kind.
fn structural(schema: &Value) -> Value {
    let mut into = Map::new();
    // An `Option` is its content or null, and the API server drops null fields.
    let alternatives = schema["anyOf"].as_array().into_iter().flatten();
    let mut alternatives = alternatives.filter(|alternative| alternative["type"] != "null");
    if let (Some(only), None) = (alternatives.next(), alternatives.next())
        && let Value::Object(content) = structural(only)
    {
        into = content;
    }
    for (keyword, value) in schema.as_object().into_iter().flatten() {
        let value = match (keyword.as_str(), value) {
            ("type", Value::Array(types)) => json!(types.iter().find(|name| *name != "null")),
            ("properties", Value::Object(fields)) => fields
                .iter()
                .map(|(name, field)| (name.as_str(), structural(field)))
                .collect(),
            ("items" | "additionalProperties", Value::Object(_)) => structural(value),
            ("description", Value::String(text)) => text.replace('\n', " ").into(),
            // An enum whose variants have doc comments.
            ("oneOf", Value::Array(variants))
                if variants.iter().all(|variant| variant["const"].is_string()) =>
            {
                into.insert("type".to_owned(), "string".into());
                into.insert(
                    "enum".to_owned(),
                    variants
                        .iter()
                        .map(|variant| variant["const"].clone())
                        .collect(),
                );
                continue;
            }
            ("format", _) if value == "int32" || value == "int64" => value.clone(),
            (other, _)
                if other == "type"
                    || KEYWORDS.contains(&other)
                    || other.starts_with("x-kubernetes-") =>
            {
                value.clone()
            }
            _ => continue,
        };
        into.insert(keyword.clone(), value);
    }
    into.into()
}

#[cfg(test)]
mod reference_tests;
#[cfg(test)]
mod tests;

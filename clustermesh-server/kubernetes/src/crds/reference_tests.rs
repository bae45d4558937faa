//! Writes the manual's page of fields from the Rust types.

use std::fmt::Write as _;
use std::path::Path;

use clustermesh_api::manifest::{
    BgpPasswordSpec, DrillSpec, ProxyCertificateSpec, ProxyGatewaySpec, ProxyPasswordFileSpec,
    ProxyRouteSpec, ServiceSpec, WorkloadSpec,
};
use schemars::JsonSchema;

use super::*;

const HEADING: &str = "\
# Fields of manifests

<!-- Generated from the Rust types by `make reference`. -->

These are the fields below `spec` of our own kinds, with `apiVersion: clustermesh.io/v1`. [Manifests](manifests.md) lists all
kinds. Those of Kubernetes, Cilium and Tetragon have their projects' fields.
";

/// The schema of a kind that has no CRD.
fn spec_of<Spec: JsonSchema>() -> Value {
    let settings = SchemaSettings::draft07().with(|settings| settings.inline_subschemas = true);
    let schema = settings.into_generator().into_root_schema_for::<Spec>();
    structural(schema.as_value())
}

fn type_of(schema: &Value) -> String {
    if let Some(values) = schema["enum"].as_array() {
        let values = values.iter().filter_map(Value::as_str);
        return Vec::from_iter(values.map(|value| format!("`{value}`"))).join(", ");
    }
    match schema["type"].as_str() {
        Some("array") => format!("list of {}", type_of(&schema["items"])),
        _ if schema["additionalProperties"].is_object() => {
            format!("map to {}", type_of(&schema["additionalProperties"]))
        }
        name => name.unwrap_or("object").to_owned(),
    }
}

fn add_rows(page: &mut String, path: &str, schema: &Value) {
    let required = schema["required"].as_array();
    for (name, field) in schema["properties"].as_object().into_iter().flatten() {
        let is_required = required.is_some_and(|names| names.contains(&json!(name)));
        let need = if is_required { ", required" } else { "" };
        let is_selector = field["properties"]["matchExpressions"].is_object();
        let kind = match is_selector {
            true => "label selector".to_owned(),
            false => type_of(field),
        };
        let meaning = field["description"].as_str().unwrap();
        writeln!(page, "| `{path}{name}` | {kind}{need} | {meaning} |").unwrap();
        match field.get("items") {
            Some(item) => add_rows(page, &format!("{path}{name}[]."), item),
            None if is_selector => {}
            None => add_rows(page, &format!("{path}{name}."), field),
        }
    }
}

#[test]
fn the_reference_of_fields_is_current() {
    let mut kinds = vec![
        ("BGPPassword", spec_of::<BgpPasswordSpec>()),
        ("Drill", spec_of::<DrillSpec>()),
        ("ProxyCertificate", spec_of::<ProxyCertificateSpec>()),
        ("ProxyGateway", spec_of::<ProxyGatewaySpec>()),
        ("ProxyPasswordFile", spec_of::<ProxyPasswordFileSpec>()),
        ("ProxyRoute", spec_of::<ProxyRouteSpec>()),
        ("Service", spec_of::<ServiceSpec>()),
        ("Workload", spec_of::<WorkloadSpec>()),
    ];
    let crds = own();
    for crd in &crds {
        let object = &crd["spec"]["versions"][0]["schema"]["openAPIV3Schema"];
        let mut spec = object["properties"]["spec"].clone();
        spec["description"] = object["description"].clone();
        kinds.push((crd["spec"]["names"]["kind"].as_str().unwrap(), spec));
    }
    kinds.sort_by_key(|(name, _)| *name);
    let mut page = HEADING.to_owned();
    for (name, spec) in kinds {
        let purpose = spec["description"].as_str().unwrap();
        write!(page, "\n## {name}\n\n{purpose}\n").unwrap();
        if spec["properties"].is_object() {
            page.push_str("\n| field | type | meaning |\n|---|---|---|\n");
            add_rows(&mut page, "", &spec);
        }
    }
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/reference/fields.md");
    if std::env::var_os("UPDATE").is_some() {
        std::fs::write(&path, &page).unwrap();
    }
    let is_current = std::fs::read_to_string(&path).unwrap_or_default() == page;
    assert!(is_current, "fields.md is outdated; run `make reference`");
}

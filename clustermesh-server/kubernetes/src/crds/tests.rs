use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use clustermesh_kubernetes_core::multicluster::api::{ServiceExport, ServiceImport};

use super::*;

fn in_repository(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../..")
        .join(path)
}

/// The schemas of a CRD, by version and path.
fn places(crd: &Value) -> BTreeMap<String, &Value> {
    let versions = crd["spec"]["versions"].as_array().unwrap().iter();
    let root = |version| -> (String, &Value) {
        let version: &Value = version;
        (
            version["name"].as_str().unwrap().to_owned(),
            &version["schema"]["openAPIV3Schema"],
        )
    };
    let mut open: Vec<_> = versions.map(root).collect();
    let mut places = BTreeMap::new();
    while let Some((path, schema)) = open.pop() {
        for (name, field) in schema["properties"].as_object().into_iter().flatten() {
            open.push((format!("{path}.{name}"), field));
        }
        let inner = schema.get("items").or(schema.get("additionalProperties"));
        open.extend(inner.map(|inner| (format!("{path}[]"), inner)));
        places.insert(path, schema);
    }
    places
}

#[test]
fn the_chart_has_the_crds_of_the_rust_types() {
    let directory = in_repository("deploy/kubernetes/chart/crds");
    for crd in own() {
        let path = directory.join(format!(
            "{}.yaml",
            crd["spec"]["names"]["plural"].as_str().unwrap()
        ));
        let text = yaml(&crd).unwrap();
        assert_eq!(serde_saphyr::from_str::<Value>(&text).unwrap(), crd);
        if std::env::var_os("UPDATE").is_some() {
            fs::write(&path, &text).unwrap();
        }
        assert!(
            fs::read_to_string(&path).unwrap_or_default() == text,
            "{} is not current; UPDATE=1 rewrites it",
            path.display()
        );
    }
    assert_eq!(
        fs::read_dir(directory).unwrap().count(),
        own().len() + FOREIGN.len()
    );
}

#[test]
fn every_field_has_a_type_and_a_description_and_takes_no_unknown_ones() {
    for crd in own() {
        for (path, schema) in places(&crd) {
            let place = format!("{} {path}", crd["metadata"]["name"]);
            assert!(
                schema["type"].is_string(),
                "{place}: use a type with one JSON form"
            );
            assert!(
                path.ends_with("[]") || schema["description"].is_string(),
                "{place}"
            );
            assert!(
                schema["x-kubernetes-preserve-unknown-fields"].is_null(),
                "{place}"
            );
        }
    }
}

#[test]
fn what_the_released_crds_accepted_is_still_accepted() {
    let (own, mut compared) = (own(), 0);
    let recorded = |version| {
        fs::read_dir(in_repository(&format!("integration/older/{version}/crds"))).unwrap()
    };
    for file in ["0.1.1", "0.2.0", "0.3.0"].into_iter().flat_map(recorded) {
        let released: Value =
            serde_saphyr::from_str(&fs::read_to_string(file.unwrap().path()).unwrap()).unwrap();
        let today = own
            .iter()
            .find(|crd| crd["metadata"] == released["metadata"])
            .unwrap();
        for part in [
            "/group",
            "/scope",
            "/names",
            "/versions/0/name",
            "/versions/0/storage",
            "/versions/0/subresources",
            "/versions/0/additionalPrinterColumns",
        ] {
            assert_eq!(
                today["spec"].pointer(part),
                released["spec"].pointer(part),
                "{part}"
            );
        }
        let today = places(today);
        for (path, released) in places(&released) {
            let rules = |schema: &Value| {
                let mut rules = schema.as_object().unwrap().clone();
                rules.retain(|keyword, _| {
                    !["description", "properties", "items", "additionalProperties"]
                        .contains(&&**keyword)
                });
                rules
            };
            let mut expected = rules(released);
            // This accepts more than before: a peer that dials in has no endpoints.
            if path.ends_with(".spec.endpoints") {
                expected.remove("minItems");
            }
            assert_eq!(
                today.get(&path).copied().map(rules),
                Some(expected),
                "{path}"
            );
            compared += 1;
        }
    }
    assert!(compared > 40, "{compared}");
}

#[test]
fn the_foreign_crds_are_those_that_the_controller_uses() {
    fn expected<K: kube::Resource<DynamicType = ()>>() -> Value {
        json!([
            format!("{}.{}", K::plural(&()), K::group(&())),
            K::kind(&()),
            K::version(&()),
            {}
        ])
    }
    let found = FOREIGN.map(|text| {
        let crd: Value = serde_saphyr::from_str(text).unwrap();
        let (version, beta) = (&crd["spec"]["versions"][0], &crd["spec"]["versions"][1]);
        assert!(beta["name"] == "v1beta1" && beta["schema"] == version["schema"]);
        assert!(version["schema"]["openAPIV3Schema"]["properties"]["status"].is_object());
        json!([
            crd["metadata"]["name"],
            crd["spec"]["names"]["kind"],
            version["name"],
            version["subresources"]["status"]
        ])
    });
    assert_eq!(
        found,
        [expected::<ServiceExport>(), expected::<ServiceImport>()]
    );
}

//! Counts how many policies of a directory load on this kernel.

use std::fs;
use std::path::{Path, PathBuf};

use clustermesh_api::manifest::TracingPolicyManifest;
use clustermesh_api::runtime::Pod;
use clustermesh_runtime_core::local::{Edit, LocalPolicies};
use clustermesh_runtime_core::table::Plan;

use super::sandbox::{Sandbox, check_verifier_steps};

/// Returns the YAML files that have a TracingPolicy's `apiVersion`.
fn find(path: &Path) -> Vec<(PathBuf, String)> {
    if let Ok(entries) = fs::read_dir(path) {
        return entries
            .flat_map(|entry| find(&entry.unwrap().path()))
            .collect();
    }
    let is_yaml = path
        .extension()
        .is_some_and(|of| of == "yaml" || of == "yml");
    let text = is_yaml.then(|| fs::read_to_string(path).unwrap());
    let text = text.filter(|text| text.contains("cilium.io/v1alpha1"));
    Vec::from_iter(text.map(|text| (path.to_owned(), text)))
}

/// Reads a file as `tetra tracingpolicy add` does.
fn read(text: &str) -> Result<TracingPolicyManifest, String> {
    let mut local = LocalPolicies::default();
    let added = local.edit(Edit::Add(text.to_owned()), &[]);
    added.map_err(|error| error.to_string())?;
    Ok(local.enabled().next().unwrap().clone())
}

/// Without a pod that a policy selects, its programs would not be attached.
fn selected_pod(manifest: &TracingPolicyManifest) -> Pod {
    let selector = manifest.spec.pod_selector.clone().unwrap_or_default();
    Pod {
        namespace: manifest.metadata.namespace.clone(),
        labels: selector.match_labels,
        ..Pod::default()
    }
}

#[test]
#[ignore = "needs a directory in POLICIES; run by `make count-policies`"]
fn count_the_policies_that_load() {
    let root = PathBuf::from(std::env::var_os("POLICIES").unwrap());
    let mut files = find(&root);
    files.sort();
    assert!(!files.is_empty(), "{} has no policies", root.display());
    let checked = Vec::from_iter(files.iter().map(|(_, text)| read(text)));
    let manifests = Vec::from_iter(checked.iter().flatten());
    let pods = Vec::from_iter(manifests.iter().map(|manifest| selected_pod(manifest)));
    let mut sandbox = Sandbox::new();
    let mut loaded = sandbox.attach(&manifests, &pods).into_iter();
    let mut states = Vec::new();
    for ((path, _), manifest) in files.iter().zip(&checked) {
        let state = manifest.clone().and_then(|_| {
            let loaded = loaded.next().unwrap();
            let plan = Plan::new(Vec::from_iter(loaded.policy.clone()));
            if !pods.iter().any(|pod| loaded.selects(pod)) {
                return Err("this test has no pod for its podSelector".to_owned());
            }
            if !plan.left_out.is_empty() {
                return Err("it does not fit into a pod's tables".to_owned());
            }
            sandbox.datapath().add_table(&plan).unwrap();
            Ok(loaded.state())
        });
        let state = state.unwrap_or_else(|error| format!("refused: {error}"));
        let name = path.strip_prefix(&root).unwrap().display();
        println!("{name}: {}", state.lines().next().unwrap());
        states.push(state);
    }
    let [exact, approximate] = ["exact", "approximate"].map(|kind| {
        states
            .iter()
            .filter(|state| state.starts_with(kind))
            .count()
    });
    println!(
        "{} of {} policies load: {exact} exact, {approximate} approximate",
        exact + approximate,
        states.len()
    );
    check_verifier_steps();
}

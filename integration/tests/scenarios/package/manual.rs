//! The manual: its generated pages are current, and a server accepts the manifests that it shows.

use std::path::{Path, PathBuf};

use clustermesh_integration::lab::binaries_folder;
use clustermesh_integration::lab::host::run;
use clustermesh_integration::scenario::one_cluster;
use tokio::process::Command;

/// The first is cert-manager's. Only Kubernetes and the controller read the others, and its own tests take most of them from the guides.
const ONLY_IN_KUBERNETES: [&str; 9] = [
    "Certificate",
    "DaemonSet",
    "Deployment",
    "EndpointSlice",
    "Gateway",
    "HTTPRoute",
    "Ingress",
    "Namespace",
    "ServiceExport",
];

fn top() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap()
}

/// `UPDATE=1` writes the pages.
#[tokio::test]
async fn the_reference_pages_are_current() {
    let mut generator = Command::new(top().join("integration/reference.py"));
    generator.arg(binaries_folder().unwrap());
    generator.args(std::env::var_os("UPDATE").map(|_| "--write"));
    run(&mut generator).await.unwrap();
}

fn pages() -> Vec<PathBuf> {
    let entries = |directory: PathBuf| std::fs::read_dir(directory).unwrap();
    let sections = ["guides", "install", "operations", "reference"];
    let files = sections.map(|section| entries(top().join("docs").join(section)));
    let files = files.into_iter().flatten();
    files.map(|file| file.unwrap().path()).collect()
}

/// The whole objects in a page's YAML blocks. Excerpts of objects have no `kind`.
fn manifests(page: &str) -> Vec<String> {
    let mut found = Vec::new();
    for block in page.split("```yaml\n").skip(1) {
        let block = block.split("```").next().unwrap();
        // A block in a list is indented as far as its closing fence.
        let indent = block.rsplit('\n').next().unwrap();
        let lines = block.lines();
        let lines = lines.map(|line| line.trim_prefix(indent));
        let block = Vec::from_iter(lines).join("\n");
        found.extend(block.split("\n---\n").map(str::to_owned));
    }
    found.retain(|object| {
        let kind = object.lines().find_map(|line| line.strip_prefix("kind: "));
        kind.is_some_and(|kind| !ONLY_IN_KUBERNETES.contains(&kind))
    });
    found
}

#[tokio::test(flavor = "multi_thread")]
async fn the_manifests_of_the_guides_are_accepted_and_enforced_in_full() {
    let lab = one_cluster(0).await.unwrap();
    let cluster = lab.cluster(0);
    let pair = rcgen::generate_simple_self_signed(["shop.example".to_owned()]).unwrap();
    let indented = |pem: String| pem.trim_end().replace('\n', "\n    ");
    let chain = indented(pair.cert.pem());
    let key = indented(pair.signing_key.serialize_pem());
    let file = lab.folder().join("manifest.yaml");
    let mut applied = 0;
    for page in pages() {
        for manifest in manifests(&std::fs::read_to_string(&page).unwrap()) {
            // The reader puts in their own keys and their cluster's name.
            let manifest = manifest
                .replace("-----BEGIN CERTIFICATE-----\n    ...", &chain)
                .replace("-----BEGIN PRIVATE KEY-----\n    ...", &key)
                .replace("{name: b}", &format!("{{name: {}}}", cluster.name()));
            std::fs::write(&file, &manifest).unwrap();
            let arguments = ["apply", "-f", file.to_str().unwrap()];
            let output = cluster.try_cli(&arguments).await.unwrap();
            let said = String::from_utf8_lossy(&output.stderr);
            assert!(
                output.status.success() && !said.contains("not supported"),
                "{}: {said}\n{manifest}",
                page.display()
            );
            applied += 1;
        }
    }
    assert!(applied >= 18, "only {applied} manifests were found");
    lab.remove().await;
}

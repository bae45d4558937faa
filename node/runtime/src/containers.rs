//! Reads a container's name and image from its OCI bundle, which exists before its first process.

use std::fs::File;
use std::io::{BufReader, Read as _};
use std::path::Path;

use clustermesh_api::tetragon::{Container, Image};
use serde_json::Value;

/// Limit of a `config.json`.
const CONFIG_BYTES_MAX: u64 = 4 << 20;
/// Kubernetes' name of each container runtime, and the parts of the bundle's path before and after the ID.
const BUNDLES: [(&str, &str, &str); 4] = [
    (
        "containerd",
        "containerd/io.containerd.runtime.v2.task/k8s.io",
        "",
    ),
    (
        "containerd",
        "k3s/containerd/io.containerd.runtime.v2.task/k8s.io",
        "",
    ),
    (
        "containerd",
        "k0s/containerd/io.containerd.runtime.v2.task/k8s.io",
        "",
    ),
    ("cri-o", "containers/storage/overlay-containers", "userdata"),
];
const NAME: [&str; 2] = [
    "io.kubernetes.cri.container-name",
    "io.kubernetes.container.name",
];
const IMAGE: [&str; 2] = [
    "io.kubernetes.cri.image-name",
    "io.kubernetes.cri-o.ImageName",
];

/// Without a bundle below `host_run`, the container has only its ID.
pub fn describe(host_run: &Path, id: &str) -> Container {
    let found = BUNDLES.iter().find_map(|(runtime, before, after)| {
        let file = File::open(
            host_run
                .join(before)
                .join(id)
                .join(after)
                .join("config.json"),
        )
        .ok()?;
        // The runtime writes it right before it starts the container.
        let written = file.metadata().and_then(|of| of.modified()).ok();
        let config: Value =
            serde_json::from_reader(BufReader::new(file.take(CONFIG_BYTES_MAX))).ok()?;
        // A pod's own annotations may have the other runtime's keys.
        let own = usize::from(*runtime == "cri-o");
        let annotation =
            |keys: [&str; 2]| Some(config["annotations"][keys[own]].as_str()?.to_owned());
        Some(Container {
            id: format!("{runtime}://{id}"),
            name: annotation(NAME).unwrap_or_default(),
            image: annotation(IMAGE).map(|name| Image {
                id: String::new(),
                name,
            }),
            start_time: written.map(Into::into),
            ..Container::default()
        })
    });
    found.unwrap_or_else(|| Container {
        id: id.to_owned(),
        ..Container::default()
    })
}

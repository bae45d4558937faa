//! The Helm chart of `deploy/kubernetes/chart` without Helm, for users of kubectl.

mod template;
mod values;

use anyhow::Result;
use clustermesh_process::release::{Stamp, VERSION};

/// All files of the chart, with their paths in it. `clustermesh install` gives them to Helm.
pub const FILES: &[(&str, &str)] = include!(concat!(env!("OUT_DIR"), "/chart.rs"));
/// The repository in `values.yaml`. No registry serves it, so the nodes must have the image.
pub(crate) const LOCAL_REPOSITORY: &str = "clustermesh";
/// Values of the chart when none are given.
const VALUES: &str = include_str!("../../../../deploy/kubernetes/chart/values.yaml");
/// In the order in which they are applied. `renamed.yaml` and `check.yaml` only guard upgrades by Helm.
const TEMPLATES: &[&str] = &[
    include_str!("../../../../deploy/kubernetes/chart/templates/refusals.yaml"),
    include_str!("../../../../deploy/kubernetes/chart/templates/quota.yaml"),
    include_str!("../../../../deploy/kubernetes/chart/templates/rbac.yaml"),
    include_str!("../../../../deploy/kubernetes/chart/templates/users.yaml"),
    include_str!("../../../../deploy/kubernetes/chart/templates/annotations.yaml"),
    include_str!("../../../../deploy/kubernetes/chart/templates/scc.yaml"),
    include_str!("../../../../deploy/kubernetes/chart/templates/config.yaml"),
    include_str!("../../../../deploy/kubernetes/chart/templates/gateway.yaml"),
    include_str!("../../../../deploy/kubernetes/chart/templates/server.yaml"),
    include_str!("../../../../deploy/kubernetes/chart/templates/spiffe-csi.yaml"),
    include_str!("../../../../deploy/kubernetes/chart/templates/entry-point.yaml"),
    include_str!("../../../../deploy/kubernetes/chart/templates/shared-ca.yaml"),
    include_str!("../../../../deploy/kubernetes/chart/templates/uninstall.yaml"),
    include_str!("../../../../deploy/kubernetes/chart/templates/controller.yaml"),
    include_str!("../../../../deploy/kubernetes/chart/templates/dns.yaml"),
    include_str!("../../../../deploy/kubernetes/chart/templates/node.yaml"),
    include_str!("../../../../deploy/kubernetes/chart/templates/connector.yaml"),
    include_str!("../../../../deploy/kubernetes/chart/templates/bgp.yaml"),
    include_str!("../../../../deploy/kubernetes/chart/templates/proxy.yaml"),
    include_str!("../../../../deploy/kubernetes/chart/templates/resolver.yaml"),
    include_str!("../../../../deploy/kubernetes/chart/templates/forwarder.yaml"),
    include_str!("../../../../deploy/kubernetes/chart/templates/wireguard.yaml"),
    include_str!("../../../../deploy/kubernetes/chart/templates/runtime.yaml"),
    include_str!("../../../../deploy/kubernetes/chart/templates/ui.yaml"),
    include_str!("../../../../deploy/kubernetes/chart/templates/access.yaml"),
    include_str!("../../../../deploy/kubernetes/chart/templates/metrics.yaml"),
    include_str!("../../../../deploy/kubernetes/chart/templates/alerts.yaml"),
];

/// The default image of a program with this stamp.
pub(crate) fn image(stamp: Stamp) -> String {
    let repository = stamp.image_repository.unwrap_or(LOCAL_REPOSITORY);
    format!("{repository}:{VERSION}")
}

/// A file of the chart, with the image and the commit of a release.
pub(crate) fn stamped(path: &str, text: &str, stamp: Stamp) -> String {
    let line = |stamp| format!("\nimage: {}\n", image(stamp));
    match (path, stamp.commit) {
        ("values.yaml", _) => text.replace(&line(Stamp::default()), &line(stamp)),
        ("Chart.yaml", Some(commit)) => {
            format!("{text}annotations:\n  org.opencontainers.image.revision: {commit:?}\n")
        }
        _ => text.to_owned(),
    }
}

/// The manifests for `namespace`, which is among them. `given` is YAML as in `values.yaml`, `set` has `KEY=VALUE`.
///
/// # Errors
/// The chart has no such value, the values exclude each other, or the YAML cannot be read.
pub fn render(namespace: &str, given: &str, set: &[String]) -> Result<String> {
    let defaults = stamped("values.yaml", VALUES, Stamp::own());
    let values = values::merged(&defaults, given, set)?;
    // The agents' pods need rights that some clusters give by this label only.
    let mut text = format!(
        "apiVersion: v1\nkind: Namespace\nmetadata:\n  name: {namespace}\n  labels:\n    \
         pod-security.kubernetes.io/enforce: privileged\n"
    );
    for template in TEMPLATES {
        let objects = template::fill(template, &values, namespace)?;
        // A template that is switched off has none.
        if !objects.is_empty() {
            text.push_str("---\n");
            text.push_str(&objects);
        }
    }
    Ok(text)
}

#[cfg(test)]
mod combination_tests;
#[cfg(test)]
mod connector_tests;
#[cfg(test)]
mod git_tests;
#[cfg(test)]
mod probe_tests;
#[cfg(test)]
mod tests;
#[cfg(test)]
mod usual_tests;

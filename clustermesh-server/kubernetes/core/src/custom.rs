//! The kinds of manifests that Kubernetes has as custom resources, where their CRDs are installed.

use clustermesh_api::manifest::{
    ApiKind, InKubernetes, KIND_CILIUM_CLUSTERWIDE_POLICY, KIND_CILIUM_POLICY, KIND_TRACING_POLICY,
    ManifestKind,
};
use kube_core::ApiResource;

/// All of them.
pub fn kinds() -> impl Iterator<Item = &'static ApiKind> {
    let all = ManifestKind::api_kinds().map(|(_, kind)| kind);
    all.filter(|kind| {
        matches!(
            kind.kubernetes,
            InKubernetes::ForeignCrd | InKubernetes::OwnCrd(_)
        )
    })
}

/// Those that the store has as the kind `stored`.
pub fn sources(stored: &str) -> impl Iterator<Item = &'static ApiKind> {
    kinds().filter(move |kind| kind.stored_name() == stored)
}

/// Whether it is one of Tetragon's two kinds.
#[must_use]
pub fn is_tracing_policy(kind: &ApiKind) -> bool {
    kind.name.starts_with(KIND_TRACING_POLICY)
}

/// Whether it is one of Cilium's two kinds of network policies.
#[must_use]
pub fn is_cilium_policy(kind: &ApiKind) -> bool {
    [KIND_CILIUM_POLICY, KIND_CILIUM_CLUSTERWIDE_POLICY].contains(&kind.name)
}

/// Names the kind that a manifest was written as, where several are stored as one. Cilium's egress policies lack it.
pub const SOURCE_ANNOTATION: &str = "clustermesh.io/source-kind";

/// The resource under which the API server has a kind.
#[must_use]
pub fn resource(kind: &ApiKind) -> ApiResource {
    let (group, version) = kind.version.split_once('/').unwrap_or(("", kind.version));
    ApiResource {
        group: group.to_owned(),
        version: version.to_owned(),
        api_version: kind.version.to_owned(),
        kind: kind.name.to_owned(),
        plural: kind.plural.to_owned(),
    }
}

#[cfg(test)]
pub(crate) fn named(name: &str) -> &'static ApiKind {
    kinds().find(|kind| kind.name == name).unwrap()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn tracing_policies_are_read_only_with_runtime_security() {
        let tracing = Vec::from_iter(kinds().filter(|kind| is_tracing_policy(kind)));
        assert_eq!(tracing.len(), 2);
        for is_on in [false, true] {
            let set = [format!("runtime.enabled={is_on}")];
            let text = clustermesh_kubernetes_admin::chart::render("mesh", "", &set).unwrap();
            assert_eq!(text.contains("--tracing-policies"), is_on);
            for kind in &tracing {
                assert_eq!(text.contains(kind.plural), is_on);
            }
        }
    }

    #[test]
    fn the_chart_lets_the_controller_watch_every_kind() {
        let set = ["runtime.enabled=true".to_owned()];
        let text = clustermesh_kubernetes_admin::chart::render("mesh", "", &set).unwrap();
        let mut objects = text
            .split("\n---\n")
            .map(|document| serde_saphyr::from_str::<Value>(document).unwrap());
        let role = objects
            .find(|object| {
                object["kind"] == "ClusterRole"
                    && object["metadata"]["name"] == "clustermesh-controller"
            })
            .unwrap();
        for ApiResource { group, plural, .. } in kinds().map(resource) {
            let wanted = [
                ("apiGroups", &*group),
                ("resources", &*plural),
                ("verbs", "list"),
                ("verbs", "watch"),
            ];
            let grants = |rule: &Value| {
                wanted
                    .iter()
                    .all(|(list, word)| rule[list].as_array().unwrap().contains(&json!(word)))
            };
            assert!(
                role["rules"].as_array().unwrap().iter().any(grants),
                "add {plural} of {group} to the ClusterRole clustermesh-controller in templates/rbac.yaml"
            );
        }
    }
}

//! Recognises the pods whose connections Istio or Linkerd redirects. Their proxies route by a Service's VIP.

use std::collections::BTreeMap;

use clustermesh_api::manifest::{SOCKET_LB_ANNOTATION, WorkloadManifest};
use k8s_openapi::api::core::v1::PodSpec;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use crate::labels::Labels;

/// Annotations that the injectors write.
const INJECTED: [&str; 2] = ["sidecar.istio.io/status", "linkerd.io/proxy-version"];
/// Their containers. Native sidecars are init containers.
const CONTAINERS: [&str; 2] = ["istio-proxy", "linkerd-proxy"];
/// Istio's CNI plugin sets this to `enabled`, but only once the pod has its network.
const AMBIENT_REDIRECTION: &str = "ambient.istio.io/redirection";
/// The label that asks for ambient mode, of a pod or else of its namespace.
const DATAPLANE_MODE: &str = "istio.io/dataplane-mode";
/// Marks a redirected pod until its namespace is known. The store never gets it.
const REDIRECTED: &str = "clustermesh.io/redirected";

/// The annotations that [`resolve`] needs of a pod.
pub(super) fn of_pod(metadata: &ObjectMeta, spec: &PodSpec) -> BTreeMap<String, String> {
    let annotation = |name: &str| metadata.annotations.as_ref()?.get(name);
    let mut containers = spec
        .init_containers
        .iter()
        .flatten()
        .chain(&spec.containers);
    let is_redirected = INJECTED.iter().any(|name| annotation(name).is_some())
        || containers.any(|container| CONTAINERS.contains(&container.name.as_str()))
        || annotation(AMBIENT_REDIRECTION).is_some_and(|state| state == "enabled");
    let own = annotation(SOCKET_LB_ANNOTATION);
    let own = own.map(|value| (SOCKET_LB_ANNOTATION.to_owned(), value.clone()));
    let redirected = is_redirected.then(|| (REDIRECTED.to_owned(), String::new()));
    own.into_iter().chain(redirected).collect()
}

/// Leaves the annotation that the Workload gets. An invalid value counts as none, or the pod could not start.
pub(super) fn resolve(pod: &mut WorkloadManifest, namespace: &Labels) {
    let own = pod.socket_lb().unwrap_or_default();
    let (labels, annotations) = (&pod.metadata.labels, &mut pod.metadata.annotations);
    let modes = [labels, namespace].map(|of| of.get(DATAPLANE_MODE).map(String::as_str));
    let is_ambient = modes[0] != Some("none") && modes.contains(&Some("ambient"));
    let is_redirected = annotations.remove(REDIRECTED).is_some() || is_ambient;
    annotations.remove(SOCKET_LB_ANNOTATION);
    if !own.unwrap_or(!is_redirected) {
        annotations.insert(SOCKET_LB_ANNOTATION.to_owned(), false.to_string());
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::Pod;
    use serde_json::json;

    use super::*;
    use crate::translate::{in_namespace, workload};

    #[test]
    fn pods_of_istio_and_linkerd_keep_their_vips_unless_they_say_otherwise() {
        let status = r#"{"initContainers":["istio-init"],"containers":["istio-proxy"]}"#;
        let annotated = |all| json!({"annotations": all});
        let in_mode = |mode| json!({"labels": {DATAPLANE_MODE: mode}});
        let own = |value| annotated(json!({SOCKET_LB_ANNOTATION: value}));
        let none = || json!({});
        for (mut metadata, init, namespace, has_sidecar) in [
            (none(), "migrate", "none", false),
            (
                annotated(json!({"sidecar.istio.io/status": status})),
                "",
                "",
                true,
            ),
            (
                annotated(json!({"linkerd.io/proxy-version": "edge-25.1.1"})),
                "",
                "",
                true,
            ),
            // It only asks for injection, which has not happened.
            (
                annotated(json!({"linkerd.io/inject": "enabled"})),
                "",
                "",
                false,
            ),
            (none(), "istio-proxy", "", true),
            (none(), "linkerd-proxy", "", true),
            (none(), "", "ambient", true),
            (in_mode("ambient"), "", "", true),
            (in_mode("none"), "", "ambient", false),
            (
                annotated(json!({AMBIENT_REDIRECTION: "enabled"})),
                "",
                "",
                true,
            ),
            (own("false"), "", "", true),
            (own("true"), "istio-proxy", "ambient", false),
            (own("no"), "", "", false),
            (own("no"), "", "ambient", true),
        ] {
            let case = format!("{metadata} {init} {namespace}");
            (metadata["name"], metadata["namespace"]) = (json!("cart-0"), json!("shop"));
            let spec = json!({"nodeName": "n1", "initContainers": [{"name": init}], "containers": [{"name": "cart"}]});
            let pod: Pod =
                serde_json::from_value(json!({"metadata": metadata, "spec": spec})).unwrap();
            let labels = Labels::from([(DATAPLANE_MODE.to_owned(), namespace.to_owned())]);
            let manifest = in_namespace(workload(pod).unwrap(), &labels, None).unwrap();
            let wanted = has_sidecar.then(|| (SOCKET_LB_ANNOTATION.to_owned(), "false".to_owned()));
            assert_eq!(
                manifest.metadata().annotations,
                BTreeMap::from_iter(wanted),
                "{case}"
            );
        }
    }
}

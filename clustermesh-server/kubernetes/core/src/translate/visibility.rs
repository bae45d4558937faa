//! The annotation for L7 visibility, of a pod or else of its namespace.

use std::collections::BTreeMap;

use clustermesh_api::manifest::{AnnotationError, VISIBILITY_ANNOTATION, Visibility};
use k8s_openapi::api::core::v1::PodSpec;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

type Annotations = BTreeMap<String, String>;

/// Keeps a pod's unnamed TCP ports until its namespace is known. Named ones are labels. The store never gets it.
const PORTS: &str = "clustermesh.io/container-ports";

/// The annotation's value.
#[must_use]
pub fn value(metadata: &ObjectMeta) -> Option<String> {
    let annotations = metadata.annotations.as_ref()?;
    annotations.get(VISIBILITY_ANNOTATION).cloned()
}

/// The annotations that [`resolve`] needs of a pod.
pub(super) fn of_pod(metadata: &ObjectMeta, spec: &PodSpec) -> Annotations {
    let ports = spec
        .containers
        .iter()
        .flat_map(|of| of.ports.iter().flatten());
    let ports: Vec<String> = ports
        .filter(|port| port.name.is_none() && port.protocol.as_deref().is_none_or(|of| of == "TCP"))
        .map(|port| port.container_port.to_string())
        .collect();
    let ports = (!ports.is_empty()).then(|| (PORTS.to_owned(), ports.join(",")));
    let own = value(metadata).map(|value| (VISIBILITY_ANNOTATION.to_owned(), value));
    ports.into_iter().chain(own).collect()
}

/// Reads the value that counts for a pod.
///
/// # Errors
/// It is invalid.
pub fn chosen(pod: &Annotations, namespace: Option<&str>) -> Result<Visibility, AnnotationError> {
    let own = pod.get(VISIBILITY_ANNOTATION).map(String::as_str);
    Visibility::parse(own.or(namespace).unwrap_or_default())
}

/// Leaves the annotation that the Workload gets. An invalid value counts as none, or the pod could not start.
pub(super) fn resolve(pod: &mut Annotations, namespace: Option<&str>) {
    let mut visibility = chosen(pod, namespace).unwrap_or_default();
    let ports = pod.remove(PORTS).unwrap_or_default();
    visibility.declare(ports.split(',').filter_map(|port| port.parse().ok()));
    pod.remove(VISIBILITY_ANNOTATION);
    if visibility != Visibility::default() {
        pod.insert(VISIBILITY_ANNOTATION.to_owned(), visibility.to_string());
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::Pod;
    use serde_json::json;

    use super::*;
    use crate::labels::Labels;
    use crate::translate::{in_namespace, workload};

    #[test]
    fn the_pod_overrides_its_namespace_and_a_mistake_stops_no_pod() {
        for (own, namespace, expected) in [
            (None, None, None),
            (None, Some("true"), Some("http,dns,7070")),
            (Some("false"), Some("true"), None),
            (Some("81"), Some("true"), Some("81")),
            (Some("yes"), Some("true"), None),
            (None, Some("yes"), None),
        ] {
            let annotations = own.map(|own| json!({VISIBILITY_ANNOTATION: own}));
            let ports = json!([{"containerPort": 7070}, {"containerPort": 5432}, {"containerPort": 7071, "protocol": "UDP"}]);
            let pod: Pod = serde_json::from_value(json!({
                "metadata": {"name": "cart-0", "namespace": "shop", "annotations": annotations},
                "spec": {"nodeName": "n1", "containers": [{"name": "cart", "ports": ports}]},
            }))
            .unwrap();
            let manifest = in_namespace(workload(pod).unwrap(), &Labels::new(), namespace).unwrap();
            let expected =
                expected.map(|value| (VISIBILITY_ANNOTATION.to_owned(), value.to_owned()));
            assert_eq!(
                manifest.metadata().annotations,
                Annotations::from_iter(expected)
            );
        }
    }
}

//! Cilium's annotation that keeps a namespace's Services and pods in their cluster.

use std::collections::BTreeMap;

use clustermesh_api::manifest::{CLUSTERS_ANNOTATION, GLOBAL_ANNOTATION};
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

const ANNOTATION: &str = "clustermesh.cilium.io/global";
/// The reason, for events and conditions.
pub const CAUSE: &str = "its namespace has the annotation clustermesh.cilium.io/global, with another value than \"true\"";

/// As in Cilium, a namespace is global by default, and every value but `true` makes it local.
#[must_use]
pub fn is_local(namespace: &ObjectMeta) -> bool {
    let annotations = namespace.annotations.as_ref();
    let value = annotations.and_then(|all| all.get(ANNOTATION));
    value.is_some_and(|value| !value.eq_ignore_ascii_case("true"))
}

/// Makes the labels of a namespace say whether it is local. Its pods then get [`clustermesh_api::records::LOCAL_LABEL`].
pub fn mark(labels: &mut BTreeMap<String, String>, is_local: bool) {
    match is_local {
        true => labels.insert(ANNOTATION.to_owned(), "false".to_owned()),
        false => labels.remove(ANNOTATION),
    };
}

/// A global Service as it counts in a local namespace.
#[must_use]
pub fn confined(service: &Service) -> Service {
    let mut service = service.clone();
    let annotations = service.metadata.annotations.get_or_insert_default();
    annotations.insert(GLOBAL_ANNOTATION.to_owned(), "false".to_owned());
    annotations.remove(CLUSTERS_ANNOTATION);
    service
}

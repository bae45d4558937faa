//! Keeps the annotations of a global or exported Service in force while an edit of them is refused. Its ports and backends
//! still follow Kubernetes.

use bytes::Bytes;
use clustermesh_api::manifest::{
    CLUSTERS_ANNOTATION, FAILOVER_ANNOTATION, KIND_SERVICE, Manifest, REFUSED_ANNOTATION,
    ServiceAnnotations, ServiceManifest,
};
use k8s_openapi::api::core::v1::Service;

use super::{Key, Objects};
use crate::translate::multicluster::{exported, is_by_export, leave_local};
use crate::translate::{self, LeftOut};

/// A cause quotes the refused value, which may be as long as Kubernetes allows.
const CAUSE_CHARACTERS_MAX: usize = 500;

impl Objects {
    /// Translates the Service with the annotations of its `stored` manifest, and notes the cause for the server's condition.
    /// `None`: the annotations are not at fault, or the Service is no longer meant for other clusters.
    pub(super) fn with_stored_annotations(
        &self,
        key: &Key,
        stored: Option<&Bytes>,
        cause: &LeftOut,
    ) -> Option<Bytes> {
        let (name, stored) = (&key.name(), stored.filter(|_| key.kind == KIND_SERVICE)?);
        if self.connectors.is_some() || self.local_namespaces.contains(&name.0) {
            return None;
        }
        let (edited, before) = (
            self.services.get(name)?,
            ServiceManifest::decode(stored).ok()?,
        );
        let (service, backends) = (annotated_as(edited, &before)?, self.backends(name));
        let ServiceAnnotations { global, shared, .. } = before.service_annotations();
        let written = edited.metadata.annotations.clone().unwrap_or_default();
        let mut manifest = if is_by_export(stored) {
            let mut manifest = exported(&service, self.export_of(name)?, &backends).ok()?;
            if !global {
                leave_local(&mut manifest);
            }
            manifest
        } else if global && !(shared && ServiceAnnotations::end_sharing(&written)) {
            translate::service(&service, &backends).ok()?
        } else {
            return None;
        };
        if let Manifest::Service(service) = &mut manifest {
            let cause = format!("{:.CAUSE_CHARACTERS_MAX$}", cause.to_string());
            let annotations = &mut service.metadata.annotations;
            annotations.insert(REFUSED_ANNOTATION.to_owned(), cause);
        }
        Some(manifest.to_json())
    }
}

fn annotated_as(edited: &Service, before: &ServiceManifest) -> Option<Service> {
    let mut service = translate::ordinary(edited);
    let annotations = service.metadata.annotations.get_or_insert_default();
    let earlier = before.metadata.annotations.clone().into_iter();
    annotations.extend(earlier.filter(|(key, _)| translate::is_for_mesh(key)));
    for (key, text) in [
        (
            CLUSTERS_ANNOTATION,
            serde_json::to_string(&before.spec.clusters),
        ),
        (
            FAILOVER_ANNOTATION,
            serde_json::to_string(&before.spec.failover),
        ),
    ] {
        annotations.insert(key.to_owned(), text.ok()?);
    }
    Some(service)
}

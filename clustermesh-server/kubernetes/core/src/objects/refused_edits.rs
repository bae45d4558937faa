//! Keeps the annotations of a global or exported Service in force while an edit of them is refused. Its ports and backends
//! still follow Kubernetes.

use bytes::Bytes;
use clustermesh_api::manifest::{
    CLUSTERS_ANNOTATION, FAILOVER_ANNOTATION, KIND_SERVICE, Manifest, REFUSED_ANNOTATION,
    SHARED_ANNOTATION, ServiceAnnotations, ServiceManifest,
};
use k8s_openapi::api::core::v1::Service;

use super::{Key, Name, Objects};
use crate::multicluster::api::import_of;
use crate::translate::multicluster::{EXPORTED_LABEL, IMPORTED_LABEL, exported, leave_local};
use crate::translate::{self, LeftOut};

/// A cause quotes the refused value, which may be as long as Kubernetes allows.
const CAUSE_CHARACTERS_MAX: usize = 500;

type Translation = Option<Result<Manifest, LeftOut>>;

impl Objects {
    /// Translates a Service with the annotations of its `stored` manifest, and returns why its own are refused.
    /// `None`: the annotations are not at fault, or the Service is no longer meant for other clusters.
    pub(super) fn with_stored_annotations(
        &self,
        key: &Key,
        stored: Option<&Bytes>,
    ) -> Option<(Bytes, LeftOut)> {
        let stored = stored.filter(|_| key.kind == KIND_SERVICE)?;
        if self.connectors.is_some() || self.local_namespaces.contains(&key.namespace) {
            return None;
        }
        let (name, before) = (key.name(), ServiceManifest::decode(stored).ok()?);
        let own = self.services.get(&name);
        let Some(edited) = own.filter(|service| import_of(service).is_none()) else {
            // An import takes its annotations from the local Service of its name.
            let (of, _) = self.import_served_by(&name)?;
            let local = self.services.get(of).filter(|_| self.is_global(of))?;
            return kept(local, &before, |local| {
                self.imported_beside(&name, Some(local))
            });
        };
        kept(edited, &before, |service| {
            self.translated_as_before(&name, service, &before)
        })
    }

    fn translated_as_before(
        &self,
        name: &Name,
        service: &Service,
        before: &ServiceManifest,
    ) -> Translation {
        let (labels, was_global) = (&before.metadata.labels, before.service_annotations().global);
        if labels.contains_key(IMPORTED_LABEL) {
            return None;
        }
        if !labels.contains_key(EXPORTED_LABEL) {
            let annotations = service.metadata.annotations.as_ref()?;
            let stays_global = was_global && !ServiceAnnotations::deny_global(annotations);
            return stays_global.then(|| translate::service(service, &self.backends(name)));
        }
        let mut manifest = exported(service, self.export_of(name)?, &self.backends(name));
        if let Ok(manifest) = &mut manifest
            && !was_global
        {
            leave_local(manifest);
        }
        Some(manifest)
    }
}

/// The manifest carries the cause, from which the server raises a condition.
fn kept(
    edited: &Service,
    before: &ServiceManifest,
    translate: impl Fn(&Service) -> Translation,
) -> Option<(Bytes, LeftOut)> {
    let cause = translate(edited)?.err()?;
    let mut manifest = translate(&annotated_as(edited, before)?)?.ok()?;
    if let Manifest::Service(service) = &mut manifest {
        let text = format!("{:.CAUSE_CHARACTERS_MAX$}", cause.to_string());
        let annotations = &mut service.metadata.annotations;
        annotations.insert(REFUSED_ANNOTATION.to_owned(), text);
    }
    Some((manifest.to_json(), cause))
}

fn annotated_as(edited: &Service, before: &ServiceManifest) -> Option<Service> {
    let mut service = translate::ordinary(edited);
    let annotations = service.metadata.annotations.get_or_insert_default();
    let earlier = before.metadata.annotations.clone().into_iter();
    annotations.extend(earlier.filter(|(key, _)| translate::is_for_mesh(key)));
    let clusters = serde_json::to_string(&before.spec.clusters).ok()?;
    annotations.insert(CLUSTERS_ANNOTATION.to_owned(), clusters);
    let failover = serde_json::to_string(&before.spec.failover).ok()?;
    annotations.insert(FAILOVER_ANNOTATION.to_owned(), failover);
    // A mistake in another annotation must not keep backends on offer that their owner has withdrawn.
    let written = edited.metadata.annotations.as_ref();
    if written.is_some_and(ServiceAnnotations::deny_sharing) {
        annotations.insert(SHARED_ANNOTATION.to_owned(), "false".to_owned());
    }
    Some(service)
}

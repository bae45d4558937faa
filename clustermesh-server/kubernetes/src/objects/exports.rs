//! Exports and imports of services. Their API may be missing, and pods do not wait for it.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use clustermesh_api::manifest::{KIND_SERVICE, Manifest, ServiceAnnotations};
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use super::{Key, Name, Objects, Watched, name_of};
use crate::multicluster::api::{ImportSpec, ServiceExport, ServiceImport, address_name, import_of};
use crate::translate::multicluster::{exported, imported, is_by_export};
use crate::translate::{self, LeftOut};

/// Exports and imports, as far as they are known.
#[derive(Debug, Default)]
pub(super) struct Exports {
    /// When each export was made, s.
    exports: BTreeMap<Name, i64>,
    /// Services of other clusters.
    imports: BTreeMap<Name, ImportSpec>,
    /// Services that stay as they are stored until exports and imports are known.
    waiting: BTreeSet<Key>,
}

impl Objects {
    /// Whether the stored service has to stay as it is: it comes from an export, and exports and imports are not known
    /// yet. The service is looked at again when they are.
    pub(super) fn lacks_exports(&mut self, key: &Key, stored: Option<&Bytes>) -> bool {
        let kinds = [ServiceExport::KIND, ServiceImport::KIND];
        let lacks_them = key.kind == KIND_SERVICE
            && !kinds.iter().all(|kind| self.listed.contains(kind))
            && stored.is_some_and(|manifest| is_by_export(manifest));
        if lacks_them {
            self.exports.waiting.insert(key.clone());
        }
        lacks_them
    }

    /// Something more was listed.
    pub(super) fn look_at_waiting(&mut self) {
        self.changed.append(&mut self.exports.waiting);
    }

    /// All imports are compared again.
    pub(super) fn touch_imports(&mut self) {
        let keys = self.exports.imports.keys();
        self.changed
            .extend(keys.map(|name| Key::new(KIND_SERVICE, name)));
    }

    /// Whether a Service is global, by its annotation or by an export.
    pub(super) fn is_global(&self, name: &Name) -> bool {
        let service = self.services.get(name);
        let annotations = service.and_then(|service| service.metadata.annotations.as_ref());
        self.exports.exports.contains_key(name)
            || annotations.is_some_and(|all| ServiceAnnotations::read(all).global)
    }

    /// Translates a service that is exported, or that only other clusters have. Returns `None` for all others.
    pub(super) fn by_export(&self, name: &Name) -> Option<Result<Manifest, LeftOut>> {
        if let Some(service) = self.services.get(name) {
            if import_of(service).is_some() {
                // The import itself is the service at these addresses.
                return Some(Err(LeftOut::KubeProxy));
            }
            let created = self.exports.exports.get(name)?;
            let service = exported(service, *created);
            return Some(translate::service(&service, &self.backends(name)));
        }
        let import = self.exports.imports.get(name)?;
        let address = (name.0.clone(), address_name(&name.1));
        imported(&name.1, import, self.services.get(&address)?)
    }

    /// A Service may have the addresses of an import.
    pub(super) fn touch_service(&mut self, name: &Name, service: &Service) {
        self.touch(KIND_SERVICE, name);
        if let Some(import) = import_of(service) {
            self.touch(KIND_SERVICE, &(name.0.clone(), import.to_owned()));
        }
    }
}

impl Watched for ServiceExport {
    const KIND: &'static str = "serviceexports";

    fn apply(self, objects: &mut Objects) {
        let (name, created) = (name_of(&self.metadata), self.created_unix_s());
        if objects.exports.exports.insert(name.clone(), created) != Some(created) {
            objects.touch(KIND_SERVICE, &name);
        }
    }

    fn remove(name: &Name, objects: &mut Objects) {
        if objects.exports.exports.remove(name).is_some() {
            objects.touch(KIND_SERVICE, name);
        }
    }

    fn names(objects: &Objects) -> Vec<Name> {
        objects.exports.exports.keys().cloned().collect()
    }

    fn meta(&self) -> &ObjectMeta {
        &self.metadata
    }
}

/// Only those of this controller: another implementation of the API serves its own.
impl Watched for ServiceImport {
    const KIND: &'static str = "serviceimports";

    fn apply(self, objects: &mut Objects) {
        let name = name_of(&self.metadata);
        if !self.is_ours() {
            Self::remove(&name, objects);
        } else if objects.exports.imports.get(&name) != Some(&self.spec) {
            objects.touch(KIND_SERVICE, &name);
            objects.exports.imports.insert(name, self.spec);
        }
    }

    fn remove(name: &Name, objects: &mut Objects) {
        if objects.exports.imports.remove(name).is_some() {
            objects.touch(KIND_SERVICE, name);
        }
    }

    fn names(objects: &Objects) -> Vec<Name> {
        objects.exports.imports.keys().cloned().collect()
    }

    fn meta(&self) -> &ObjectMeta {
        &self.metadata
    }
}

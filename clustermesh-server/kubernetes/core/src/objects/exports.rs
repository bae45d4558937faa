//! Exports and imports of services. Their API may be missing, and pods do not wait for it.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use clustermesh_api::manifest::{
    KIND_SERVICE, KIND_SERVICE_IMPORT_POLICY, Manifest, ServiceAnnotations,
};
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use super::{Key, Name, Objects, Watched, name_of};
use crate::multicluster::api::{
    ADDRESS_PREFIX, ServiceExport, ServiceImport, address_name, import_of,
};
use crate::translate::LeftOut;
use crate::translate::multicluster::{exported, imported, is_by_export, leave_local};

/// Exports and imports, as far as they are known.
#[derive(Debug, Default)]
pub(super) struct Exports {
    exports: BTreeMap<Name, ServiceExport>,
    imports: BTreeMap<Name, ServiceImport>,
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

    /// Whether a Service serves an import, while imports or exports are not listed yet.
    pub(super) fn awaits_imports(&self) -> bool {
        !(self.listed.contains(ServiceImport::KIND) && self.listed.contains(ServiceExport::KIND))
            && self
                .services
                .values()
                .any(|service| import_of(service).is_some())
    }

    /// Something more was listed.
    pub(super) fn look_at_waiting(&mut self) {
        self.changed.append(&mut self.exports.waiting);
    }

    /// All imports are compared again.
    pub(super) fn touch_imports(&mut self) {
        for name in ServiceImport::names(self) {
            self.touch_import(&name);
        }
    }

    /// Touches both services that may serve the import of this name.
    fn touch_import(&mut self, name: &Name) {
        self.touch(KIND_SERVICE, name);
        self.touch(KIND_SERVICE, &(name.0.clone(), address_name(&name.1)));
    }

    pub(super) fn export_of(&self, name: &Name) -> Option<&ServiceExport> {
        self.exports.exports.get(name)
    }

    /// Whether a Service exists, and has the global annotation or an export.
    pub(super) fn asks_for_peers(&self, name: &Name) -> bool {
        let service = self.services.get(name);
        service
            .is_some_and(|service| is_annotated(service) || self.exports.exports.contains_key(name))
    }

    /// Whether only its namespace keeps a Service from being global or exported.
    pub(super) fn is_confined(&self, name: &Name) -> bool {
        self.local_namespaces.contains(&name.0) && self.asks_for_peers(name)
    }

    /// Whether a Service is global or exported.
    pub(super) fn is_global(&self, name: &Name) -> bool {
        self.asks_for_peers(name) && !self.local_namespaces.contains(&name.0)
    }

    /// Touches all Services and imports of a namespace.
    pub(super) fn touch_services_in(&mut self, namespace: &str) {
        let first = (namespace.to_owned(), String::new());
        let is_within = |name: &&Name| name.0 == namespace;
        let services = self.services.range(first.clone()..).map(|(name, _)| name);
        let imports = self.exports.imports.range(first..).map(|(name, _)| name);
        let names = services
            .take_while(is_within)
            .chain(imports.take_while(is_within));
        self.changed
            .extend(names.map(|name| Key::new(KIND_SERVICE, name)));
    }

    /// Translates a service that is exported, or that serves an import. Returns `None` for all others.
    ///
    /// An import's service has the import's name. Beside a local Service, it has the name of the Service with its addresses.
    pub(super) fn by_export(&self, name: &Name) -> Option<Result<Manifest, LeftOut>> {
        let service = self.services.get(name);
        if self.local_namespaces.contains(&name.0) {
            return service.and_then(import_of).map(|_| Err(LeftOut::KubeProxy));
        }
        if let Some(service) = service.filter(|service| import_of(service).is_none()) {
            let export = self.export_of(name)?;
            // The export's conditions tell of an error. The Service goes on as without the export.
            let mut manifest = exported(service, export, &self.backends(name)).ok()?;
            if !is_annotated(service) {
                leave_local(&mut manifest);
            }
            return Some(Ok(manifest));
        }
        let of = self.import_served_by(name).map(|(of, _)| of);
        let local = of
            .filter(|of| self.is_global(of))
            .and_then(|of| self.services.get(of));
        let served = self.imported_beside(name, local);
        served.or_else(|| service.map(|_| Err(LeftOut::KubeProxy)))
    }

    /// Translates the import that the service `name` serves, with the annotations of `local`.
    pub(super) fn imported_beside(
        &self,
        name: &Name,
        local: Option<&Service>,
    ) -> Option<Result<Manifest, LeftOut>> {
        let (of, import) = self.import_served_by(name)?;
        let address = self.services.get(&(of.0.clone(), address_name(&of.1)));
        let address = address.filter(|service| import_of(service).is_some());
        imported(&name.1, import, address, local)
    }

    pub(super) fn import_served_by(&self, name: &Name) -> Option<(&Name, &ServiceImport)> {
        let imports = &self.exports.imports;
        let beside_local = || {
            let all = imports.range((name.0.clone(), String::new())..);
            all.take_while(|(of, _)| of.0 == name.0)
                .find(|(of, _)| self.services.contains_key(*of) && address_name(&of.1) == name.1)
        };
        let found = name.1.starts_with(ADDRESS_PREFIX).then(beside_local);
        found.flatten().or_else(|| imports.get_key_value(name))
    }

    /// A Service may have the name or the addresses of an import.
    pub(super) fn touch_service(&mut self, name: &Name, service: &Service) {
        self.touch(KIND_SERVICE, name);
        let import = import_of(service).map_or_else(|| name.1.clone(), str::to_owned);
        let import = (name.0.clone(), import);
        if self.exports.imports.contains_key(&import) {
            self.touch_import(&import);
        }
    }
}

fn is_annotated(service: &Service) -> bool {
    let annotations = service.metadata.annotations.as_ref();
    annotations.is_some_and(|all| ServiceAnnotations::read(all).global)
}

/// A new Service takes its name from the service of an import, which moves on with its addresses. Those must be free by then.
pub(super) fn order(manifests: &mut [(Key, Bytes)]) {
    manifests
        .sort_by_key(|(key, _)| key.kind == KIND_SERVICE && key.name.starts_with(ADDRESS_PREFIX));
    // A Service must not begin with backends that a policy is about to exclude.
    manifests.sort_by_key(|(key, _)| key.kind != KIND_SERVICE_IMPORT_POLICY);
}

impl Watched for ServiceExport {
    const KIND: &'static str = "serviceexports";

    fn apply(mut self, objects: &mut Objects) {
        self.metadata.managed_fields = None;
        let name = name_of(&self.metadata);
        objects.touch_import(&name);
        objects.exports.exports.insert(name, self);
    }

    fn remove(name: &Name, objects: &mut Objects) {
        if objects.exports.exports.remove(name).is_some() {
            objects.touch_import(name);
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

    fn apply(mut self, objects: &mut Objects) {
        self.metadata.managed_fields = None;
        let name = name_of(&self.metadata);
        if self.is_ours() {
            objects.touch_import(&name);
            objects.exports.imports.insert(name, self);
        } else {
            Self::remove(&name, objects);
        }
    }

    fn remove(name: &Name, objects: &mut Objects) {
        if objects.exports.imports.remove(name).is_some() {
            objects.touch_import(name);
        }
    }

    fn names(objects: &Objects) -> Vec<Name> {
        objects.exports.imports.keys().cloned().collect()
    }

    fn meta(&self) -> &ObjectMeta {
        &self.metadata
    }
}

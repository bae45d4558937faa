//! Services that serve a ServiceImport beside a local Service of the import's name.
//!
//! Slices belong to the exported name. The importing service holds copies of them, so that all else treats it as any service.

use super::{ServiceId, Services};
use crate::records::{ServiceDeclaration, ServiceName};

impl Services {
    /// Follows a change of the service's declaration.
    pub(super) fn link_import(&mut self, id: ServiceId) {
        let Some(service) = self.list.get(&id) else {
            return;
        };
        let declaration = service.declaration.as_deref();
        let exported = declaration.and_then(|of| exported_name(&service.name, of));
        let links = self.importers.len();
        self.importers.retain(|_, importer| *importer != id);
        if let Some(name) = exported {
            let from = self.by_name.get(&name).copied();
            self.importers.insert(name, id);
            self.copy_origins(from, id);
        } else if self.importers.len() < links {
            self.copy_origins(None, id);
        }
    }

    /// Follows a change of the service's backends.
    pub(super) fn update_importer(&mut self, id: ServiceId) {
        let service = self.list.get(&id);
        if let Some(&importer) = service.and_then(|of| self.importers.get(&of.name)) {
            self.copy_origins(Some(id), importer);
        }
    }

    fn copy_origins(&mut self, from: Option<ServiceId>, to: ServiceId) {
        let origins = |id: Option<ServiceId>| {
            let service = id.and_then(|id| self.list.get(&id));
            service.map_or(&[][..], |of| of.origins.as_slice())
        };
        let (wanted, held) = (origins(from), origins(Some(to)));
        let gone = held.iter().filter(|old| {
            let mut wanted = wanted.iter();
            !wanted.any(|new| new.source == old.source && new.part == old.part)
        });
        let gone = gone.map(|old| (old.source, old.part.clone(), None));
        let copies = wanted.iter();
        let copies = copies.map(|new| (new.source, new.part.clone(), Some(new.groups.to_vec())));
        for (source, part, groups) in gone.chain(copies).collect::<Vec<_>>() {
            self.set_origin(to, source, part, groups);
        }
    }
}

/// The name whose backends a service takes, if that is not its own.
fn exported_name(name: &ServiceName, declaration: &ServiceDeclaration) -> Option<ServiceName> {
    let exported = declaration.import.as_ref()?.service.as_str();
    (exported != &*name.name).then(|| ServiceName {
        namespace: name.namespace.clone(),
        name: exported.into(),
    })
}

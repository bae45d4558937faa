//! The custom resources of all kinds.

use std::collections::BTreeSet;

use clustermesh_api::manifest::ApiKind;
use kube::api::DynamicObject;

use super::{Key, Name, Objects, Seen, name_of};
use crate::custom;

impl Objects {
    /// Takes what the watch of a custom kind has seen.
    pub fn see_custom(&mut self, kind: &'static ApiKind, seen: Seen<DynamicObject>) {
        match seen {
            Seen::All(list) => {
                let known = self.custom.keys().filter(|key| key.kind == kind.name);
                let mut gone: BTreeSet<Name> = known.map(Key::name).collect();
                for object in list {
                    gone.remove(&name_of(&object.metadata));
                    self.add_custom(kind, object);
                }
                for name in gone {
                    self.remove_custom(kind, &name);
                }
                self.listed.insert(kind.plural);
            }
            Seen::Changed(object) => self.add_custom(kind, object),
            Seen::Gone(object) => self.remove_custom(kind, &name_of(&object.metadata)),
            Seen::Hidden => drop(self.hidden.insert(kind.plural)),
        }
    }

    fn add_custom(&mut self, kind: &ApiKind, mut object: DynamicObject) {
        // These can be longer than the rest, and are of no use here.
        object.metadata.managed_fields = None;
        if let Some(fields) = object.data.as_object_mut() {
            fields.remove("status");
        }
        let name = name_of(&object.metadata);
        self.touch(kind.stored_name(), &name);
        self.custom.insert(Key::new(kind.name, &name), object);
    }

    fn remove_custom(&mut self, kind: &ApiKind, name: &Name) {
        if self.custom.remove(&Key::new(kind.name, name)).is_some() {
            self.touch(kind.stored_name(), name);
        }
    }

    pub(super) fn touch_all_custom(&mut self) {
        for kind in custom::kinds() {
            let known = self.custom.keys().filter(|key| key.kind == kind.name);
            let stored = known.map(|key| Key::new(kind.stored_name(), &key.name()));
            self.changed.extend(stored);
        }
    }

    /// The custom resource that an object of the mesh is made from.
    pub(super) fn source(&self, key: &Key) -> Option<(&'static ApiKind, &DynamicObject)> {
        custom::sources(key.kind)
            .find_map(|kind| Some((kind, self.custom.get(&Key::new(kind.name, &key.name()))?)))
    }

    /// Whether the API server has not shown yet which objects of this kind there are. The store keeps those that it has
    /// until the first comparison of everything after that.
    pub(super) fn lacks_kind(&self, key: &Key) -> bool {
        custom::sources(key.kind).any(|kind| !self.listed.contains(kind.plural))
    }
}

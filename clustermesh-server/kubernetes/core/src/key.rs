//! The names of objects, in Kubernetes and in the mesh.

use clustermesh_api::facts::ObjectRef;

/// Namespace and name.
pub type Name = (String, String);

/// An object of the mesh.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Key {
    /// `Node`, or the kind of a manifest.
    pub kind: &'static str,
    /// Namespace.
    pub namespace: String,
    /// Name.
    pub name: String,
}

impl Key {
    pub(crate) fn new(kind: &'static str, name: &Name) -> Self {
        Self {
            kind,
            namespace: name.0.clone(),
            name: name.1.clone(),
        }
    }

    pub(crate) fn name(&self) -> Name {
        (self.namespace.clone(), self.name.clone())
    }

    /// As Delete wants it.
    #[must_use]
    pub fn reference(&self) -> ObjectRef {
        ObjectRef {
            kind: self.kind.to_owned(),
            namespace: self.namespace.clone(),
            name: self.name.clone(),
        }
    }
}

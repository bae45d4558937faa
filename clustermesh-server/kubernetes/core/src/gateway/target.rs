//! The Service or ServiceImport that a reference names, and the parents whose routes use it.

use std::collections::BTreeSet;
use std::fmt;

use super::api::ObjectRef;
use super::names::Name;
use super::status::Problem;
use crate::multicluster::api::GROUP as IMPORT_GROUP;

/// Group, kind and name of a route's parent.
pub type Ancestor = ((&'static str, &'static str), Name);
/// The backends that a route uses, with each of its parents.
pub type Users = BTreeSet<(Target, Ancestor)>;

/// A Service or a ServiceImport.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Target {
    pub is_import: bool,
    pub namespace: String,
    pub name: String,
}

impl Target {
    /// `None` for other kinds.
    pub fn of(written: &ObjectRef, own: &str) -> Option<Self> {
        let (namespace, name) = written.resolve(own);
        let is_import = written.kind.as_deref() == Some("ServiceImport");
        Some(Self {
            is_import,
            namespace,
            name,
        })
        .filter(|target| target.is(written))
    }

    /// Its group and kind.
    pub const fn kind(&self) -> (&'static str, &'static str) {
        if self.is_import {
            (IMPORT_GROUP, "ServiceImport")
        } else {
            ("", "Service")
        }
    }

    pub fn into_ancestor(self) -> Ancestor {
        (self.kind(), (self.namespace, self.name))
    }

    /// Whether a reference in its own namespace names it.
    pub fn is(&self, written: &ObjectRef) -> bool {
        let (group, kind) = self.kind();
        written.name == self.name
            && written.is(group, kind)
            && (written.kind.is_some() || !self.is_import)
    }

    pub fn problem(&self, reason: &'static str, text: &str) -> Problem {
        Problem::new(reason, format!("{self} {text}"))
    }
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}/{}", self.kind().1, self.namespace, self.name)
    }
}

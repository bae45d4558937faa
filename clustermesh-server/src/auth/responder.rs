//! The role between reader and operator, for people on call.

use clustermesh_api::manifest::{KIND_DRILL, KIND_EVACUATION};
use clustermesh_core::auth::Access;
use tonic::Status;

use super::{Caller, PERMISSION_DENIED, Role};

impl Caller {
    /// The same, by a certificate with the title of a responder, or without it.
    #[must_use]
    pub fn with_responder_mark(self, is_responder: bool) -> Self {
        Self {
            is_responder: is_responder && self.role == Role::Reader,
            ..self
        }
    }

    /// The access that it needs for an apply or a delete. A responder must also pass [`Self::check_kinds`].
    #[must_use]
    pub const fn access_for_manifests(&self) -> Access {
        if self.is_responder {
            Access::Read
        } else {
            Access::Write
        }
    }

    /// Checks the kinds of the objects that it applies or deletes.
    ///
    /// # Errors
    /// `PermissionDenied` if a responder does more than evacuate and drill.
    pub fn check_kinds<'a>(&self, mut kinds: impl Iterator<Item = &'a str>) -> Result<(), Status> {
        match kinds.find(|kind| self.is_responder && ![KIND_EVACUATION, KIND_DRILL].contains(kind))
        {
            Some(kind) => Err(Status::permission_denied(format!(
                "{PERMISSION_DENIED}: a responder may only evacuate and drill; a {kind:.64} needs an operator"
            ))),
            None => Ok(()),
        }
    }
}

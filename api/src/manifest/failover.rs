//! Reactions of nodes to a service's failing backends, beyond taking them out of use.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::preference::read_annotation;

/// Annotation of a Kubernetes Service with the JSON of a [`Failover`], because such a Service has no field for it.
pub const FAILOVER_ANNOTATION: &str = "clustermesh.io/failover";

/// Reactions of this cluster's nodes to failing backends. All are off by default.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct Failover {
    /// Established TCP connections to a dead node are reset, if a backend on another node is in use.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub reset_connections: bool,
}

impl Failover {
    /// True if nothing is set.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Reads the value of [`FAILOVER_ANNOTATION`].
    ///
    /// # Errors
    /// The text is not such an object, or has an unknown field.
    pub fn from_annotation(text: &str) -> Result<Self, String> {
        read_annotation(text)
    }
}

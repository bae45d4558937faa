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
    /// Each node ejects backends whose TCP handshakes fail, or take far longer than the others'; left out: none does.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub outlier_detection: Option<OutlierDetection>,
}

/// Settings for the ejection of backends.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct OutlierDetection {
    /// Largest share of the backends in use that is ejected at once, 1 to 99; 50 when left out.
    pub max_ejection_percent: u8,
    /// Duration of a first ejection, 1 to 3600; 30 when left out.
    pub base_ejection_seconds: u32,
    /// A backend is not slow unless its handshakes exceed the median by this much, 1 to 1000; 100 when left out.
    pub tolerance_milliseconds: u32,
}

impl Default for OutlierDetection {
    fn default() -> Self {
        Self {
            max_ejection_percent: 50,
            base_ejection_seconds: 30,
            tolerance_milliseconds: 100,
        }
    }
}

impl OutlierDetection {
    /// How many of so many backends may be ejected. One always stays.
    #[must_use]
    pub fn ejected_max(&self, backends: usize) -> usize {
        backends * usize::from(self.max_ejection_percent.min(99)) / 100
    }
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

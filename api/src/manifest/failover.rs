//! Reactions of nodes to a service's failing backends, beyond taking them out of use.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::Fault;
use super::preference::read_annotation;

/// Annotation of a Kubernetes Service with the JSON of a [`Failover`], because such a Service has no field for it.
pub const FAILOVER_ANNOTATION: &str = "clustermesh.io/failover";

/// Connections outlast a pause of five seconds with this, and their clients work again within 15.
const RESET_AFTER_SECONDS_DEFAULT: u32 = 10;

/// The longest time over which resets are spread.
pub const DRAIN_SECONDS_MAX: u32 = 3_600;

/// The fault of a `drainSeconds` at this path.
pub(super) fn drain_fault(field: &str, seconds: Option<u32>) -> Option<(String, Fault)> {
    (seconds? > DRAIN_SECONDS_MAX).then(|| (field.to_owned(), Fault::Check("must be 0 to 3600")))
}

/// The controller marks a global Service whose outside users kube-proxy serves. They do not follow a failover.
pub const BY_KUBE_PROXY_ANNOTATION: &str = "clustermesh.io/outside-by-kube-proxy";

/// Reactions of this cluster's nodes to failing backends.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct Failover {
    /// `true`: established TCP connections to a dead node are reset at once, unless `resetAfterSeconds` is set. `false`: they never are.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reset_connections: Option<bool>,
    /// Silence of a node after which its connections are reset, 1 to 3600. Left out: 10.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reset_after_seconds: Option<u32>,
    /// After a fail-back or an evacuation, the TCP connections that stay behind are reset, spread over this time, 0 to 3600. Left out: they stay.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub drain_seconds: Option<u32>,
    /// Each node ejects backends whose TCP handshakes fail, or take far longer than the others'; left out: none does.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub outlier_detection: Option<OutlierDetection>,
    /// Each node answers `GET /NAMESPACE/NAME` at port 4248, with 503 while outside users should go to another cluster.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub publish_health: bool,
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
    /// Returns the silence of a dead node after which its connections are reset; `None`: never.
    #[must_use]
    pub const fn reset_delay_seconds(&self) -> Option<u32> {
        match (self.reset_connections, self.reset_after_seconds) {
            (Some(false), _) => None,
            (_, Some(seconds)) => Some(seconds),
            (Some(true), None) => Some(0),
            (None, None) => Some(RESET_AFTER_SECONDS_DEFAULT),
        }
    }

    /// False if the default decides about resets.
    #[must_use]
    pub const fn has_reset_setting(&self) -> bool {
        self.reset_connections.is_some() || self.reset_after_seconds.is_some()
    }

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

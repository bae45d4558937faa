//! The order to take traffic away from a cluster.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::failover::drain_fault;
use super::{
    ApiKind, Crd, Definition, Descriptor, Fault, InKubernetes, KIND_EVACUATION, Object, Receivers,
    Scope, Stored,
};

/// Sends new connections to other clusters than the one that the manifest is named after.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct EvacuationSpec {
    /// Established TCP connections to the cluster are reset, spread over this time, 0 to 3600. Left out: they stay.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub drain_seconds: Option<u32>,
}

/// The server's notes about an evacuation.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct EvacuationStatus {
    /// Time of the order, ms since 1970 by the server's clock.
    pub since_unix_ms: i64,
}

/// An Evacuation manifest.
pub type EvacuationManifest = Object<EvacuationSpec>;
/// The value of `clustermesh.io/evacuations/v1/<cluster>`.
pub type StoredEvacuation = Stored<EvacuationSpec, EvacuationStatus>;

impl Definition for EvacuationManifest {
    const DESCRIPTOR: Descriptor = Descriptor {
        prefix: "clustermesh.io/evacuations/v1/",
        kinds: &[ApiKind {
            name: KIND_EVACUATION,
            plural: "evacuations",
            scope: Scope::NamedCluster,
            summary: "An order to evacuate a cluster",
            kubernetes: InKubernetes::OwnCrd(Crd {
                description: "Moves new connections away from the cluster of this name, for as long as the object exists.",
                spec: EvacuationSpec::json_schema,
                columns: &[],
            }),
            ..ApiKind::BASE
        }],
        receivers: Receivers::AllNodes,
        listing: None,
    };
    type Stored = StoredEvacuation;

    fn faults(&self) -> Vec<(String, Fault)> {
        Vec::from_iter(drain_fault("spec.drainSeconds", self.spec.drain_seconds))
    }
}

//! The order to take traffic away from a cluster.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{
    ApiKind, Crd, Definition, Descriptor, Fault, InKubernetes, KIND_EVACUATION, Object, Receivers,
    Scope, Stored,
};

/// Sends new connections to other clusters than the one that the manifest is named after. It has no settings.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct EvacuationSpec {}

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
        capabilities: &[],
        listing: None,
    };
    type Stored = StoredEvacuation;

    fn faults(&self) -> Vec<(String, Fault)> {
        Vec::new()
    }
}

//! The order to rehearse the loss of a cluster.

use std::collections::BTreeSet;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{ApiKind, Definition, Descriptor, Fault, Object, Receivers, Scope, Stored};
use crate::limits::MAX_DRILL_SECONDS;

/// `kind` of a Drill, which belongs to no namespace.
pub const KIND_DRILL: &str = "Drill";

/// Makes some nodes treat the peer that the manifest is named after as dead. The server deletes it when its time is over.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct DrillSpec {
    /// Names of the nodes and VMs of this cluster that take part.
    pub nodes: BTreeSet<String>,
    /// How long it lasts: 1 to 1800.
    pub duration_seconds: u32,
}

/// The server's notes about a drill.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct DrillStatus {
    /// Time of the order, ms since 1970 by the server's clock. It tells drills apart, and never decides when one ends.
    pub since_unix_ms: i64,
}

/// A Drill manifest.
pub type DrillManifest = Object<DrillSpec>;
/// The value of `clustermesh.io/drills/v1/<cluster>`.
pub type StoredDrill = Stored<DrillSpec, DrillStatus>;

impl Definition for DrillManifest {
    const DESCRIPTOR: Descriptor = Descriptor {
        prefix: "clustermesh.io/drills/v1/",
        // It has no CRD, because the controller would start the drill again after each end.
        kinds: &[ApiKind {
            name: KIND_DRILL,
            plural: "drills",
            scope: Scope::NamedCluster,
            summary: "A failover drill, which then ends at once",
            ..ApiKind::BASE
        }],
        receivers: Receivers::AllNodes,
        listing: None,
    };
    type Stored = StoredDrill;

    fn faults(&self) -> Vec<(String, Fault)> {
        let mut faults = Vec::new();
        if self.spec.nodes.is_empty() {
            faults.push(("spec.nodes".to_owned(), Fault::Empty));
        }
        if !(1..=MAX_DRILL_SECONDS).contains(&self.spec.duration_seconds) {
            let fault = Fault::Check("must be 1 to 1800");
            faults.push(("spec.durationSeconds".to_owned(), fault));
        }
        faults
    }
}

//! The order to take traffic away from a cluster.

use std::collections::BTreeSet;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::failover::drain_fault;
use super::{
    ApiKind, Crd, Definition, Descriptor, Fault, InKubernetes, KIND_EVACUATION, Object, Receivers,
    Scope, Stored,
};
use crate::names::check_dns_label;
use crate::records::Extent;

/// Namespaces that one order names.
const NAMESPACES_MAX: usize = 64;

/// Sends new connections to other clusters than the one that the manifest is named after.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct EvacuationSpec {
    /// Established TCP connections to the cluster are reset, spread over this time, 0 to 3600. Left out: they stay.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub drain_seconds: Option<u32>,
    /// The share of the cluster's new connections that goes elsewhere, 1 to 100. Left out: 100.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub percent: Option<u8>,
    /// Only the Services of these namespaces move, at most 64. Left out: all do.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub namespaces: BTreeSet<String>,
}

impl EvacuationSpec {
    /// The connections that the order moves.
    #[must_use]
    pub fn extent(&self) -> Extent {
        Extent {
            percent: self.percent.unwrap_or(100),
            namespaces: self.namespaces.clone(),
        }
    }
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
        // Nodes take all orders from the clusters' configurations. One of 0.3.0 that has the record must see its deletion.
        receivers: Receivers::AllNodes,
        listing: None,
    };
    type Stored = StoredEvacuation;

    fn faults(&self) -> Vec<(String, Fault)> {
        let spec = &self.spec;
        let mut faults = Vec::from_iter(drain_fault("spec.drainSeconds", spec.drain_seconds));
        let mut add = |field: &str, fault| faults.push((format!("spec.{field}"), fault));
        match spec.percent {
            None | Some(100) => {}
            Some(1..100) if spec.drain_seconds.is_none() => {}
            Some(1..100) => add(
                "drainSeconds",
                Fault::Check(
                    "needs all new connections to leave; remove it, or set percent to 100",
                ),
            ),
            Some(_) => add("percent", Fault::Check("must be 1 to 100")),
        }
        let (count, limit) = (spec.namespaces.len(), NAMESPACES_MAX);
        if count > limit {
            add("namespaces", Fault::TooMany { count, limit });
        }
        if let Some(error) = spec
            .namespaces
            .iter()
            .find_map(|name| check_dns_label(name).err())
        {
            add("namespaces", error.into());
        }
        faults
    }
}

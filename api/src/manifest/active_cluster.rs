//! The decision which cluster serves an active-passive Service.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{
    API_VERSION, ApiKind, Definition, Descriptor, Fault, Metadata, Object, Receivers, Stored,
};
use crate::names::check_cluster_name;
use crate::records::ClusterService;

/// `kind` of an ActiveCluster.
pub const KIND_ACTIVE_CLUSTER: &str = "ActiveCluster";
/// The label of a shared service's record that tells peers the [`Decision`], as JSON.
pub const DECISION_LABEL: &str = "clustermesh.io/active-cluster";

/// Switches the Service of the same namespace and name to another cluster. That Service needs `clusters.active`.
#[derive(
    Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
pub struct ActiveClusterSpec {
    /// The Service's `clusters.active`, or one of its `clusters.passive`.
    pub cluster: String,
    /// The generation in force, plus one.
    pub generation: u64,
}

/// The decision in force.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Decision {
    /// The active cluster.
    pub cluster: String,
    /// A higher one replaces it.
    pub generation: u64,
    /// A version vector: the generation of the last known command of each cluster.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub commands: BTreeMap<String, u64>,
    /// For a command: the decision in its cluster's manifest. That stands for earlier commands, which a rebuilt cluster has forgotten.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub declared: Option<ActiveClusterSpec>,
    /// The cluster that a rival decision had made active.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub overruled: Option<String>,
    /// A command has made it, or its cluster has had a ready backend. Until then, it may be a typo in a manifest.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub confirmed: bool,
}

impl Decision {
    /// The one that a peer publishes, unless it is malformed.
    #[must_use]
    pub fn published(record: &ClusterService) -> Option<Self> {
        let decision: Self = serde_json::from_str(record.labels.get(DECISION_LABEL)?).ok()?;
        let is_valid = decision
            .overruled
            .iter()
            .chain([&decision.cluster])
            .chain(decision.declared.iter().map(|declared| &declared.cluster))
            .all(|name| check_cluster_name(name).is_ok())
            && decision
                .commands
                .values()
                .all(|generation| *generation <= decision.generation);
        is_valid.then_some(decision)
    }
}

/// An ActiveCluster manifest.
pub type ActiveClusterManifest = Object<ActiveClusterSpec>;
/// The value of `clustermesh.io/activeclusters/v1/<ns>/<name>`.
pub type StoredActiveCluster = Stored<ActiveClusterSpec, Decision>;

impl ActiveClusterSpec {
    /// The manifest for a Service.
    #[must_use]
    pub fn for_service(self, namespace: &str, name: &str) -> ActiveClusterManifest {
        Object {
            api_version: API_VERSION.to_owned(),
            kind: KIND_ACTIVE_CLUSTER.to_owned(),
            metadata: Metadata {
                namespace: namespace.to_owned(),
                name: name.to_owned(),
                ..Metadata::default()
            },
            spec: self,
        }
    }
}

impl Definition for ActiveClusterManifest {
    const DESCRIPTOR: Descriptor = Descriptor {
        prefix: "clustermesh.io/activeclusters/v1/",
        // It has no CRD, because peers change it too. Without an owner, it is part of the store's copy in Kubernetes.
        kinds: &[ApiKind {
            name: KIND_ACTIVE_CLUSTER,
            plural: "activeclusters",
            summary: "A Service's recorded active cluster; its manifest and the peers then decide again",
            ..ApiKind::BASE
        }],
        receivers: Receivers::Servers,
        listing: None,
    };
    type Stored = StoredActiveCluster;

    fn faults(&self) -> Vec<(String, Fault)> {
        let fault = check_cluster_name(&self.spec.cluster).err();
        Vec::from_iter(fault.map(|error| ("spec.cluster".to_owned(), error.into())))
    }
}

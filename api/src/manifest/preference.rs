//! Preferred backends of a service for new connections, by cluster and by zone.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize, de::DeserializeOwned};

/// Annotation of a Kubernetes Service with the JSON of a [`ClusterPreference`], because such a Service has no field for
/// it.
pub const CLUSTERS_ANNOTATION: &str = "clustermesh.io/clusters";

/// Clusters that new connections of this cluster's clients go to, as an order, as weights, or by their round trip. Without any of
/// these, the affinity decides.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct ClusterPreference {
    /// Only this cluster gets connections, even while it is down. `clustermesh service activate` or a higher `generation` changes it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub active: Option<String>,
    /// The other clusters that can become active, 1 to 15. Only decisions of these clusters and of `active` are followed.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub passive: Vec<String>,
    /// A change of `active` takes effect only if this exceeds the generation in force, which `clustermesh service status` shows. Peers follow a step of up to a million.
    #[serde(skip_serializing_if = "is_zero")]
    pub generation: u64,
    /// All go to the first of these clusters that has a ready backend. Clusters that are not named come last.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub order: Vec<String>,
    /// Each cluster gets its share. One without a weight gets connections while no other has a ready backend.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub weights: BTreeMap<String, u32>,
    /// All go to this cluster, and then to the one with the lowest round trip from the client's node that has a ready backend.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub nearest: bool,
    /// Lowest part of the preferred backends that must be ready, percent. Below it, the next backends get the missing
    /// share. 0: they get connections only when no preferred one is ready.
    #[serde(skip_serializing_if = "is_zero")]
    pub min_ready_percent: u8,
    /// The same as a number of backends, so deleted pods are missed, too. With both fields, the smaller share stays.
    #[serde(skip_serializing_if = "is_zero")]
    pub min_ready: u16,
}

fn is_zero<T: Default + PartialEq>(number: &T) -> bool {
    *number == T::default()
}

impl ClusterPreference {
    /// True if nothing is set.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// True if the next backends can get a share while some preferred ones are ready.
    #[must_use]
    pub const fn spills_over(&self) -> bool {
        self.min_ready_percent > 0 || self.min_ready > 0
    }

    /// True if it replaces the affinity.
    #[must_use]
    pub fn names_clusters(&self) -> bool {
        !self.order.is_empty() || !self.weights.is_empty() || self.nearest || self.active.is_some()
    }

    /// The clusters that can be active, and whose decisions count.
    pub fn eligible(&self) -> impl Iterator<Item = &str> {
        self.active.iter().chain(&self.passive).map(String::as_str)
    }

    /// Whether the cluster is one of [`Self::eligible`].
    #[must_use]
    pub fn is_eligible(&self, cluster: &str) -> bool {
        self.eligible().any(|name| name == cluster)
    }

    /// True if another cluster is the active one.
    #[must_use]
    pub fn is_passive(&self, cluster: &str) -> bool {
        self.active.as_ref().is_some_and(|active| active != cluster)
    }

    /// The rank of a cluster. New connections go only to the clusters of the lowest rank that has a ready backend. With
    /// [`Self::nearest`], each node has ranks of its own instead.
    #[must_use]
    pub fn rank(&self, cluster: &str) -> usize {
        if self.weights.is_empty() {
            let place = self.order.iter().position(|name| name == cluster);
            return place.unwrap_or(self.order.len());
        }
        let weight = self.weights.get(cluster).copied().unwrap_or_default();
        usize::from(weight == 0)
    }

    /// Reads the value of [`CLUSTERS_ANNOTATION`].
    ///
    /// # Errors
    /// The text is not such an object, or has an unknown field.
    pub fn from_annotation(text: &str) -> Result<Self, String> {
        read_annotation(text)
    }
}

/// Reads JSON, and refuses unknown fields.
pub(super) fn read_annotation<T: DeserializeOwned>(text: &str) -> Result<T, String> {
    let mut unknown = None;
    let mut reader = serde_json::Deserializer::from_str(text);
    let read = serde_ignored::deserialize(&mut reader, |field| {
        unknown.get_or_insert(field.to_string());
    });
    let read = read.and_then(|read| reader.end().map(|()| read));
    match unknown {
        Some(field) => Err(format!("unknown field {field}")),
        None => read.map_err(|error| error.to_string()),
    }
}

/// Backends that a node prefers by their location, named as in Kubernetes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum TrafficDistribution {
    /// Those of its own zone, while one is ready.
    PreferSameZone,
    /// The older name of the same.
    PreferClose,
    /// Its own, while one is ready, and then those of its zone.
    PreferSameNode,
}

impl TrafficDistribution {
    /// Reads the value of a Kubernetes Service. The older name becomes the present one.
    #[must_use]
    pub fn named(name: &str) -> Option<Self> {
        match name {
            "PreferSameZone" | "PreferClose" => Some(Self::PreferSameZone),
            "PreferSameNode" => Some(Self::PreferSameNode),
            _ => None,
        }
    }
}

//! Evacuations, as a cluster's configuration tells them to nodes and peers.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

/// An operator's order to evacuate a cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EvacuationOrder {
    /// The evacuated cluster.
    pub cluster: String,
    /// Time of the order, ms since 1970.
    pub since_unix_ms: i64,
    /// The connections that it moves.
    pub extent: Extent,
    /// The time over which established connections are reset; `None`: they stay.
    pub drain_seconds: Option<u32>,
}

impl EvacuationOrder {
    /// An order that moves all new connections, and resets none.
    #[must_use]
    pub fn whole(cluster: &str, since_unix_ms: i64) -> Self {
        Self {
            cluster: cluster.to_owned(),
            since_unix_ms,
            extent: Extent::WHOLE,
            drain_seconds: None,
        }
    }
}

/// The part of a cluster's new connections that an evacuation moves.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Extent {
    /// Of each Service's.
    pub percent: u8,
    /// Empty for all namespaces.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub namespaces: BTreeSet<String>,
}

impl Extent {
    /// All new connections.
    pub const WHOLE: Self = Self {
        percent: 100,
        namespaces: BTreeSet::new(),
    };

    /// The share that leaves for a Service of this namespace, 0 to 100.
    #[must_use]
    pub fn percent_in(&self, namespace: &str) -> u8 {
        let is_covered = self.namespaces.is_empty() || self.namespaces.contains(namespace);
        if is_covered { self.percent.min(100) } else { 0 }
    }
}

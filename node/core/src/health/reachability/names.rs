//! Names of nodes, and sets of dead ones.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

/// A node of the mesh.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub struct NodeName {
    /// Its cluster.
    pub cluster: Box<str>,
    /// Its name there.
    pub node: Box<str>,
}

impl NodeName {
    /// Copies both names.
    #[must_use]
    pub fn new(cluster: &str, node: &str) -> Self {
        Self {
            cluster: cluster.into(),
            node: node.into(),
        }
    }
}

impl std::fmt::Display for NodeName {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}/{}", self.cluster, self.node)
    }
}

/// For each dead node, the seconds since its last sign of life.
pub type Silence = BTreeMap<NodeName, u64>;

/// The other nodes that do not answer this one any more.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DeadNodes(pub(super) BTreeMap<Box<str>, BTreeSet<Box<str>>>);

impl DeadNodes {
    /// True if this node is dead.
    #[must_use]
    pub fn contains(&self, cluster: &str, node: &str) -> bool {
        self.0.get(cluster).is_some_and(|of| of.contains(node))
    }

    /// The number of them in a cluster.
    #[must_use]
    pub fn count(&self, cluster: &str) -> usize {
        self.0.get(cluster).map_or(0, BTreeSet::len)
    }

    /// True if no node is dead.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Cluster and name of each, sorted.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &str)> {
        let nodes = self.0.iter();
        nodes.flat_map(|(cluster, nodes)| nodes.iter().map(|node| (&**cluster, &**node)))
    }
}

impl FromIterator<NodeName> for DeadNodes {
    fn from_iter<I: IntoIterator<Item = NodeName>>(names: I) -> Self {
        let mut dead = Self::default();
        for name in names {
            dead.0.entry(name.cluster).or_default().insert(name.node);
        }
        dead
    }
}

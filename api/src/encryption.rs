//! The traffic that an agent's settings encrypt. `clustermesh connectivity test` judges agents by the same rule.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::records::json::is_default;

/// The traffic to other nodes that is encrypted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", from = "String")]
pub enum EncryptionMode {
    /// None.
    #[default]
    Off,
    /// To other clusters.
    InterCluster,
    /// All.
    All,
}

/// The mode of a later release promises nothing here.
impl From<String> for EncryptionMode {
    fn from(name: String) -> Self {
        match name.as_str() {
            "inter-cluster" => Self::InterCluster,
            "all" => Self::All,
            _ => Self::Off,
        }
    }
}

/// Settings for encryption.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct EncryptionSettings {
    /// In general.
    pub mode: EncryptionMode,
    /// For single clusters, whatever the mode says.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub clusters: BTreeMap<Box<str>, bool>,
    /// Strict mode, which waits for no handshake, and also refuses the clear text of hosts.
    #[serde(skip_serializing_if = "is_default")]
    pub strict: bool,
}

impl EncryptionSettings {
    /// Whether traffic to nodes of that cluster must be encrypted.
    #[must_use]
    pub fn covers(&self, cluster: &str, is_own: bool) -> bool {
        match (self.mode, self.clusters.get(cluster)) {
            (_, Some(on)) => *on,
            (EncryptionMode::Off, None) => false,
            (EncryptionMode::All, None) => true,
            (EncryptionMode::InterCluster, None) => !is_own,
        }
    }
}

//! The traffic that an agent's settings encrypt. `clustermesh connectivity test` judges agents by the same rule.

use std::collections::BTreeMap;

/// The traffic to other nodes that is encrypted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum EncryptionMode {
    /// None.
    #[default]
    Off,
    /// To other clusters.
    InterCluster,
    /// All.
    All,
}

/// Settings for encryption.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EncryptionSettings {
    /// In general.
    pub mode: EncryptionMode,
    /// For single clusters, whatever the mode says.
    pub clusters: BTreeMap<Box<str>, bool>,
    /// Packets that cannot be encrypted are dropped.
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

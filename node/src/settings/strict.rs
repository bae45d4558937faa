//! New encryption settings wait for the cluster's other nodes during one run of the agent. So a restart ends the wait, whatever those nodes claim.

use std::path::PathBuf;

use clustermesh_process::files::{PRIVATE, write_unsynced};

use crate::base::config::Config;

/// The file with the settings of the last run. It is in memory, and lives as long as the node map.
pub(super) fn path(config: &Config) -> PathBuf {
    config.run_dir.join("encryption.json")
}

/// Notes this run's settings, and returns whether they differ from the last run's. An error counts as no change.
pub fn note_change(config: &Config) -> bool {
    let settings = (config.encryption.for_model(), config.encryption.nodes);
    serde_json::to_vec(&settings).is_ok_and(|bytes| {
        std::fs::read(path(config)).ok().as_ref() != Some(&bytes)
            && write_unsynced(&path(config), &bytes, PRIVATE).is_ok()
    })
}

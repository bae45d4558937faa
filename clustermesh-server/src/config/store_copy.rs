//! `[store_copy]`: the Kubernetes namespace that keeps a copy of the store. The chart's set-up writes this table.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

/// `[store_copy]`.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct StoreCopySection {
    /// The API server.
    pub url: String,
    /// The namespace of the Secrets.
    pub namespace: String,
    /// The directory with `ca.crt` and `token` of the pod's service account. Only HTTPS uses them.
    pub account_dir: PathBuf,
    /// The generation that an operator starts from a snapshot to undo changes. It replaces a newer copy.
    pub snapshot_generation: Option<u64>,
}

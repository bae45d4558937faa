//! `[secrets]`: the server follows the Secrets of its installation on Kubernetes. The chart's set-up writes this table.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

/// `[secrets]`. The server reaches them as `[store_copy]` says.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct SecretsSection {
    /// The last known entries of the Secret of peers, for a start without the API server.
    pub peers_cache: PathBuf,
    /// The Secret in which another tool provides the CA of SVIDs. Absent: the servers create their own.
    pub spiffe_ca: Option<String>,
}

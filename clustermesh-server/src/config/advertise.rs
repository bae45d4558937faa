//! `[advertise]`: the addresses that this cluster names to its peers.

use serde::{Deserialize, Serialize};

/// `[advertise]`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub struct AdvertiseSection {
    /// Each `host:port` that leads to this cluster's servers from other networks.
    pub endpoints: Vec<String>,
    /// These addresses, and those of the replicas, end with their machines.
    pub ephemeral: bool,
}

/// The URL of an endpoint, which may lack its scheme.
pub(crate) fn url_of(endpoint: &str) -> String {
    format!("https://{}", endpoint.trim_prefix("https://"))
}

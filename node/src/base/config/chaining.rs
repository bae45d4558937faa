//! `[chaining]`: the agent behind another CNI plugin.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

/// Settings of chaining.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub struct Chaining {
    /// Whether another plugin attaches pods, routes between the cluster's nodes, and masquerades.
    pub enabled: bool,
    /// Whether Calico runs on this node. It rewrites packet marks, and may take an address of ours for the node's.
    pub calico: bool,
    /// Whether flows include the traffic that no policy or Service concerns. That costs it the fast path.
    pub all_flows: bool,
    /// Directory of the container runtime's CNI configuration.
    pub conf_dir: PathBuf,
    /// Directory in which the runtime keeps the results of ADD.
    pub results_dir: PathBuf,
}

impl Default for Chaining {
    fn default() -> Self {
        Self {
            enabled: false,
            calico: false,
            all_flows: false,
            conf_dir: "/etc/cni/net.d".into(),
            results_dir: "/var/lib/cni/results".into(),
        }
    }
}

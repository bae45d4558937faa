//! `[chaining]`: the agent behind another CNI plugin.

use std::path::PathBuf;

use anyhow::bail;
use serde::Deserialize;

use super::{Config, Masquerade, Routing};

/// Settings of chaining.
#[derive(Clone, Debug, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Chaining {
    /// Whether another plugin attaches pods, routes between the cluster's nodes, and masquerades.
    pub enabled: bool,
    /// Directory of the container runtime's CNI configuration.
    pub conf_dir: PathBuf,
    /// Directory in which the runtime keeps the results of ADD.
    pub results_dir: PathBuf,
}

impl Default for Chaining {
    fn default() -> Self {
        Self {
            enabled: false,
            conf_dir: "/etc/cni/net.d".into(),
            results_dir: "/var/lib/cni/results".into(),
        }
    }
}

/// Refuses settings that a chained node would not enforce.
pub(super) fn check(config: &Config) -> anyhow::Result<()> {
    if !config.chaining.enabled {
        return Ok(());
    }
    let encrypts_own = config.encryption.for_model().covers(&config.cluster, true);
    let masquerades = config.masquerade == Masquerade::On || !config.masquerade_except.is_empty();
    let conflicts = [
        (
            encrypts_own,
            "encryption within the cluster; use encryption.mode = \"inter-cluster\"",
        ),
        (config.routing == Routing::Direct, "routing = \"direct\""),
        (masquerades, "masquerade = \"on\" or masquerade_except"),
        (config.kube_proxy_replacement, "kube_proxy_replacement"),
        (config.host_firewall, "host_firewall"),
        (config.machine.is_some(), "[machine]"),
    ];
    if let Some((_, setting)) = conflicts.iter().find(|(is_set, _)| *is_set) {
        bail!(
            "the first plugin forwards packets within the cluster, so chaining does not work with {setting}"
        );
    }
    Ok(())
}

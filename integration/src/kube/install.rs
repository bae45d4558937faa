//! The commands that install, upgrade and remove the product, and the replacement of all nodes.

use tokio::process::Command;

use super::Tools;
use super::cluster::KubeCluster;

/// `clustermesh` for a cluster, with Helm in its PATH.
pub(super) fn cli(tools: &Tools, cluster: &KubeCluster) -> Command {
    let mut command = cluster.outside_command(&tools.binaries.join("clustermesh"));
    let mut path = std::env::var("PATH").unwrap_or_default();
    if let Some(directory) = tools.helm().as_deref().and_then(std::path::Path::parent) {
        path = format!("{}:{path}", directory.display());
    }
    // Helm's cache is for this lab only.
    command.env("PATH", path).env("HOME", cluster.folder());
    command
}

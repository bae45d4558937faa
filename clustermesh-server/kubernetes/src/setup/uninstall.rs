//! The pods that clean the nodes, for `clustermesh uninstall` and for the Helm value `uninstall`.

use std::path::PathBuf;

use anyhow::{Context as _, Result};

use super::node::{RemoveArgs, UNINSTALLED, mount_bpffs, remove_cni, run_agent};

/// Arguments of `clean-node`.
#[derive(Clone, Debug, clap::Args)]
pub struct CleanArgs {
    #[command(flatten)]
    cni: RemoveArgs,
    /// Configuration of the node's last agent
    #[arg(
        long,
        value_name = "FILE",
        default_value = "/var/lib/clustermesh/node/node.toml"
    )]
    config: PathBuf,
    /// BPF file system; mounted when it is not
    #[arg(long, value_name = "DIR", default_value = "/sys/fs/bpf")]
    bpffs: PathBuf,
}

/// Removes the CNI configuration, and the eBPF programs and devices if an agent has ever run here.
///
/// # Errors
/// An agent still runs, or the kernel refuses.
pub async fn clean_node(args: &CleanArgs) -> Result<()> {
    remove_cni(&args.cni)?;
    if !args.config.exists() {
        return Ok(());
    }
    mount_bpffs(&args.bpffs)?;
    run_agent(&args.config, "uninstall").await?;
    // A later installation must not start the agent with these settings.
    std::fs::rename(&args.config, args.config.with_file_name(UNINSTALLED))
        .with_context(|| format!("cannot rename {}", args.config.display()))
}

//! The pods of the Helm value `uninstall`, which clean the nodes where no command can.

use std::path::PathBuf;

use anyhow::Result;

use super::node::{RemoveArgs, mount_bpffs, remove_cni, remove_programs};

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
    remove_programs(&args.config).await
}

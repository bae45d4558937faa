//! Settings of egress gateways.

use std::path::PathBuf;

use anyhow::ensure;
use serde::{Deserialize, Serialize};

use crate::base::config::section::Section;

/// Upper limit of `log_mb`.
const LOG_MB_MAX: u32 = 1 << 20;
/// Upper limit of `log_files`.
const LOG_FILES_MAX: u32 = 1_000;
/// Default of `copies_port`.
const COPIES_PORT: u16 = 4246;

/// All settings.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields, default)]
pub struct Egress {
    /// Largest file of the log of connections through this gateway, MB; 0 = no log.
    pub log_mb: u32,
    /// Full files of that log that are kept.
    pub log_files: u32,
    /// Program that assigns an address to this machine in a cloud, or takes it away; empty = none.
    pub hook: PathBuf,
    /// TCP port on which a gateway syncs its connections to the next ones; 0 = none.
    pub copies_port: u16,
    /// True if the eBPF programs do SNAT for TCP and UDP in place of netfilter, where they can.
    pub fast: bool,
}

impl Default for Egress {
    fn default() -> Self {
        Self {
            log_mb: 10,
            log_files: 10,
            hook: PathBuf::new(),
            copies_port: COPIES_PORT,
            fast: true,
        }
    }
}

impl Section for Egress {
    const NAME: &str = "egress";
    const HELP: &str = r#"  [egress]                     # this node as an egress gateway, where policies name it; see docs/guides/egress.md
  log_mb = 10                  # log of connections in state_dir/egress-log, rotated at this size; 0 = no log
  log_files = 10               # rotated files that are kept
  hook = ""                    # program, called with take or drop and an address that a cloud must assign; "" = none
  copies_port = 4246           # TCP, for the next gateways of a shared address; the same on all nodes; 0 = none
  fast = true                  # false: netfilter does all SNAT, and the host's firewall sees it; see docs/guides/egress.md#ebpf-and-netfilter-snat"#;

    fn check(&self) -> anyhow::Result<()> {
        ensure!(
            self.log_mb <= LOG_MB_MAX,
            "egress.log_mb is above {LOG_MB_MAX}"
        );
        ensure!(
            self.log_files <= LOG_FILES_MAX,
            "egress.log_files is above {LOG_FILES_MAX}"
        );
        Ok(())
    }
}

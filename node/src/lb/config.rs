//! Settings for external traffic.

use clustermesh_node_core::lb::forwarding::{Forwarding, Mode};
use serde::{Deserialize, Serialize};

use crate::base::config::section::Section;

/// All settings.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(deny_unknown_fields, default)]
pub(super) struct LoadBalancer {
    mode: Mode,
    mode_annotation: bool,
    pub acceleration: Acceleration,
}

/// Whether underlay devices get the XDP program.
#[derive(Clone, Copy, Debug, Default, Deserialize, Serialize, PartialEq, Eq)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Acceleration {
    #[default]
    Disabled,
    /// A device without XDP is a warning in the node's status.
    Native,
    BestEffort,
}

impl LoadBalancer {
    pub const fn forwarding(&self) -> Forwarding {
        Forwarding {
            mode: self.mode,
            by_annotation: self.mode_annotation,
        }
    }
}

impl Section for LoadBalancer {
    const NAME: &str = "load_balancer";
    const HELP: &str = r#"  [load_balancer]              # external traffic, with kube_proxy_replacement; see docs/guides/kube-proxy.md
  mode = "snat"                # "snat", "dsr" (direct server return), or "hybrid": DSR for TCP only
  mode_annotation = false      # true: a Service may choose its mode with service.cilium.io/forwarding-mode
  acceleration = "disabled"    # XDP for DSR: "best-effort", or "native", which also warns of devices without XDP"#;

    fn check(&self) -> anyhow::Result<()> {
        Ok(())
    }
}

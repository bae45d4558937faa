//! Settings of runtime security.

use serde::Deserialize;

use crate::base::config::section::Section;

/// All settings.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Runtime {
    /// Whether the node runs `clustermesh-runtime`.
    pub enabled: bool,
}

impl Section for Runtime {
    const NAME: &str = "runtime";
    const HELP: &str = r"  [runtime]                    # process events and TracingPolicies; see docs/guides/runtime-security.md
  enabled = false              # true needs clustermesh-runtime on this node";

    fn check(&self) -> anyhow::Result<()> {
        Ok(())
    }
}

//! Settings of the translation between IPv4 and IPv6.

use anyhow::ensure;
use clustermesh_node_core::nat64::Prefix;
use serde::{Deserialize, Serialize};

use crate::base::config::Config;
use crate::base::config::section::Section;
use crate::contract::node::Node;

/// All settings.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(deny_unknown_fields, default)]
pub struct Nat64 {
    enabled: bool,
    prefix: Prefix,
    dns64: bool,
}

impl Nat64 {
    /// Returns the prefix, if this node translates.
    #[must_use]
    pub fn prefix(config: &Config) -> Option<Prefix> {
        let settings = config.section::<Self>();
        settings.enabled.then_some(settings.prefix)
    }

    /// Returns the prefix, if the node's resolver makes AAAA records with it.
    #[must_use]
    pub fn dns64(node: &Node) -> Option<Prefix> {
        let is_wanted =
            node.config.section::<Self>().dns64 && node.signals.reduced.borrow().is_none();
        Self::prefix(&node.config).filter(|_| is_wanted)
    }
}

impl Section for Nat64 {
    const NAME: &str = "nat64";
    const HELP: &str = r#"  [nat64]                      # translation between IPv4 and IPv6; see docs/guides/nat64.md
  enabled = false              # true: for Services with clustermesh.io/nat46x64, and for IPv6-only pods at egress gateways
  prefix = "64:ff9b:1::/96"    # contains all IPv4 addresses; the same on all nodes of all clusters
  dns64 = false                # true: the resolver makes AAAA records for names that have only A records"#;

    fn check(&self) -> anyhow::Result<()> {
        ensure!(
            self.enabled || !self.dns64,
            "nat64.dns64 needs nat64.enabled: nothing would translate the addresses that the resolver makes"
        );
        Ok(())
    }
}

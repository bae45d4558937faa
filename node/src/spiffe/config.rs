//! Settings of the Workload API.

use anyhow::ensure;
use serde::{Deserialize, Serialize};

use crate::base::config::section::Section;

/// Each connection of a host process looks the names up.
const USERS_MAX: usize = 32;

/// All settings.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields, default)]
pub struct Spiffe {
    /// Names or numbers of the users who get a VM's SVID.
    pub users: Vec<String>,
}

impl Default for Spiffe {
    fn default() -> Self {
        Self {
            users: vec!["root".to_owned()],
        }
    }
}

impl Section for Spiffe {
    const NAME: &str = "spiffe";
    const HELP: &str = r#"  [spiffe]                     # the Workload API, which the server's [spiffe] turns on; see docs/guides/spiffe.md
  users = ["root"]             # on a VM: users who get its SVID, by name or number"#;

    fn check(&self) -> anyhow::Result<()> {
        ensure!(
            self.users.len() <= USERS_MAX,
            "spiffe.users has more than {USERS_MAX} users"
        );
        Ok(())
    }
}

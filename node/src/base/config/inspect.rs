//! The configuration as `clustermesh config` shows it.

use std::collections::BTreeSet;
use std::path::PathBuf;

use clustermesh_process::inspect::{sockets, to_value};
use clustermesh_process::redact::LEFT_OUT;
use serde::Serialize;
use serde_json::Value;

use super::Config;
use super::section::Sections;

#[derive(Serialize)]
struct Whole<'a> {
    #[serde(flatten)]
    own: &'a Config,
    #[serde(flatten)]
    sections: &'a Sections,
}

impl Config {
    /// The sockets at which this node's daemons can be inspected.
    #[must_use]
    pub fn inspection_sockets(&self) -> BTreeSet<PathBuf> {
        let parts = std::fs::read_dir(&self.run_dir)
            .into_iter()
            .flatten()
            .flatten();
        let own = [&self.run_dir, &self.state_dir, &self.encryption.socket_dir];
        let directories = parts.map(|entry| entry.path()).chain(own.map(Clone::clone));
        directories.flat_map(|of| sockets(&of)).collect()
    }

    /// All settings, without the secrets that have no telling name.
    #[must_use]
    pub fn into_shown(mut self) -> Value {
        if let Some(check) = self.machine.as_mut().and_then(|of| of.check.as_mut()) {
            for argument in check.command.iter_mut().skip(1) {
                LEFT_OUT.clone_into(argument);
            }
        }
        let mut shown = to_value(&Whole {
            own: &self,
            sections: &self.sections,
        });
        // A pattern may be the secret itself.
        if let Some(Value::Array(patterns)) = shown.pointer_mut("/runtime/redact") {
            patterns.fill(LEFT_OUT.into());
        }
        shown
    }
}

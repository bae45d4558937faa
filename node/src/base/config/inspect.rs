//! The configuration as `clustermesh config` shows it.

use clustermesh_process::inspect::to_value;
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

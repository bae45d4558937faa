//! Settings of runtime security.

use std::path::PathBuf;

use anyhow::{Context as _, ensure};
use clustermesh_api::runtime::Redaction;
use clustermesh_api::tetragon::{Filter, GetEventsRequest};
use clustermesh_runtime_core::filter::Filters;
use serde::{Deserialize, Serialize};

use crate::base::config::section::Section;

/// Limit of expressions in `redact`.
const REDACT_MAX: usize = 64;

/// All settings.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(deny_unknown_fields, default)]
pub struct Runtime {
    /// Whether the node runs `clustermesh-runtime`.
    pub enabled: bool,
    /// Regular expressions for secrets in arguments.
    pub redact: Vec<String>,
    /// Access of readers and observers.
    pub share: Share,
    /// File to which every event is written as a line of JSON; empty = none.
    pub export_file: PathBuf,
    /// Address of an OpenTelemetry collector that gets every event as a log record; empty = none.
    pub otlp: String,
    /// Whether the agent writes every event to its standard output.
    pub export_stdout: bool,
    /// Tetragon's filters as lines of JSON. Exports have only the events that match one; empty = all.
    pub export_allow_list: String,
    /// Exports lack the events that match one of these.
    pub export_deny_list: String,
    /// For a new pod whose enforcing policy cannot be put in force.
    pub failure_policy: FailurePolicy,
}

/// As that of an admission webhook.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum FailurePolicy {
    /// CNI ADD fails, except in `kube-system`.
    #[default]
    Fail,
    /// The pod starts without the policy.
    Ignore,
}

impl Runtime {
    pub(super) fn export_filters(&self) -> anyhow::Result<Filters> {
        // The parser's descriptors take over a megabyte.
        let parse = |text: &str| {
            if text.is_empty() {
                Ok(Vec::new())
            } else {
                Filter::from_lines(text)
            }
        };
        let request = GetEventsRequest {
            allow_list: parse(&self.export_allow_list).context("runtime.export_allow_list")?,
            deny_list: parse(&self.export_deny_list).context("runtime.export_deny_list")?,
            ..GetEventsRequest::default()
        };
        Filters::new(request).context("runtime.export_allow_list or export_deny_list")
    }

    /// Returns whether a pod of this namespace waits for a policy that has failed. The cluster's DNS never does.
    pub(super) fn holds_back(&self, namespace: &str) -> bool {
        self.failure_policy == FailurePolicy::Fail && namespace != "kube-system"
    }
}

/// A client's access to process events.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Share {
    /// Only binary and PID in flows.
    #[default]
    None,
    /// Events without arguments, and process trees.
    Events,
    /// Everything, as for operators.
    Arguments,
}

impl Section for Runtime {
    const NAME: &str = "runtime";
    const HELP: &str = r#"  [runtime]                    # process events and TracingPolicies; see docs/guides/runtime-security.md
  enabled = false              # true needs clustermesh-runtime on this node
  redact = []                  # regular expressions; their capture groups are hidden in arguments
  share = "none"               # for readers and observers, such as peers: "none", "events" without arguments, or "arguments"
  export_file = ""             # events as lines of JSON, rotated by hubble.export_mb and hubble.export_files; "" = none
  export_stdout = false        # events as lines of JSON on the agent's standard output; its log is on standard error
  export_allow_list = ""       # Tetragon's filters, one JSON object on each line; exports have only matching events; "" = all
  export_deny_list = ""        # likewise; exports lack matching events
  failure_policy = "fail"      # if a new pod's enforcing policy cannot be loaded: "fail" CNI ADD, except in kube-system, or "ignore"
  otlp = ""                    # OpenTelemetry collector that gets events as logs, "http://127.0.0.1:4317"; "" = none"#;

    fn check(&self) -> anyhow::Result<()> {
        ensure!(
            self.redact.len() <= REDACT_MAX,
            "runtime.redact has more than {REDACT_MAX} expressions"
        );
        Redaction::new(&self.redact).context("runtime.redact")?;
        self.export_filters()?;
        ensure!(
            self.otlp.is_empty() || self.otlp.starts_with("http://"),
            "runtime.otlp is not http://HOST:PORT; a collector on this node can send events on by TLS"
        );
        Ok(())
    }
}

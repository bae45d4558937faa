//! Settings of Hubble's API and of the exports of flows.

use std::path::{Path, PathBuf};

use anyhow::ensure;
use clustermesh_observer::FLOWS_KEPT_MAX;
use serde::{Deserialize, Serialize};

use crate::base::config::section::Section;

/// Name of the socket in the run directory.
pub const SOCKET_NAME: &str = "hubble.sock";
/// Port that Hubble's observers use.
const PORT: u16 = 4_244;
/// Default of `flows_kept`.
const FLOWS_KEPT: usize = 16_384;
/// Upper limit of `repeat_seconds`.
const REPEAT_SECONDS_MAX: u32 = 3_600;
/// Upper limit of `export_mb`.
const EXPORT_MB_MAX: u32 = 1 << 20;
/// Upper limits of `metric_pairs` and `metric_ports`. Each pair may have some ten time series in every counter.
const METRIC_PAIRS_MAX: usize = 100_000;
const METRIC_PORTS_MAX: usize = 65_536;
/// Upper limit of `export_files`.
const EXPORT_FILES_MAX: u32 = 1_000;

/// All settings.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields, default)]
pub struct Hubble {
    /// Whether flows are recorded all the time.
    pub enabled: bool,
    /// Path of the Unix socket; empty = [`SOCKET_NAME`] in the run directory.
    pub socket: PathBuf,
    /// TCP port for clients with a certificate, the same on all nodes; 0 = none.
    pub port: u16,
    /// Number of flows that are kept.
    pub flows_kept: usize,
    /// Packets of a connection without changes are combined into one flow per this many seconds; 0 = every packet is a
    /// flow.
    pub repeat_seconds: u32,
    /// Number of pairs of namespaces that have metrics of their own. All others are counted together.
    pub metric_pairs: usize,
    /// Number of ports that have metrics of their own. All others are counted together.
    pub metric_ports: usize,
    /// File to which every flow is written as a line of JSON; empty = none.
    pub export_file: PathBuf,
    /// Size at which that file is rotated, MB.
    pub export_mb: u32,
    /// Number of rotated files that are kept.
    pub export_files: u32,
    /// Address of an OpenTelemetry collector that gets every flow as a log record; empty = none.
    pub otlp: String,
}

impl Default for Hubble {
    fn default() -> Self {
        Self {
            enabled: false,
            socket: PathBuf::new(),
            port: PORT,
            flows_kept: FLOWS_KEPT,
            repeat_seconds: 5,
            metric_pairs: 1_000,
            metric_ports: 256,
            export_file: PathBuf::new(),
            export_mb: 10,
            export_files: 5,
            otlp: String::new(),
        }
    }
}

impl Hubble {
    /// Returns the path of the socket for Hubble's clients.
    #[must_use]
    pub fn socket(&self, run_dir: &Path) -> PathBuf {
        if self.socket.as_os_str().is_empty() {
            run_dir.join(SOCKET_NAME)
        } else {
            self.socket.clone()
        }
    }
}

impl Section for Hubble {
    const NAME: &str = "hubble";
    const HELP: &str = r#"  [hubble]                     # flows for `hubble observe`; see docs/guides/observability.md
  enabled = false              # while it is on, the agent records all flows of the node
  socket = ""                  # path of the Unix socket; "" = hubble.sock in run_dir
  port = 4244                  # TCP, for hubble-relay and others with a certificate; the same on all nodes; 0 = none
  flows_kept = 16384           # size of the ring buffer of flows, in memory and in state_dir
  repeat_seconds = 5           # time after which an open connection is recorded again; 0 = every packet is
  metric_pairs = 1000          # pairs of namespaces with metrics of their own; all others are counted together
  metric_ports = 256           # the same for ports
  export_file = ""             # flows as lines of JSON; "" = none
  export_mb = 10               # a file of this size is renamed to export_file.1
  export_files = 5             # rotated files that are kept
  otlp = ""                    # OpenTelemetry collector that gets flows as logs, "http://127.0.0.1:4317"; "" = none"#;

    fn check(&self) -> anyhow::Result<()> {
        ensure!(
            (1..=FLOWS_KEPT_MAX).contains(&self.flows_kept),
            "hubble.flows_kept is not between 1 and {FLOWS_KEPT_MAX}"
        );
        ensure!(
            self.repeat_seconds <= REPEAT_SECONDS_MAX,
            "hubble.repeat_seconds is above {REPEAT_SECONDS_MAX}"
        );
        ensure!(
            self.metric_pairs <= METRIC_PAIRS_MAX,
            "hubble.metric_pairs is above {METRIC_PAIRS_MAX}"
        );
        ensure!(
            self.metric_ports <= METRIC_PORTS_MAX,
            "hubble.metric_ports is above {METRIC_PORTS_MAX}"
        );
        ensure!(
            (1..=EXPORT_MB_MAX).contains(&self.export_mb),
            "hubble.export_mb is not between 1 and {EXPORT_MB_MAX}"
        );
        ensure!(
            self.export_files <= EXPORT_FILES_MAX,
            "hubble.export_files is above {EXPORT_FILES_MAX}"
        );
        ensure!(
            self.otlp.is_empty() || self.otlp.starts_with("http://"),
            "hubble.otlp is not http://HOST:PORT; a collector on this node can send flows on by TLS"
        );
        Ok(())
    }
}

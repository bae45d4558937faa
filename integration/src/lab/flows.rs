//! Flow records of a node, as `clustermesh-node flows` prints them.

use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use serde_json::Value;
use tokio::io::{AsyncBufReadExt, BufReader};

use super::node::Node;

/// How long a record may take to be read.
const RECORD_SECONDS_MAX: u64 = crate::wait::WAIT_SECONDS_MAX;

impl Node {
    /// The first record that `is_wanted` accepts. Runs `traffic` again and again until then: the reader may start late,
    /// and other traffic makes many records, too.
    ///
    /// # Errors
    /// When the command cannot run, `traffic` fails, or no such record comes in time.
    pub async fn flow_record(
        &self,
        is_wanted: impl Fn(&Value) -> bool,
        traffic: impl AsyncFn() -> Result<()>,
    ) -> Result<Value> {
        let mut command = self.command(&self.binaries().join("clustermesh-node"));
        let mut flows = command
            .arg("--config")
            .arg(self.folder().join("node.toml"))
            .arg("flows")
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .context("clustermesh-node flows")?;
        let lines = flows.stdout.take().context("no output")?;
        let mut lines = BufReader::new(lines).lines();
        let found = async {
            while let Some(line) = lines.next_line().await? {
                let record: Value = serde_json::from_str(&line)?;
                if is_wanted(&record) {
                    return Ok(record);
                }
            }
            bail!("flows ended")
        };
        let repeated = async {
            loop {
                if let Err(error) = traffic().await {
                    return error;
                }
            }
        };
        let record = async {
            tokio::select! {
                record = found => record,
                error = repeated => Err(error),
            }
        };
        let record = tokio::time::timeout(Duration::from_secs(RECORD_SECONDS_MAX), record)
            .await
            .with_context(|| format!("no such flow record on {}", self.name()))??;
        flows.kill().await?;
        Ok(record)
    }
}

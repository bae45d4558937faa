//! A node's proxy, and HTTP requests of pods.

use std::path::Path;

use anyhow::{Context as _, Result};
use tokio::process::Command;

use super::host::run;
use super::node::Node;
use super::pod::Pod;
use super::process::Process;
use crate::wait::{WAIT_SECONDS, until};

impl Node {
    /// Starts `clustermesh-proxy`, and waits until the agent no longer misses one. Dropping the result kills it.
    ///
    /// # Errors
    /// When it does not start, or the agent does not run.
    pub async fn start_proxy(&self) -> Result<Process> {
        let mut command = self.command(&self.binaries().join("clustermesh-proxy"));
        command.arg("--run-dir").arg(self.folder().join("run"));
        let name = format!("proxy of {}/{}", self.cluster(), self.name());
        let proxy =
            Process::start_ready(&name, &mut command, &self.folder().join("proxy.log")).await?;
        let served = until("the proxy serves", || async {
            Ok(self.proxy_fault().await?.is_none().then_some(()))
        });
        served.await.with_context(|| proxy.log_tail())?;
        Ok(proxy)
    }

    /// Starts a proxy as the chart does, and waits for the chart's probe. Its log and sockets are called `name`.
    ///
    /// # Errors
    /// When it does not get ready.
    pub async fn start_probed_proxy(&self, name: &str, more: &[&str]) -> Result<Process> {
        let file = |extension| self.folder().join(format!("{name}.{extension}"));
        let program = self.binaries().join("clustermesh-proxy");
        let mut command = self.command(&program);
        command.arg("--run-dir").arg(self.folder().join("run"));
        command.arg("--ready-socket").arg(file("ready")).args(more);
        command.env("NOTIFY_SOCKET", file("notify"));
        let proxy = Process::start(name, &mut command, &file("log"))?;
        let ready = until("the proxy is ready", || async {
            let mut probe = self.command(&program);
            run(probe.arg("--check-ready").arg(file("ready"))).await?;
            Ok(Some(()))
        });
        ready.await.with_context(|| proxy.log_tail())?;
        Ok(proxy)
    }

    /// Cause and remedy of the agent's condition about a proxy that is missing or failing.
    ///
    /// # Errors
    /// When the agent does not answer.
    pub async fn proxy_fault(&self) -> Result<Option<String>> {
        let status = self.agent_status().await?;
        let mut conditions = status["conditions"].as_array().into_iter().flatten();
        Ok(conditions.find(|of| of["code"] == "proxy-fails").map(|of| {
            let text = |key: &str| of[key].as_str().unwrap_or_default().to_owned();
            format!("{}; {}", text("cause"), text("remedy"))
        }))
    }
}

impl Pod {
    /// Sends one request with curl. Returns the status and the output.
    ///
    /// # Errors
    /// When no response comes.
    pub async fn curl(&self, arguments: &[&str]) -> Result<(u16, String)> {
        curl(self.command(Path::new("curl")), arguments).await
    }
}

/// As [`Pod::curl`], with a command that starts curl elsewhere.
///
/// # Errors
/// When no response comes.
pub async fn curl(mut command: Command, arguments: &[&str]) -> Result<(u16, String)> {
    command.args([
        "--silent",
        "--show-error",
        "--globoff",
        "--path-as-is",
        "--noproxy",
        "*",
    ]);
    command.args(["--max-time", WAIT_SECONDS, "--write-out", "\n%{http_code}"]);
    let output = String::from_utf8(run(command.args(arguments)).await?.stdout)?;
    let (text, status) = output.rsplit_once('\n').context("no status")?;
    Ok((status.parse()?, text.to_owned()))
}

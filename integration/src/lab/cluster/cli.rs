//! The operator's command `clustermesh`, against a cluster of the lab.

use std::path::{Path, PathBuf};
use std::process::Output;

use anyhow::{Context, Result};
use tokio::process::Command;

use super::Cluster;
use crate::lab::host::{command_in, run, run_unchecked};
use crate::wait::{WAIT_SECONDS_MAX, patience, until};

impl Cluster {
    /// The operator's command against this cluster, not yet started.
    ///
    /// # Errors
    /// When the lab's folder is not there.
    pub fn cli(&self, arguments: &[&str]) -> Result<Command> {
        let pki = self.pki()?;
        let mut command = command_in(&self.router, None, &self.binaries.join("clustermesh"));
        command
            .args(["--endpoint", &self.endpoints().join(",")])
            .arg("--ca")
            .arg(pki.join("ca.crt"))
            .arg("--cert")
            .arg(pki.join(&self.name).join("admin.crt"))
            .arg("--key")
            .arg(pki.join(&self.name).join("admin.key"))
            .args(arguments);
        Ok(command)
    }

    /// The operator's command with its options, as a person would type it.
    #[must_use]
    pub fn cli_text(&self) -> String {
        let pki = &self.pki;
        format!(
            "nsenter --net=/run/netns/{} {} --endpoint {} --ca {ca} --cert {own}.crt --key {own}.key status",
            self.router,
            self.binaries.join("clustermesh").display(),
            self.endpoints().join(","),
            ca = pki.join("ca.crt").display(),
            own = pki.join(&self.name).join("admin").display(),
        )
    }

    /// Runs the operator's command and returns what it printed.
    ///
    /// # Errors
    /// When it fails.
    pub async fn run_cli(&self, arguments: &[&str]) -> Result<String> {
        let output = run(&mut self.cli(arguments)?).await?;
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }

    /// Runs an operator's command that also connects to another cluster's server.
    ///
    /// # Errors
    /// When it fails.
    pub async fn run_cli_with(&self, peer: &Self, arguments: &[&str]) -> Result<String> {
        let pki = peer.pki()?.join(&peer.name);
        let mut command = self.cli(arguments)?;
        command
            .args(["--peer-endpoint", &peer.endpoints().join(",")])
            .arg("--peer-ca")
            .arg(peer.pki()?.join("ca.crt"))
            .arg("--peer-cert")
            .arg(pki.join("admin.crt"))
            .arg("--peer-key")
            .arg(pki.join("admin.key"));
        let output = run(&mut command).await?;
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }

    /// Runs the operator's command, whatever its exit code.
    ///
    /// # Errors
    /// When it cannot be started.
    pub async fn try_cli(&self, arguments: &[&str]) -> Result<Output> {
        run_unchecked(&mut self.cli(arguments)?).await
    }

    /// Applies manifests.
    ///
    /// # Errors
    /// When the server refuses them.
    pub async fn apply(&self, manifests: &str) -> Result<()> {
        let file = tempfile_in(&self.folder, manifests)?;
        let path = file.to_str().context("file name")?;
        self.run_cli(&["apply", "-f", path]).await?;
        std::fs::remove_file(&file)?;
        Ok(())
    }

    /// Waits until every node of this cluster has applied everything that all clusters have at this moment.
    ///
    /// # Errors
    /// When that hangs; the message names the laggards.
    pub async fn wait_converged(&self) -> Result<()> {
        self.converged_within(patience(WAIT_SECONDS_MAX).as_secs())
            .await
    }

    /// Waits until `status --wait` fails with this in its message.
    ///
    /// # Errors
    /// When that does not happen.
    pub async fn until_wait_fails(&self, naming: &str) -> Result<()> {
        until("the failure of status --wait", || async {
            let wait = self
                .try_cli(&["status", "--wait", "--timeout", "1s"])
                .await?;
            let said = String::from_utf8_lossy(&wait.stderr);
            Ok((!wait.status.success() && said.contains(naming)).then_some(()))
        })
        .await
    }

    /// The same with another limit.
    ///
    /// # Errors
    /// When it takes longer than `seconds_max`.
    pub async fn converged_within(&self, seconds_max: u64) -> Result<()> {
        let mut wait = self.cli(&["status", "--wait", "--timeout", &format!("{seconds_max}s")])?;
        // Many scenarios provoke refusals. Released CLIs ignore the variable, and would reject the flag.
        run(wait.env("CLUSTERMESH_REVISIONS_ONLY", "true")).await?;
        Ok(())
    }
}

fn tempfile_in(folder: &Path, text: &str) -> Result<PathBuf> {
    use std::sync::atomic::{AtomicU32, Ordering};
    static FILES: AtomicU32 = AtomicU32::new(0);
    let number = FILES.fetch_add(1, Ordering::Relaxed);
    let path = folder.join(format!("manifest-{number}.yaml"));
    std::fs::write(&path, text)?;
    Ok(path)
}

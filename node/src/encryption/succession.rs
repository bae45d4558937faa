//! Hands the helper processes that outlive an agent over to the program of an upgraded one. Traffic goes on meanwhile.

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use anyhow::Context as _;
use clustermesh_encryption::process::{OWN_FILE, take_over};
use clustermesh_process::readiness;
use nix::sys::signal::{Signal, kill};
use tokio::process::Command;
use tokio::time::{sleep, timeout};

use super::devices::DEVICE_NAMES;
use super::paths::hung::forwarders;
use crate::base::config::Config;

/// A successor is ready after ten seconds even without all paths.
const READY_MAX: Duration = Duration::from_secs(30);
const LOOK_INTERVAL: Duration = Duration::from_millis(100);

/// Replaces the WireGuard devices in user space, and the forwarder. After an error, the previous process goes on.
pub(crate) async fn replace_helpers(config: &Config) -> anyhow::Result<()> {
    let (program, socket_dir) = (config.encryption.program(), &config.encryption.socket_dir);
    if program == Path::new(OWN_FILE) {
        for name in DEVICE_NAMES {
            tokio::task::block_in_place(|| take_over(&program, name, socket_dir))?;
        }
    }
    if config.encryption.start_forwarder {
        let replaced = replace_forwarder(&config.run_dir).await;
        replaced.context("cannot replace the forwarder")?;
    }
    Ok(())
}

async fn replace_forwarder(run_dir: &Path) -> anyhow::Result<()> {
    let previous = forwarders(run_dir)?;
    if previous.is_empty() {
        return Ok(());
    }
    let socket = run_dir.join("forwarder-ready.sock");
    let mut command = Command::new(std::env::current_exe()?);
    command.args(["forwarder", "--detached", "--run-dir"]);
    command.arg(run_dir).arg("--ready-socket").arg(&socket);
    let mut successor = command.stdin(Stdio::null()).stdout(Stdio::null()).spawn()?;
    let ready = async {
        let is_ready = |steps: String| steps.is_empty();
        while !readiness::pending(&socket).await.is_ok_and(is_ready) {
            sleep(LOOK_INTERVAL).await;
        }
    };
    let outcome = timeout(READY_MAX, ready).await;
    let _ = std::fs::remove_file(&socket);
    if outcome.is_err() {
        successor.kill().await?;
        anyhow::bail!("its successor does not get ready");
    }
    for pid in previous {
        kill(pid, Signal::SIGTERM)?;
    }
    Ok(())
}

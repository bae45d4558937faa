//! Gets a new agent onto the disk, and tries it before anything depends on it.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use clustermesh_client::enrolment::program;
use clustermesh_process::files::sync_directory_of;
use tokio::process::Command;
use tokio::task::block_in_place;
use tokio::time::{sleep, timeout};

use super::store;
use crate::base::config::Config;

/// A download may meet a replica that restarts, or that still has the previous agent.
const ATTEMPTS_MAX: u32 = 3;
const RETRY_PAUSE: Duration = Duration::from_secs(2);
/// All attempts together. The enrolment port has the same limit.
const DOWNLOAD_MAX: Duration = Duration::from_secs(600);
const TRY_MAX: Duration = Duration::from_secs(30);

/// Stores the program with this hash. It must run here, accept the configuration, and understand the running agent.
pub(super) async fn verified(config: &Config, url: &str, sha256: &str) -> anyhow::Result<()> {
    let is_hash = sha256.len() == 64 && sha256.bytes().all(|byte| byte.is_ascii_hexdigit());
    ensure!(is_hash, "the server's order has no SHA-256");
    ensure!(!url.is_empty(), "the servers have no enrolment.url");
    let ca = config.tls_files().context("server.tls is not set")?.ca;
    let path = store::path_of(sha256);
    let attempts = async {
        let mut attempt = 1;
        loop {
            match download(url, &ca, &path, sha256).await {
                Err(_) if attempt < ATTEMPTS_MAX => attempt += 1,
                outcome => return outcome,
            }
            sleep(RETRY_PAUSE).await;
        }
    };
    let outcome = timeout(DOWNLOAD_MAX, attempts).await;
    let outcome = outcome.unwrap_or_else(|late| Err(late.into()));
    outcome.context("cannot download the new agent")?;
    try_out(&path, &config.file)
        .await
        .context("the new agent does not work on this machine")
}

async fn download(url: &str, ca: &Path, path: &Path, sha256: &str) -> anyhow::Result<()> {
    let directory = path.parent().unwrap_or(path);
    let at = || path.display().to_string();
    // A helper process may still run an earlier copy, which then cannot be opened for writing.
    let _ = fs::remove_file(path);
    fs::create_dir_all(directory).with_context(at)?;
    program::download(url, ca, path).await?;
    block_in_place(|| {
        let file = File::open(path).with_context(at)?;
        ensure!(
            program::sha256(&file).with_context(at)? == sha256,
            "{url} serves another program than the rollout names; all servers need the same one"
        );
        file.set_permissions(Permissions::from_mode(0o700))
            .and_then(|()| file.sync_all())
            .and_then(|()| sync_directory_of(path))
            .and_then(|()| sync_directory_of(directory))
            .with_context(at)
    })
}

async fn try_out(path: &Path, config_file: &Path) -> anyhow::Result<()> {
    let mut command = Command::new(path);
    command.arg("--config").arg(config_file).arg("is-member");
    let output = command.stdin(Stdio::null()).kill_on_drop(true).output();
    let output = timeout(TRY_MAX, output).await.context("it hangs")?;
    let output = output.with_context(|| format!("cannot run {}", path.display()))?;
    let said = String::from_utf8_lossy(&output.stderr);
    let said = said.lines().next().unwrap_or_default();
    ensure!(output.status.success(), "{}: {said}", output.status);
    Ok(())
}

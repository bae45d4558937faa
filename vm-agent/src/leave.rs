//! `leave`: undoes `join`, on the server and on the machine.

use std::io::ErrorKind;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use clustermesh_client::{Client, ClientError};
use clustermesh_node::agent::FEATURES;
use clustermesh_node::base::config::Config;
use clustermesh_node::control::{servers, uninstall};
use clustermesh_node::kernel::host::last_session;
use clustermesh_node::upgrade::store;
use clustermesh_process::files::temporary_of;
use tokio::time::{Instant, sleep};

use crate::{resolver, service, settings};

/// Longest wait until a server answers, and has noticed the end of the agent's session.
const REVOKE_WAIT: Duration = Duration::from_secs(5);
/// Pause between two attempts.
const ATTEMPT_INTERVAL: Duration = Duration::from_millis(50);

/// Removes the machine's records, its agent, and what the agent has made.
///
/// # Errors
/// The agent does not end, or something cannot be removed.
pub async fn run(config: &Config, config_path: &Path) -> anyhow::Result<()> {
    // Names are resolved without the agent from here on.
    resolver::remove()?;
    service::stop().await?;
    // If the certificate is gone, an earlier `leave` has done this already.
    if settings::tls_files().cert.exists() {
        remove_records(config).await;
    }
    uninstall::cleanup(config, FEATURES).await?;
    remove_files(config_path)?;
    remove_if_empty(&clustermesh_node::spiffe::directory(config));
    remove_if_empty(&config.run_dir);
    // Other programs may have WireGuard devices, too.
    remove_if_empty(&config.encryption.socket_dir);
    println!("{} has left cluster {}", config.node, config.cluster);
    Ok(())
}

/// Never fails: a machine leaves even if it cannot reach its server. It may be the last one that knows of the cluster.
pub async fn remove_records(config: &Config) {
    let node = &config.node;
    match revoke(config).await {
        Ok(true) => {}
        Ok(false) => eprintln!(
            "clustermesh-vm: another machine has joined as {node}, and stays a member: this one is a copy of it, or the \
             other way round. To cut off both: clustermesh vm revoke {node}"
        ),
        // The cluster has revoked this machine, and its name may be a successor's by now.
        Err(error) if error.is_denied() => eprintln!(
            "clustermesh-vm: the cluster no longer accepts this machine, so only its files are removed"
        ),
        Err(error) => eprintln!(
            "clustermesh-vm: {error}\nIf the cluster still lists this machine, and no other has taken its name, remove it with: clustermesh vm revoke {node}"
        ),
    }
}

/// Returns false if another machine holds the name.
async fn revoke(config: &Config) -> Result<bool, ClientError> {
    let client = Client::new(&servers::find(config).await.client)?;
    // Since a reboot, the agent may have had no session. Without any id, every session that is open
    // now counts as another machine's.
    let instance_id = last_session(&config.last_session_file())
        .or_else(|| std::fs::read_to_string(config.instance_file()).ok())
        .unwrap_or_default();
    let begun = Instant::now();
    loop {
        let node = config.node.clone();
        let outcome = client.revoke_own(node, instance_id.clone()).await;
        let may_change = match &outcome {
            // The session of this machine's own agent may still count for a moment, or be news to this server.
            Ok(is_revoked) => !is_revoked,
            Err(error) => error.is_transient(),
        };
        if !may_change || begun.elapsed() > REVOKE_WAIT {
            return outcome;
        }
        sleep(ATTEMPT_INTERVAL).await;
    }
}

/// Removes what is left of a `join` that wrote no configuration, or of an interrupted `leave`.
///
/// # Errors
/// Something cannot be removed, or the machine is a member with another configuration.
pub fn without_configuration(config_path: &Path) -> anyhow::Result<()> {
    ensure!(
        !service::is_there(),
        "there is no {}, but this machine has an agent: name the configuration of its `join` with --config",
        config_path.display()
    );
    resolver::remove()?;
    let may_be_listed = settings::tls_files().cert.exists();
    remove_files(config_path)?;
    println!("This machine is no member of a cluster; what was left of an attempt is removed");
    if may_be_listed {
        println!(
            "The server had enrolled it already. `clustermesh vm list` shows it as joining for a day; to remove it now: \
             clustermesh vm revoke NAME"
        );
    }
    Ok(())
}

/// Removes the configuration last of the files that another `leave` would need.
fn remove_files(config_path: &Path) -> anyhow::Result<()> {
    let is_downloaded = store::is_downloaded();
    let state = Path::new(settings::STATE_DIR);
    remove(std::fs::remove_dir_all(state), state)?;
    let log = Path::new(service::LOG_FILE);
    remove(std::fs::remove_file(log), log)?;
    // A killed `join` may have left an unfinished configuration; released versions used the second name.
    for file in [
        temporary_of(config_path),
        config_path.with_extension("new"),
        // A join command leaves its download if the checksum fails.
        Path::new(store::INSTALLED).with_extension("new"),
        config_path.to_owned(),
    ] {
        remove(std::fs::remove_file(&file), &file)?;
    }
    for file in [state, config_path] {
        if let Some(folder) = file.parent() {
            remove_if_empty(folder);
        }
    }
    // A program that a package has installed stays.
    let program = Path::new(store::INSTALLED);
    if is_downloaded {
        remove(std::fs::remove_file(program), program)?;
    }
    Ok(())
}

/// The folder stays if it contains files of others.
fn remove_if_empty(folder: &Path) {
    let _ = std::fs::remove_dir(folder);
}

fn remove(removed: std::io::Result<()>, path: &Path) -> anyhow::Result<()> {
    match removed {
        Err(error) if error.kind() != ErrorKind::NotFound => {
            Err(error).with_context(|| format!("cannot remove {}", path.display()))
        }
        _ => Ok(()),
    }
}

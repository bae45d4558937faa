//! `join` on a machine that has joined before. Configuration management and boot scripts repeat it all the time.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::ensure;
use clustermesh_client::enrolment::{Enrolling, reach};
use clustermesh_node::agent;
use clustermesh_node::base::config::Config;
use clustermesh_node::control::command;
use clustermesh_rpc::v1::AgentStatusResponse;
use tokio::time::{Instant, sleep};

use super::JoinArgs;
use super::patience::Patience;
use crate::resolver;
use crate::settings::STATE_DIR;

/// A running agent has this long to return to a server that has just restarted.
const RETURN_WAIT: Duration = Duration::from_secs(15);
const LOOK_INTERVAL: Duration = Duration::from_millis(500);

/// This file exists until `join` has set up names. An agent that has failed in `join` may come up later by itself.
pub fn unfinished() -> PathBuf {
    Path::new(STATE_DIR).join("is-joining")
}

/// The last step of `join`.
pub async fn finish(status: &AgentStatusResponse, config: &Config) {
    if let Some(address) = resolver::agent_address(status) {
        println!("{}", resolver::add(address, config).await);
    }
    // If it stays, the next `join` only repeats this step.
    let _ = std::fs::remove_file(unfinished());
}

/// Whether the server has registered this machine, and the kernel holds the mesh's records.
pub fn is_member(status: &AgentStatusResponse) -> bool {
    status.server_connected
        && !status.applied.is_empty()
        && status.endpoints.iter().any(|endpoint| endpoint.registered)
}

/// Whether this machine is a healthy member now.
pub async fn is_healthy(config: &Config) -> bool {
    let status = command::ask_status(config).await;
    status.is_ok_and(|status| is_member(&status))
}

/// Returns the message for a healthy member, and `None` if the machine has to join.
///
/// # Errors
/// The arguments ask a healthy member to become another one, or the server stays away.
pub async fn unchanged(
    args: &JoinArgs,
    asking: &Enrolling,
    config_path: &Path,
    patience: &mut Patience,
) -> anyhow::Result<Option<String>> {
    let Ok(config) = agent::load_config(config_path) else {
        return Ok(None);
    };
    let mut reached: Option<Instant> = None;
    let status = loop {
        match command::ask_status(&config).await {
            Ok(status) if is_member(&status) => break status,
            Ok(_) if reached.is_none_or(|since| since.elapsed() < RETURN_WAIT) => {}
            _ => return Ok(None),
        }
        if reached.is_none() {
            match reach(asking).await {
                Err(error) if error.may_pass() => patience.wait(error).await?,
                _ => reached = Some(Instant::now()),
            }
        }
        sleep(LOOK_INTERVAL).await;
    };
    let (node, cluster) = (&config.node, &config.cluster);
    let (token, name) = (args.token.as_ref(), args.name.as_ref());
    ensure!(
        token.is_none_or(|token| token.cluster == *cluster) && name.is_none_or(|name| name == node),
        "this machine is a member of cluster {cluster} as {node}: run `clustermesh-vm leave` before it joins another cluster, or \
         under another name"
    );
    let upgrades = config.machine.as_ref().and_then(|machine| machine.upgrades);
    ensure!(
        !args.no_upgrades || upgrades == Some(false),
        "--no-upgrades: this machine is a member already, so set `upgrades = false` in [machine] of {}",
        config_path.display()
    );
    if unfinished().exists() {
        finish(&status, &config).await;
        return Ok(Some(format!("{node} is a member of cluster {cluster}")));
    }
    Ok(Some(format!(
        "{node} is a member of cluster {cluster} already; nothing was changed. To join with other labels or options, run \
         `clustermesh-vm leave` first"
    )))
}

//! Commands that ask one agent. It takes calls only on its Unix socket, so with a kubeconfig the command runs in its pod.

use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use clap::Args;
use clustermesh_kubernetes_admin::access::{Ended, Installation, NoKubeconfig};

use crate::global::{GlobalArgs, Output};
use crate::output;

pub const DEFAULT_SOCKET: &str = "/run/clustermesh/agent.sock";

#[derive(Debug, Args)]
pub struct AgentArgs {
    /// Socket of the node agent (`run_dir` of its configuration)
    #[arg(
        long,
        global = true,
        value_name = "FILE",
        env = "CLUSTERMESH_AGENT_SOCKET",
        default_value = DEFAULT_SOCKET
    )]
    pub socket: PathBuf,
    /// With a kubeconfig: the node whose agent is asked [default: any]. It needs the permission to exec into the agent's pod
    #[arg(long, global = true, value_name = "NAME")]
    pub node: Option<String>,
}

/// The cluster to run the command in. `None` if it is for this machine's agent.
pub async fn cluster(global: &GlobalArgs, args: &AgentArgs) -> Result<Option<Installation>> {
    let is_named = global.names_cluster() || args.node.is_some();
    // On a node the socket may be missing, or hidden from this user. Another node must not answer in its place.
    let is_node = args.socket.parent().is_some_and(Path::exists);
    let is_local = args.socket != Path::new(DEFAULT_SOCKET) || is_node || global.access.is_none();
    if is_local && !is_named {
        return Ok(None);
    }
    match Installation::find(&global.target()).await {
        Err(error) if !is_named && error.is::<NoKubeconfig>() => Ok(None),
        found => found.map(Some),
    }
}

/// Runs `clustermesh LINE` beside the agent.
pub async fn run(
    global: &GlobalArgs,
    args: &AgentArgs,
    cluster: &Installation,
    mut line: String,
) -> Result<()> {
    let (pod, node) = cluster.agent_pod(args.node.as_deref()).await?;
    if args.node.is_none() {
        output::note(&format!(
            "clustermesh: asking node {node} of {cluster}; --node chooses another"
        ));
    }
    if output::is_yaml() {
        line += " --output=yaml";
    } else if global.output == Output::Json {
        line += " --output=json";
    }
    let words = ["clustermesh"].into_iter().chain(line.split(' '));
    let ended = cluster.run_beside_agent(&pod, words.map(str::to_owned).collect());
    ensure!(
        ended.await? == Ended::Well,
        "the command failed on node {node}"
    );
    Ok(())
}

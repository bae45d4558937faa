//! `encryption` with a kubeconfig. Agents take these calls only on their Unix socket, so the command runs in an agent's pod.

use std::path::Path;

use anyhow::{Result, ensure};
use clustermesh_kubernetes::access::{Ended, Installation, NoKubeconfig};

use super::{DEFAULT_SOCKET, EncryptionArgs, EncryptionCommand};
use crate::global::{GlobalArgs, Output};
use crate::output;

/// The cluster to run the command in. `None` if it is for this machine's agent.
pub async fn cluster(global: &GlobalArgs, args: &EncryptionArgs) -> Result<Option<Installation>> {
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

pub async fn run(global: &GlobalArgs, args: &EncryptionArgs, cluster: &Installation) -> Result<()> {
    let (pod, node) = cluster.agent_pod(args.node.as_deref()).await?;
    if args.node.is_none() {
        output::note(&format!(
            "clustermesh: asking node {node} of {cluster}; --node chooses another"
        ));
    }
    let mut line = match &args.command {
        EncryptionCommand::Status { verify: false } => "status".to_owned(),
        EncryptionCommand::Status { verify: true } => "status --verify".to_owned(),
        EncryptionCommand::Rotate(rotate) if rotate.wait => {
            format!("rotate --wait --timeout={}ms", rotate.timeout.as_millis())
        }
        EncryptionCommand::Rotate(_) => "rotate".to_owned(),
    };
    if global.output == Output::Json {
        line += " --output=json";
    }
    let words = ["clustermesh", "encryption"]
        .into_iter()
        .chain(line.split(' '));
    let ended = cluster.run_beside_agent(&pod, words.map(str::to_owned).collect());
    ensure!(
        ended.await? == Ended::Well,
        "the command failed on node {node}"
    );
    Ok(())
}

//! Helpers for runtime security. A test's policy selects only its own pods, and names only copies of harmless binaries.

use std::path::Path;

use anyhow::{Result, bail};
use serde_json::{Value, json};

use super::NAMESPACE;
use crate::lab::cluster::Cluster;
use crate::lab::host::{run_unchecked, sh};
use crate::lab::node::Node;
use crate::lab::pod::Pod;

/// Copies a program of `/usr/bin` into the node's directory, and returns the copy's path.
///
/// # Errors
/// When it cannot be copied.
pub async fn copy_of(node: &Node, program: &str, name: &str) -> Result<String> {
    let copy = node
        .folder()
        .canonicalize()?
        .join(name)
        .display()
        .to_string();
    // A file that this process had open for writing could not be executed while another thread forks.
    sh("cp", &[&format!("/usr/bin/{program}"), &copy]).await?;
    Ok(copy)
}

/// A policy for the pods with this `app`. `spec` has its hooks and options.
#[must_use]
pub fn policy(name: &str, app: &str, mut spec: Value) -> String {
    spec["podSelector"] = json!({"matchLabels": {"app": app}});
    let policy = json!({"apiVersion": "cilium.io/v1alpha1", "kind": "TracingPolicyNamespaced",
        "metadata": {"namespace": NAMESPACE, "name": name}, "spec": spec});
    format!("{policy}\n")
}

/// The `spec` that kills these binaries.
#[must_use]
pub fn forbidding(paths: &[&str]) -> Value {
    json!({"kprobes": [{
        "call": "security_bprm_check", "syscall": false, "args": [{"index": 0, "type": "linux_binprm"}],
        "selectors": [{
            "matchArgs": [{"index": 0, "operator": "Equal", "values": paths}],
            "matchActions": [{"action": "Sigkill"}]}]}]})
}

/// Runs a line of `sh` in the pod, and returns its status. 137 means SIGKILL.
///
/// # Errors
/// When the shell cannot be started.
pub async fn status_of(pod: &Pod, line: &str) -> Result<Option<i32>> {
    let mut command = pod.command(Path::new("sh"));
    // The last command would otherwise replace the shell.
    command.args(["-c", &format!("{line}; exit $?")]);
    Ok(run_unchecked(&mut command).await?.status.code())
}

/// Runs a line that ends with a copy of `touch`. Returns whether that ran; if not, it was killed before it did anything.
///
/// # Errors
/// When it failed in another way, or was killed too late.
pub async fn runs(pod: &Pod, line: &str) -> Result<bool> {
    let directory = tempfile::tempdir()?;
    let witness = directory.path().join("ran");
    let status = status_of(pod, &format!("{line} {}", witness.display())).await?;
    match (status, witness.exists()) {
        (Some(0), true) => Ok(true),
        (Some(137), false) => Ok(false),
        (status, ran) => bail!("{line} in {}: status {status:?}, it ran: {ran}", pod.name()),
    }
}

/// The output of `clustermesh events` for the cluster's first node, with these further flags.
///
/// # Errors
/// When the node does not answer.
pub async fn events(cluster: &Cluster, flags: &[&str]) -> Result<Vec<Value>> {
    let begin = ["events", "-o", "json", "--node", cluster.node(0).name()];
    let text = cluster.run_cli(&[&begin[..], flags].concat()).await?;
    let events = text.lines().map(serde_json::from_str::<Value>);
    Ok(events.collect::<Result<_, _>>()?)
}

//! Pods under transparent mTLS, for the demo, the scenarios and the benchmark.

use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use nix::sys::signal::Signal;

use super::{NAMESPACE, until};
use crate::lab::cluster::Cluster;
use crate::lab::host::command_in;
use crate::lab::node::Node;
use crate::lab::pod::Pod;
use crate::lab::process::Process;
use crate::lab::{Lab, LabConfig};

/// The label, as the controller copies it from a Namespace to its pods' Workloads.
const NAMESPACE_LABEL: &str = "io.cilium.k8s.namespace.labels.clustermesh.io/mtls";

/// The directory with `ca.crt` and `ca.key` for a cluster's SVIDs.
///
/// # Errors
/// The lab's folder is not there.
pub fn authority(cluster: &Cluster) -> Result<PathBuf> {
    Ok(cluster
        .authority()?
        .join(format!("mtls-{}", cluster.name())))
}

/// Makes a running cluster issue SVIDs. `settings` are further lines of `[spiffe]`.
///
/// # Errors
/// Its server does not restart.
pub async fn issue_svids(cluster: &mut Cluster, settings: &str) -> Result<()> {
    let directory = authority(cluster)?;
    cluster.make_authority(&directory).await?;
    let [certificate, key] = ["ca.crt", "ca.key"].map(|name| directory.join(name));
    let table = format!("\n[spiffe]\nca_cert = {certificate:?}\nca_key = {key:?}\n{settings}");
    cluster.edit_server_config(|config| config + &table)?;
    cluster.stop_server(Signal::SIGTERM).await?;
    cluster.restart_server().await
}

/// Builds a lab whose agents record flows. It is not started.
///
/// # Errors
/// As [`Lab::build`].
pub async fn lab_with_flows(config: LabConfig) -> Result<Lab> {
    let (agents, mut lab) = (config.agents_per_cluster, Lab::build(config).await?);
    for cluster in 0..lab.clusters().len() {
        for index in 0..agents {
            let node = lab.cluster_mut(cluster).node_mut(index);
            node.edit_config(|text| format!("{text}\n[hubble]\nenabled = true\n"));
        }
    }
    Ok(lab)
}

/// The Workload of a pod whose label `app` and whose account are `app`. `mode` is its namespace's, or empty.
#[must_use]
pub fn workload(node: &Node, name: &str, app: &str, mode: &str) -> String {
    let label = match mode {
        "" => String::new(),
        _ => format!(", {NAMESPACE_LABEL}: {mode}"),
    };
    format!(
        "apiVersion: clustermesh.io/v1\nkind: Workload\n\
         metadata: {{namespace: {NAMESPACE}, name: {name}, labels: {{app: {app}{label}}}}}\n\
         spec: {{node: {}, serviceAccount: {app}}}\n---\n",
        node.name()
    )
}

/// Starts such a pod.
///
/// # Errors
/// The server or the CNI plugin refuses.
pub async fn add_pod(
    cluster: &Cluster,
    node: usize,
    name: &str,
    app: &str,
    mode: &str,
) -> Result<Pod> {
    let node = cluster.node(node);
    cluster.apply(&workload(node, name, app, mode)).await?;
    node.add_pod(NAMESPACE, name).await
}

/// Waits until a flow of the cluster has all of these words in its line.
///
/// # Errors
/// None has; the message has the last flows.
pub async fn until_flow(cluster: &Cluster, words: &[&str]) -> Result<()> {
    until(&format!("a flow with {words:?}"), || async {
        let text = cluster.run_cli(&["flows", "--last", "2000"]).await?;
        let is_there = text
            .lines()
            .any(|line| words.iter().all(|word| line.contains(word)));
        let last: Vec<&str> = text.lines().rev().take(40).collect();
        ensure!(is_there, "{}", last.join("\n"));
        Ok(Some(()))
    })
    .await
}

/// tcpdump at a node's port of its router. It prints the bytes of all packets.
#[derive(Debug)]
pub struct Wiretap(Process);

impl Wiretap {
    /// Starts it.
    ///
    /// # Errors
    /// tcpdump does not start.
    pub async fn open(lab: &Lab, cluster: &Cluster, node: &Node) -> Result<Self> {
        let mut command = command_in(cluster.router_netns(), None, Path::new("tcpdump"));
        command.args([
            "-Z",
            "root",
            "-n",
            "-l",
            "-A",
            "-s",
            "512",
            "--immediate-mode",
        ]);
        command.args(["-i", node.name(), "udp port 8472"]);
        let process = Process::start("tcpdump", &mut command, &lab.folder().join("wiretap.log"))?;
        let listens = || async { Ok(process.log_tail().contains("listening on").then_some(())) };
        until("tcpdump listens", listens).await?;
        Ok(Self(process))
    }

    /// Waits for `last`, which the caller has sent in clear text. Then checks that tunnels have passed, and `secret` has not.
    ///
    /// # Errors
    /// That is not so.
    pub async fn never_saw(self, secret: &str, last: &str) -> Result<()> {
        let text = until("the capture has the clear text", || async {
            let text = String::from_utf8_lossy(&std::fs::read(self.0.log())?).into_owned();
            Ok(text.contains(last).then_some(text))
        });
        let text = text.await?;
        let leak = text.lines().find(|line| line.contains(secret));
        ensure!(leak.is_none(), "clear text on the wire: {leak:?}");
        ensure!(text.contains(".15008"), "the capture has no tunnel");
        self.0.stop(Signal::SIGINT).await.map(drop)
    }
}

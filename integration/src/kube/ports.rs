//! `clustermesh install` on nodes whose firewall closes ports.

use std::net::{TcpListener, UdpSocket};
use std::path::Path;
use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use nix::sys::signal::Signal;
use serde_json::json;

use super::cluster::KubeCluster;
use super::rows::{PRODUCT_NAMESPACE, seconds};
use super::{Scene, Tools, family, install, modes};
use crate::demo::Measured;
use crate::lab::host::{command_in, netns_path, run, run_unchecked};
use crate::lab::process::Process;
use crate::lab::tap::in_netns;
use crate::scenario::until;

/// The tunnel bypasses this, so the check must not take UDP 8472 for closed.
const ON_NODE: &str =
    "table inet node { chain input { type filter hook input priority 0; udp dport 8472 drop; }; }";
const RUNNING: &str =
    "get pods --all-namespaces --field-selector=status.phase=Running --output=name";

pub async fn ports(scene: &mut Scene) -> Result<Measured> {
    modes::up(scene).await?;
    let (tools, a, home) = (&scene.tools, &scene.clusters[0], scene.lab.cluster(0));
    let (first, second) = (home.node(0), home.node(1));
    let provider = json!({"spec": {"providerID": "aws:///zone/i-1"}});
    a.kubectl(&format!("patch node {} --patch={provider}", first.name()))
        .await?;
    let nft = |netns: &str| command_in(netns, None, Path::new("nft"));
    let (from, to, address) = (first.name(), second.name(), family::node(second));
    let in_network = format!(
        "table bridge closed {{ chain forward {{ type filter hook forward priority 0; \
         oifname {to} udp dport 8472 drop; oifname {to} tcp dport 12381 drop; }}; }}"
    );
    run(nft(home.router_netns()).arg(in_network)).await?;
    run(nft(second.netns()).arg(ON_NODE)).await?;
    let before = objects(a).await?;

    says(tools, a, "install --dry-run", true, &["are not checked"]).await?;
    checking(tools, a).await?.stop(Signal::SIGINT).await?;
    ensure!(objects(a).await? == before, "Ctrl-C has left objects");
    // Its pods hold the ports that the next run needs, as those of a killed command would.
    let overtaken = checking(tools, a).await?;
    let closed = ["UDP 8472", "TCP 12381"]
        .map(|port| format!("{port} is closed from {from} to {to} ({address}). "));
    let expected: [&str; 4] = [
        &closed[0],
        &closed[1],
        "open: TCP 12379, TCP 4244\n",
        "eks.md",
    ];
    says(tools, a, "install", false, &expected).await?;
    ensure!(
        !overtaken.wait().await?.success(),
        "an `install` has gone on without its check"
    );
    let after = objects(a).await?;
    ensure!(after == before, "the cluster has changed: {after}");

    // Flannel holds the first one.
    let held = in_netns(&netns_path(second.netns()), || {
        Ok((
            UdpSocket::bind("[::]:8472")?,
            TcpListener::bind("[::]:12381")?,
        ))
    })?;
    let unchecked = format!("TCP 12381 is not checked on {to}: Address already in use");
    says(tools, a, "install", false, &[&closed[0], &unchecked]).await?;
    drop(held);
    // Without an image, no agent takes the nodes over.
    let regardless =
        "install --skip-port-check --no-wait --image=absent:1 --set=imagePullPolicy=Never";
    says(
        tools,
        a,
        regardless,
        false,
        &["cannot pull the image absent:1"],
    )
    .await?;
    let after = objects(a).await?;
    ensure!(
        after == before,
        "a failed `install` has left objects: {after}"
    );
    let regardless = format!("{regardless} --set=upgradeCheck=false");
    says(tools, a, &regardless, true, &["are not checked"]).await?;
    install::json(tools, a, "uninstall --yes --keep-nodes").await?;

    run(nft(home.router_netns()).arg("delete table bridge closed")).await?;
    let begun = Instant::now();
    let process = start(tools, a, "open.log").await?;
    let open = "open: TCP 12379, TCP 12381, UDP 8472, TCP 4244\n";
    until("`install` finds the ports open", || async {
        let said = std::fs::read_to_string(process.log())?;
        ensure!(
            said.contains(open) && said.contains("applying chart"),
            "{said}"
        );
        Ok(Some(()))
    })
    .await?;
    let measured = seconds(
        begun,
        "s until `install` applies the chart, once they are open",
    );
    ensure!(process.wait().await?.success(), "`install` has failed");

    run(install::cli(tools, a).args(["connectivity", "test"])).await?;
    a.wait("wait --for=delete namespace --selector=clustermesh.io/port-check")
        .await?;

    let upgrade = "upgrade --no-wait --set entryPoint.type=LoadBalancer";
    says(tools, a, upgrade, true, &[]).await?;
    let service =
        format!("get service clustermesh-entry-point -n {PRODUCT_NAMESPACE} --output=json");
    let service = a.kubectl(&service).await?;
    ensure!(service.contains("internet-facing"), "{service}");

    install::json(tools, a, "uninstall --yes --keep-nodes").await?;
    says(
        tools,
        a,
        "install --no-wait",
        true,
        &["an earlier installation is still loaded"],
    )
    .await?;
    Ok(measured)
}

/// All that an installation or its check would create first.
async fn objects(cluster: &KubeCluster) -> Result<String> {
    let active = "get namespaces --field-selector=status.phase=Active --output=name";
    let others = "get daemonsets,customresourcedefinitions --all-namespaces --output=name";
    let lists = tokio::try_join!(
        cluster.kubectl(active),
        cluster.kubectl(others),
        cluster.kubectl(RUNNING)
    )?;
    Ok(<[String; 3]>::from(lists).concat())
}

async fn says(
    tools: &Tools,
    cluster: &KubeCluster,
    line: &str,
    succeeds: bool,
    expected: &[&str],
) -> Result<()> {
    let output = run_unchecked(&mut modes::command(tools, cluster, line, json!({})).await?).await?;
    let said = String::from_utf8_lossy(&output.stderr);
    ensure!(
        output.status.success() == succeeds && expected.iter().all(|words| said.contains(words)),
        "`{line}` must say {expected:?}: {said}"
    );
    Ok(())
}

async fn start(tools: &Tools, cluster: &KubeCluster, log: &str) -> Result<Process> {
    let mut command = modes::command(tools, cluster, "install --timeout=140s", json!({})).await?;
    Process::start("install", &mut command, &cluster.folder().join(log))
}

/// Starts an `install`, and waits until its check's pods run.
async fn checking(tools: &Tools, cluster: &KubeCluster) -> Result<Process> {
    let process = start(tools, cluster, "interrupted.log").await?;
    until("the check's pods run", || async {
        let running = cluster.kubectl(RUNNING).await?.lines().count();
        Ok((running == cluster.nodes().count()).then_some(()))
    })
    .await
    .with_context(|| process.log_tail())?;
    Ok(process)
}

//! Running UDP flows do not turn to clear text when a peer loses its last node, as in a scale to zero.

use std::net::UdpSocket;

use anyhow::{Result, ensure};
use clustermesh_integration::lab::capture::Capture;
use clustermesh_integration::lab::host::netns_path;
use clustermesh_integration::lab::tap::in_netns;
use clustermesh_integration::lab::{Lab, LabConfig};
use clustermesh_integration::scenario::{NAMESPACE, until, workload};
use nix::sys::signal::Signal;

async fn scenario(lab: &mut Lab) -> Result<()> {
    lab.start().await?;
    let mut pods = Vec::new();
    for cluster in lab.clusters() {
        cluster.apply(&workload("web", "web")).await?;
        pods.push(cluster.node(0).add_pod(NAMESPACE, "web").await?);
    }
    let gone = pods[1].address(false)?;
    let bind = |netns| in_netns(&netns_path(netns), || Ok(UdpSocket::bind("0.0.0.0:0")?));
    let senders = [
        bind(pods[0].netns())?,
        bind(lab.cluster(0).node(0).netns())?,
    ];
    lab.cluster(1).wait_converged().await?;
    for sender in &senders {
        sender.send_to(b"secret", (gone, 7000))?;
    }

    lab.cluster_mut(1)
        .node_mut(0)
        .stop_agent(Signal::SIGTERM)
        .await?;
    let (a, b) = (lab.cluster(0), lab.cluster(1));
    until("the node's session expires", || async {
        b.run_cli(&["delete", "node", b.node(0).name()])
            .await
            .map(Some)
    })
    .await?;
    let nodes = async || anyhow::Ok(a.run_cli(&["get", "nodes"]).await?.lines().count() - 1);
    until("the peer has no node", || async {
        anyhow::Ok((nodes().await? == 1).then_some(()))
    })
    .await?;
    a.wait_converged().await?;

    let outside = lab.cluster(0).replica(0).address().to_string();
    let filter = format!("udp dst port 7000 and (dst host {gone} or dst host {outside})");
    let tap = Capture::open(lab, a, a.node(0), &filter).await?;
    for sender in &senders {
        // The kernel may refuse it at once.
        _ = sender.send_to(b"secret", (gone, 7000));
        sender.send_to(b"control", (outside.as_str(), 7000))?;
    }
    let seen = tap.close().await?;
    ensure!(
        seen.len() == 2 && seen.iter().all(|line| !line.contains(gone)),
        "{seen:?}"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn nothing_follows_the_pods_of_a_peer_without_nodes() {
    let config = LabConfig {
        nodes_per_cluster: 1,
        agents_per_cluster: 1,
        encryption: "mode = \"inter-cluster\"",
        ..LabConfig::two_by_two().unwrap()
    };
    Lab::within(config, scenario).await.unwrap();
}

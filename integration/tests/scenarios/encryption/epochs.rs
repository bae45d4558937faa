//! Clusters whose keys have different epochs, as when two of different age are connected.

use std::time::{Duration, SystemTime};

use anyhow::Result;
use clustermesh_integration::lab::capture::{Capture, PODS_IN_CLEAR};
use clustermesh_integration::lab::node::Node;
use clustermesh_integration::lab::{Lab, LabConfig};
use clustermesh_integration::scenario::encrypted::{
    Streams, all_reach_all, nothing_in_clear, pods, until_epoch, until_first_reaches_all,
};
use clustermesh_integration::scenario::until;
use nix::sys::signal::Signal;

const KEY_FILE: &str = "wireguard.key";

/// Makes the node's key old enough to follow the epoch of another cluster.
fn age_key(node: &Node) -> Result<()> {
    let key = std::fs::File::open(node.state_folder().join(KEY_FILE))?;
    Ok(key.set_modified(SystemTime::now() - Duration::from_secs(3_600))?)
}

#[tokio::test(flavor = "multi_thread")]
async fn clusters_at_different_epochs_talk_while_a_rotation_waits_for_a_server() -> Result<()> {
    let config = LabConfig {
        encryption: "mode = \"all\"\nstrict = true",
        nodes_per_cluster: 1,
        agents_per_cluster: 1,
        ..LabConfig::two_by_two()?
    };
    let mut lab = Lab::running(config).await?;
    for (cluster, epoch) in [(0, "epoch 3"), (1, "epoch 40")] {
        // An agent that stops before it has noted its store distrusts that store for ten minutes, and ends no rotation meanwhile.
        lab.cluster(cluster).wait_converged().await?;
        let node = lab.cluster_mut(cluster).node_mut(0);
        node.stop_agent(Signal::SIGTERM).await?;
        let file = node.state_folder().join(KEY_FILE);
        let key = std::fs::read_to_string(&file)?;
        std::fs::write(&file, key.replace("epoch 0", epoch))?;
    }
    for cluster in [0, 1] {
        lab.cluster_mut(cluster).node_mut(0).start_agent().await?;
    }
    let taps = Capture::everywhere(&lab, PODS_IN_CLEAR).await?;
    let (pods, servers) = pods(&lab).await?;
    until_first_reaches_all(&pods).await?;
    let streams = Streams::begin(&pods).await?;
    let status = until_epoch(lab.cluster(0).node(0), 3).await?;
    assert_eq!(status["peers"][0]["epoch"], 40, "{status:#}");

    lab.cluster_mut(1).stop_server(Signal::SIGKILL).await?;
    let behind = lab.cluster(0).node(0);
    age_key(behind)?;
    until("a rotation to the epoch after the peer's", || async {
        let status = behind.encryption_status().await?;
        Ok((status["devices"][1]["epoch"] == 41).then_some(()))
    })
    .await?;
    all_reach_all(&pods).await?;

    lab.cluster_mut(1).restart_server().await?;
    age_key(lab.cluster(1).node(0))?;
    for cluster in lab.clusters() {
        until_epoch(cluster.node(0), 41).await?;
    }
    all_reach_all(&pods).await?;
    streams.finish().await?;
    nothing_in_clear(taps).await?;
    drop(servers);
    assert_eq!(lab.remove().await, Vec::<String>::new());
    Ok(())
}

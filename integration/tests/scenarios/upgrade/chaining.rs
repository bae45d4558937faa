//! A release has adopted the pods of `ptp` and `bridge`. Today's programs take them over, and then leave the nodes.

use anyhow::{Result, ensure};
use clustermesh_integration::lab::{Lab, LabConfig, binaries_folder};
use clustermesh_integration::older;
use clustermesh_integration::scenario::encrypted::{PORT, Streams, all_backends_answer};
use clustermesh_integration::scenario::workload;

use super::agents::upgrade_server;
use super::services::upgrade_agents;
use crate::network::chaining::{
    POLICY, Scene, new_pods_are_chained, policies_are_enforced, start_pod, until_endpoints,
};

async fn scenario(lab: &mut Lab) -> Result<()> {
    let today = binaries_folder()?;
    let mut scene = Scene::without_mesh(lab).await?;
    scene.join(lab).await?;
    let (a, pods, strangers) = (lab.cluster(0), &scene.pods, &scene.strangers);
    a.apply(POLICY).await?;
    a.apply(&workload("early", "other")).await?;
    a.wait_converged().await?;
    let mut early = start_pod(a.node(0), "early").await?;
    until_endpoints(a.node(0), 3).await?;
    a.wait_converged().await?;
    all_backends_answer(lab, pods).await?;

    let streams = Streams::begin(pods).await?;
    // `Drops` cannot open the release's maps. These probes also show a gap during the upgrade.
    let mut denied = Vec::new();
    for (from, to) in strangers.iter().rev().zip(pods) {
        let to = format!("{}:{PORT}", to.address(false)?);
        let probe = ["probe", "--to", &to, "--timeout-ms=200"];
        denied.push(from.start("denied", &probe).await?);
    }
    for (part, index) in [("server", 0), ("server", 1), ("agents", 0), ("agents", 1)] {
        println!("upgrading: {part} of {}", lab.cluster(index).name());
        match part {
            "server" => upgrade_server(lab.cluster_mut(index), &today).await,
            _ => upgrade_agents(lab.cluster_mut(index), &today).await?,
        }
        for cluster in lab.clusters() {
            cluster.wait_converged().await?;
        }
        all_backends_answer(lab, pods).await?;
    }
    for probe in denied {
        let seen = probe.finish().await?;
        ensure!(seen["ok"] == 0 && seen["failed"] != 0, "{seen}");
    }
    streams.finish().await?;
    policies_are_enforced(lab, pods, strangers).await?;

    // Today's plugin removes what the release's has added.
    early.set_programs(&today);
    early.detach_by_conflist().await?;
    until_endpoints(lab.cluster(0).node(0), 2).await?;
    new_pods_are_chained(lab, &pods[2]).await?;
    scene.leave(lab).await
}

#[tokio::test(flavor = "multi_thread")]
async fn adopted_pods_keep_their_connections_service_and_policy() -> Result<()> {
    let earlier = tempfile::tempdir()?;
    older::lab_programs(earlier.path()).await?;
    let config = LabConfig {
        selects_all_clusters: true,
        encryption: "mode = \"inter-cluster\"\nstrict = true",
        binaries: earlier.path().to_owned(),
        ..LabConfig::two_by_two()?
    };
    Lab::within(config, scenario).await
}

//! Ten idle clusters of one node, each behind a NAT. They meet at the first one, the hub.

use std::os::unix::fs::symlink;
use std::path::Path;
use std::time::Instant;

use anyhow::{Context, Result};
use clustermesh_integration::compare::{Figure, Named, Target};
use clustermesh_integration::lab::host::{command_in, run};
use clustermesh_integration::lab::node::Node;
use clustermesh_integration::lab::pod::Pod;
use clustermesh_integration::lab::{Lab, LabConfig, binaries_folder};
use clustermesh_integration::scenario::{behind_nat, encrypted, until};
use serde_json::Value;

use crate::footprint::{Daemons, IDLE_AFTER, busy_percent};
use crate::paired::{against, require_optimised};

const CLUSTERS: [&str; 10] = ["hub", "a", "b", "c", "d", "e", "f", "g", "h", "i"];
const PROGRAMS: [&str; 5] = [
    "clustermesh",
    "clustermesh-server",
    "clustermesh-node",
    "clustermesh-cni",
    "clustermesh-wireguard",
];
const TRAFFIC: &str = "clustermesh-lab-traffic";

struct Cost {
    busy_percent: f64,
    hub_packets_per_second: f64,
}

/// Measures today's programs, and then those of the last release in the directory `released`.
///
/// # Errors
/// When a mesh does not start, or its pods do not reach each other before and after the pause.
pub async fn run_all(released: &Path, progress: &dyn Fn(&str)) -> Result<Vec<Figure>> {
    require_optimised(&released.join("clustermesh-server"))?;
    let (today, earlier) = (binaries_folder()?, tempfile::tempdir()?);
    for program in PROGRAMS {
        let path = released.join(program);
        let path = path
            .canonicalize()
            .with_context(|| path.display().to_string())?;
        symlink(path, earlier.path().join(program))?;
    }
    symlink(today.join(TRAFFIC), earlier.path().join(TRAFFIC))?;
    let ours = measure(&today, progress).await?;
    let theirs = measure(earlier.path(), progress).await?;
    let row = |id, row, unit, value: fn(&Cost) -> f64, target| {
        let named = Named { id, row, unit };
        against(
            named,
            &[value(&ours)],
            clustermesh_integration::older::LAST,
            &[value(&theirs)],
            target,
        )
    };
    Ok(vec![
        row(
            "mesh-idle",
            "processor time of all daemons of ten idle clusters",
            "% of a core",
            |cost| cost.busy_percent,
            Target::RatioAtMost(1.05),
        ),
        row(
            "mesh-idle-packets",
            "packets that the hub's server receives meanwhile",
            "packets/s",
            |cost| cost.hub_packets_per_second,
            Target::Report,
        ),
    ])
}

async fn measure(programs: &Path, progress: &dyn Fn(&str)) -> Result<Cost> {
    progress(&format!(
        "building ten clusters from {}",
        programs.display()
    ));
    let config = LabConfig {
        clusters: CLUSTERS.map(str::to_owned).into(),
        binaries: programs.to_owned(),
        ..behind_nat::config(1)?
    };
    Lab::within(config, async |lab| idle(lab, progress).await).await
}

/// The lab checks backends more often than the default does.
pub(super) fn probe_as_by_default(node: &mut Node) {
    node.edit_config(|text| text.replace("\nprobe_interval_ms = 200", ""));
}

async fn idle(lab: &mut Lab, progress: &dyn Fn(&str)) -> Result<Cost> {
    for place in 0..CLUSTERS.len() {
        probe_as_by_default(lab.cluster_mut(place).node_mut(0));
    }
    behind_nat::start(lab).await?;
    let (pods, _servers) = encrypted::pods(lab).await?;
    until_all_reach(&pods).await?;
    progress("the clusters are idle for three minutes");
    tokio::time::sleep(IDLE_AFTER).await;
    let mut hosts = Vec::new();
    for cluster in lab.clusters() {
        hosts.push(Daemons::in_netns(cluster.replica(0).netns())?);
        hosts.push(Daemons::in_netns(cluster.node(0).netns())?);
    }
    let hub = lab.cluster(0).replica(0).netns();
    let (before, begun) = (received_packets(hub).await?, Instant::now());
    let busy = busy_percent(&hosts).await?;
    let packets = received_packets(hub).await? - before;
    let cost = Cost {
        busy_percent: busy.iter().sum(),
        hub_packets_per_second: packets / begun.elapsed().as_secs_f64(),
    };
    progress(&format!(
        "% of a core, for each server and node: {busy:.2?}; the hub gets {:.0} packets a second",
        cost.hub_packets_per_second
    ));
    // A mesh that has fallen apart would be cheap.
    until_all_reach(&pods).await?;
    Ok(cost)
}

async fn until_all_reach(pods: &[Pod]) -> Result<()> {
    for (place, from) in pods.iter().enumerate() {
        for to in pods.iter().skip(place + 1) {
            until(
                &format!("{} reaches {}", from.name(), to.name()),
                || async { from.ping(to.address(false)?).await.map(Some) },
            )
            .await?;
        }
    }
    Ok(())
}

async fn received_packets(netns: &str) -> Result<f64> {
    let mut ip = command_in(netns, None, Path::new("ip"));
    let shown = run(ip.args(["-j", "-s", "link", "show", "eth0"])).await?;
    let shown: Value = serde_json::from_slice(&shown.stdout)?;
    let packets = shown[0]["stats64"]["rx"]["packets"].as_f64();
    packets.context("ip shows no packet count")
}

//! Planned stops under load: the replicas are restarted, or replaced by another build, one after the other.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use clustermesh_integration::lab::cluster::Cluster;
use clustermesh_integration::lab::host::run;
use clustermesh_integration::scenario::{WAIT, until};
use clustermesh_integration::{older, promise};
use nix::sys::signal::Signal;
use serde_json::Value;
use tokio::process::Command;

use super::support::{
    ALL, agreed_leader, finish, in_lab, leader, load, others, scenario, scenario_config,
};

/// Load between two restarts.
const BETWEEN: Duration = Duration::from_millis(500);
/// Slightly less than the time that replicas wait for their leader before they elect another one.
const HANDED_OVER_MS_MAX: u64 = 800;

/// Whether one of them reports that it is the leader itself. The others may learn of it later.
async fn one_leads(cluster: &Cluster, among: &[usize]) -> bool {
    for index in among {
        if agreed_leader(cluster, &[*index]).await.is_some() {
            return true;
        }
    }
    false
}

#[tokio::test(flavor = "multi_thread")]
async fn rolling_restart_hands_over_and_loses_nothing() -> Result<()> {
    scenario(async |cluster| {
        let load = load(cluster).await?;
        // The leader comes first, so that it is restarted at least once.
        let first = leader(cluster, &ALL).await?;
        for index in [vec![first], others(first)].concat() {
            let led = leader(cluster, &ALL).await?;
            cluster.replica_mut(index).stop(Signal::SIGTERM).await?;
            let rest = others(index);
            if led == index {
                // Without a hand-over the others would now wait for an election.
                let ended = Instant::now();
                while !one_leads(cluster, &rest).await {
                    ensure!(
                        ended.elapsed() < WAIT,
                        "nobody leads: {}",
                        cluster.replica(index).log_text()?
                    );
                }
                let ms = promise::ms(ended.elapsed());
                promise::check("a stopped leader has a successor", ms, HANDED_OVER_MS_MAX)?;
            }
            load.goes_on(&rest).await?;
            cluster.replica_mut(index).start().await?;
            load.goes_on_everywhere().await?;
            load.run_for(BETWEEN).await;
        }
        finish(load, cluster, "rolling_restart").await?;
        Ok(())
    })
    .await
}

/// Waits until `status` names so many replicas of the release.
async fn until_skew_names(cluster: &Cluster, count: usize) -> Result<()> {
    let version = older::LAST;
    // There is no skew until the workspace's version is raised after a release.
    let count = if version == env!("CARGO_PKG_VERSION") {
        0
    } else {
        count
    };
    until("`status` names the earlier replicas", || async {
        let status = cluster.run_cli(&["status", "-o", "json"]).await?;
        let status: Value = serde_json::from_str(&status)?;
        let earlier = status["versionSkew"]["servers"][version].as_array();
        ensure!(earlier.map_or(0, Vec::len) == count, "{status}");
        Ok(Some(()))
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn rolling_upgrade_loses_nothing() -> Result<()> {
    let older = older::programs().await?.join("clustermesh-server");
    in_lab(scenario_config()?, async |lab| {
        let newer = lab.config().binaries.join("clustermesh-server");
        let cluster = lab.cluster_mut(0);
        for index in ALL {
            cluster.replica_mut(index).set_program(&older);
        }
        lab.start().await?;
        let cluster = lab.cluster_mut(0);
        run(Command::new(&newer).arg("--version")).await?;
        let load = load(cluster).await?;
        for index in ALL {
            cluster.replica_mut(index).stop(Signal::SIGTERM).await?;
            cluster.replica_mut(index).set_program(&newer);
            cluster.replica_mut(index).start().await?;
            let runs = std::fs::read_link(format!(
                "/proc/{}/exe",
                cluster.replica(index).process()?.pid()
            ))?;
            ensure!(runs == newer, "{} runs", runs.display());
            load.goes_on_everywhere().await?;
            until_skew_names(cluster, ALL.len() - 1 - index).await?;
            load.run_for(BETWEEN).await;
        }
        // A new replica must also read what the new ones have written, after another restart.
        let led = leader(cluster, &ALL).await?;
        cluster.replica_mut(led).stop(Signal::SIGTERM).await?;
        cluster.replica_mut(led).start().await?;
        load.goes_on_everywhere().await?;
        finish(load, cluster, "rolling_upgrade").await?;
        Ok(())
    })
    .await
}

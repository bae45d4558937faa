//! Helpers of the scenarios: a group of three replicas, its leader, and the removal of everything afterwards.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use clustermesh_api::etcd::rpc::StatusResponse;
use clustermesh_integration::history::{Load, LoadConfig};
use clustermesh_integration::lab::cluster::Cluster;
use clustermesh_integration::lab::{Lab, LabConfig};
use clustermesh_integration::promise;
use clustermesh_integration::scenario::WAIT_SECONDS_MAX;

/// Places of the replicas.
pub const ALL: [usize; 3] = [0, 1, 2];
/// Longest time for a group to agree on a leader.
const LEADER_SECONDS_MAX: u64 = WAIT_SECONDS_MAX;
/// Longest time without an acknowledged write while a majority is up and connected. An election takes one to two
/// seconds. The rest is for a busy machine.
const GAP_MS_MAX: u64 = 12_000;
/// Polling interval.
const LOOK_INTERVAL: Duration = Duration::from_millis(50);

/// A cluster with a server of three replicas and nothing else.
pub fn scenario_config() -> Result<LabConfig> {
    Ok(LabConfig {
        replicas: 3,
        ..LabConfig::one_cluster(0)?
    })
}

/// Runs `body` on such a cluster. Removes everything, even after a failure.
pub async fn scenario(body: impl AsyncFnOnce(&mut Cluster) -> Result<()>) -> Result<()> {
    in_lab(scenario_config()?, async |lab| {
        lab.start().await?;
        body(lab.cluster_mut(0)).await
    })
    .await
}

/// Runs `body` in a lab that is built but not started. Removes everything, even after a failure.
pub async fn in_lab(
    config: LabConfig,
    body: impl AsyncFnOnce(&mut Lab) -> Result<()>,
) -> Result<()> {
    let mut lab = Lab::build(config).await?;
    let mut result = body(&mut lab).await;
    if result.is_err() {
        for cluster in lab.clusters() {
            for replica in cluster.replicas() {
                let log = replica.log_text().unwrap_or_default();
                let lines: Vec<&str> = log.lines().collect();
                let tail = lines[lines.len().saturating_sub(40)..].join("\n");
                println!("log of {}/{}:\n{tail}", cluster.name(), replica.name());
            }
        }
    }
    let left = lab.remove().await;
    if result.is_ok() && !left.is_empty() {
        result = Err(anyhow::anyhow!("the lab left behind: {left:?}"));
    }
    result
}

/// The usual load.
pub async fn load(cluster: &Cluster) -> Result<Load> {
    Load::start(cluster, LoadConfig::default()).await
}

/// Ends the load and judges what its clients have seen. A majority was up all the time, so writes had no long gap.
pub async fn finish(load: Load, cluster: &Cluster, scenario: &str) -> Result<()> {
    let verdict = load.finish(cluster).await?;
    verdict.check(scenario)?;
    let what = format!("longest time without a write: {scenario}");
    promise::check(&what, promise::ms(verdict.longest_gap), GAP_MS_MAX)
        .with_context(|| verdict.to_string())
}

/// The leader on which the replicas in `among` agree.
pub async fn leader(cluster: &Cluster, among: &[usize]) -> Result<usize> {
    let begun = Instant::now();
    loop {
        if let Some(leader) = agreed_leader(cluster, among).await {
            return Ok(leader);
        }
        ensure!(
            begun.elapsed() < Duration::from_secs(LEADER_SECONDS_MAX),
            "the replicas at {among:?} (from 0) do not agree on a leader after {LEADER_SECONDS_MAX} s"
        );
        tokio::time::sleep(LOOK_INTERVAL).await;
    }
}

/// A replica's status of itself and of its group.
pub async fn status(cluster: &Cluster, replica: usize) -> Result<StatusResponse> {
    let store = cluster.store_at(replica)?;
    let asked = store.call(|client| async move { Ok(client.store_status().await?) });
    asked.await
}

/// The same without waiting. `None` if they know no leader or disagree.
pub async fn agreed_leader(cluster: &Cluster, among: &[usize]) -> Option<usize> {
    let mut ids = Vec::new();
    let mut leaders = Vec::new();
    for index in among {
        let status = status(cluster, *index).await.ok()?;
        ids.push((*index, status.header?.member_id));
        leaders.push(status.leader);
    }
    let first = *leaders.first()?;
    let agreed = leaders.iter().all(|leader| *leader == first);
    let place = ids.iter().find(|(_, id)| *id == first)?;
    agreed.then_some(place.0)
}

/// The replicas other than `one`.
pub fn others(one: usize) -> Vec<usize> {
    ALL.into_iter().filter(|index| *index != one).collect()
}

/// One of the replicas other than `one`.
pub const fn other(one: usize) -> usize {
    (one + 1) % ALL.len()
}

/// Waits until the log of a replica has a line with all of `words`. Returns that line.
pub async fn logged(cluster: &Cluster, replica: usize, words: &[&str]) -> Result<String> {
    let begun = Instant::now();
    loop {
        let log = cluster.replica(replica).log_text()?;
        let line = log
            .lines()
            .find(|line| words.iter().all(|word| line.contains(word)));
        if let Some(line) = line {
            return Ok(line.to_owned());
        }
        if begun.elapsed() > Duration::from_secs(LEADER_SECONDS_MAX) {
            return Err(anyhow::anyhow!("{log}"))
                .with_context(|| format!("no line with {words:?} in the log"));
        }
        tokio::time::sleep(LOOK_INTERVAL).await;
    }
}

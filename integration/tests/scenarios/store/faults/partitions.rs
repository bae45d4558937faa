//! Replicas that cannot reach each other, while clients reach all of them.

use std::time::Duration;

use anyhow::{Result, ensure};
use clustermesh_integration::history::Load;
use clustermesh_integration::lab::cluster::Cluster;
use clustermesh_integration::lab::partition::Cut;

use super::support::{ALL, finish, leader, load, other, others, scenario, status};

/// How long a cut lasts: several election timeouts.
const CUT: Duration = Duration::from_secs(4);

async fn judged(scenario: &str, load: Load, cluster: &Cluster, back: Duration) -> Result<()> {
    finish(load, cluster, scenario).await?;
    println!("  writes through all {} ms after healing", back.as_millis());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_symmetric_minority_acknowledges_nothing_and_the_majority_goes_on() -> Result<()> {
    scenario(async |cluster| {
        let follower = other(leader(cluster, &ALL).await?);
        let load = load(cluster).await?;
        cluster.isolate(follower).await?;
        let term = status(cluster, follower).await?.raft_term;
        load.goes_on(&others(follower)).await?;
        let before = load.acknowledged_by(follower);
        load.run_for(CUT).await;
        ensure!(
            load.acknowledged_by(follower) == before,
            "a replica without a majority acknowledged writes"
        );
        // With a later term it would depose the leader when it returns.
        ensure!(
            status(cluster, follower).await?.raft_term == term,
            "a replica without a majority stood for election"
        );
        cluster.heal().await?;
        let back = load.goes_on_everywhere().await?;
        judged("minority", load, cluster, back).await
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn leader_alone_acknowledges_nothing_and_reads_nothing_stale() -> Result<()> {
    scenario(async |cluster| {
        let first = leader(cluster, &ALL).await?;
        let load = load(cluster).await?;
        cluster.isolate(first).await?;
        load.goes_on(&others(first)).await?;
        let before = load.acknowledged_by(first);
        load.run_for(CUT).await;
        ensure!(
            load.acknowledged_by(first) == before,
            "a leader without a majority acknowledged writes"
        );
        ensure!(leader(cluster, &others(first)).await? != first);
        cluster.heal().await?;
        let back = load.goes_on_everywhere().await?;
        judged("leader_alone", load, cluster, back).await
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn one_way_cuts_of_packets_towards_and_from_the_leader_are_survived() -> Result<()> {
    scenario(async |cluster| {
        let load = load(cluster).await?;
        // The leader receives no packets of the followers, but they receive its packets.
        let deaf = leader(cluster, &ALL).await?;
        for follower in others(deaf) {
            cluster.cut(follower, deaf, Cut::Packets).await?;
        }
        load.run_for(CUT).await;
        load.goes_on(&others(deaf)).await?;
        cluster.heal().await?;
        load.goes_on_everywhere().await?;
        // The followers receive no packets of the leader, but it receives theirs.
        let mute = leader(cluster, &ALL).await?;
        for follower in others(mute) {
            cluster.cut(mute, follower, Cut::Packets).await?;
        }
        load.run_for(CUT).await;
        load.goes_on(&others(mute)).await?;
        cluster.heal().await?;
        let back = load.goes_on_everywhere().await?;
        judged("one_way_packets", load, cluster, back).await
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn one_way_cuts_of_calls_are_survived() -> Result<()> {
    scenario(async |cluster| {
        let load = load(cluster).await?;
        // The leader accepts connections of the others, but cannot open any. So it sends no heartbeats.
        let first = leader(cluster, &ALL).await?;
        for follower in others(first) {
            cluster.cut(first, follower, Cut::Calls).await?;
        }
        load.run_for(CUT).await;
        load.goes_on(&others(first)).await?;
        cluster.heal().await?;
        load.goes_on_everywhere().await?;
        // A follower accepts connections, but cannot open any. So it cannot ask for votes or a read index, and cannot
        // forward writes.
        let first = leader(cluster, &ALL).await?;
        let mute = other(first);
        for to in others(mute) {
            cluster.cut(mute, to, Cut::Calls).await?;
        }
        load.run_for(CUT).await;
        load.goes_on(&others(mute)).await?;
        cluster.heal().await?;
        let back = load.goes_on_everywhere().await?;
        judged("one_way_calls", load, cluster, back).await
    })
    .await
}

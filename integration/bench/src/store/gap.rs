//! The longest time without an acknowledged put when a replica is killed, and the longest sync of the disk alone.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use clustermesh_api::etcd::rpc::PutRequest;
use clustermesh_api::etcd::rpc::kv_client::KvClient;
use nix::sys::signal::Signal;
use rand::SeedableRng;
use rand::rngs::SmallRng;
use tokio::sync::mpsc;
use tokio::task::{JoinSet, block_in_place};
use tokio::time::{MissedTickBehavior, interval, sleep, timeout};
use tonic::transport::Channel;

use super::load::{key, value};
use clustermesh_integration::compare::median;
use clustermesh_integration::judges::group::Group;

/// A put begins at every replica this often, answered or not.
const PACE: Duration = Duration::from_millis(10);
/// A put without an answer is given up after this time, as by a client that tries another replica.
const PATIENCE: Duration = Duration::from_secs(2);
/// Puts at one replica that wait for their answers.
const MAX_WAITING_PUTS: usize = 256;
/// Time with all replicas before and after.
const SETTLED: Duration = Duration::from_secs(2);
/// Time without the replica.
const AWAY: Duration = Duration::from_secs(4);
/// Kills of the leader, and of a follower, in one round.
const KILLS: usize = 3;
/// Kills of a follower whose data lies in memory.
const KILLS_IN_MEMORY: usize = 5;
/// Bytes of each write when one process writes alone. It makes one every `LONE_PACE`.
const LONE_WRITE_BYTES: usize = 600;
const LONE_PACE: Duration = Duration::from_millis(3);

/// Rows `gap-leader`, `gap-follower` and `gap-disk`: medians of a few kills, and of as many measurements of the disk in
/// `folder`.
pub async fn measure(group: &mut Group, folder: &Path) -> Result<Vec<(&'static str, f64)>> {
    let (mut of_leaders, mut of_followers, mut of_disk) = (Vec::new(), Vec::new(), Vec::new());
    for _ in 0..KILLS {
        let leader = group.leader().await?;
        of_leaders.push(gap(group, leader).await?);
        of_followers.push(gap_of_a_follower(group).await?);
        of_disk.push(longest_sync(&folder.join("alone")).await?);
    }
    Ok(vec![
        ("gap-leader", median(&of_leaders)),
        ("gap-follower", median(&of_followers)),
        ("gap-disk", median(&of_disk)),
    ])
}

/// Row `gap-follower-mem`, of a group whose data lies in memory.
pub async fn measure_in_memory(group: &mut Group) -> Result<Vec<(&'static str, f64)>> {
    let mut gaps = Vec::new();
    for _ in 0..KILLS_IN_MEMORY {
        gaps.push(gap_of_a_follower(group).await?);
    }
    Ok(vec![("gap-follower-mem", median(&gaps))])
}

/// The longest synced write, ms, in as much time as a replica's kill is watched. The group writes nothing meanwhile.
async fn longest_sync(path: &Path) -> std::io::Result<f64> {
    let file = File::create(path)?;
    let (begin, mut longest) = (Instant::now(), Duration::ZERO);
    let mut pace = interval(LONE_PACE);
    while begin.elapsed() < AWAY + 2 * SETTLED {
        pace.tick().await;
        let before = Instant::now();
        block_in_place(|| {
            file.write_all_at(&[1; LONE_WRITE_BYTES], 0)?;
            file.sync_data()
        })?;
        longest = longest.max(before.elapsed());
    }
    Ok(longest.as_secs_f64() * 1_000.0)
}

async fn gap_of_a_follower(group: &mut Group) -> Result<f64> {
    let leader = group.leader().await?;
    let follower = (leader + 1) % group.members().len();
    gap(group, follower).await
}

/// Kills a replica and starts it again. Returns the longest time without an acknowledged put, ms.
async fn gap(group: &mut Group, member: usize) -> Result<f64> {
    let (acknowledged, mut times) = mpsc::unbounded_channel();
    let mut clients = JoinSet::new();
    for number in 0..group.members().len() {
        let channel = group.connect(number).await?.channel();
        clients.spawn(put_on(channel, number, acknowledged.clone()));
    }
    drop(acknowledged);
    sleep(SETTLED).await;
    let begin = Instant::now();
    group.stop(member, Signal::SIGKILL).await?;
    sleep(AWAY).await;
    group.launch_all().await?;
    sleep(SETTLED).await;
    let end = Instant::now();
    clients.shutdown().await;
    let mut seen = vec![begin];
    while let Ok(time) = times.try_recv() {
        if (begin..end).contains(&time) {
            seen.push(time);
        }
    }
    seen.sort_unstable();
    seen.push(end);
    let longest = seen.windows(2).map(|pair| pair[1] - pair[0]).max();
    let longest = longest.context("no put was acknowledged")?;
    Ok(longest.as_secs_f64() * 1_000.0)
}

/// Puts at an even pace until it is ended.
async fn put_on(channel: Channel, client: usize, acknowledged: mpsc::UnboundedSender<Instant>) {
    let mut random = SmallRng::seed_from_u64(client as u64);
    let mut waiting = JoinSet::new();
    let mut pace = interval(PACE);
    pace.set_missed_tick_behavior(MissedTickBehavior::Skip);
    for number in 0..=u32::MAX {
        pace.tick().await;
        while waiting.try_join_next().is_some() {}
        if waiting.len() >= MAX_WAITING_PUTS {
            continue;
        }
        let request = PutRequest {
            key: key(number % 1_000),
            value: value(&mut random),
            ..PutRequest::default()
        };
        let mut kv = KvClient::new(channel.clone());
        let acknowledged = acknowledged.clone();
        waiting.spawn(async move {
            if let Ok(Ok(_)) = timeout(PATIENCE, kv.put(request)).await {
                // The receiver may have ended.
                let _ = acknowledged.send(Instant::now());
            }
        });
    }
}

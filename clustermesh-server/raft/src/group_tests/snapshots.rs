//! Replicas that get the group's data in a snapshot.

use super::*;

#[tokio::test(start_paused = true)]
async fn a_replica_that_lags_behind_the_log_gets_a_snapshot() {
    let small = |config: &mut ReplicaConfig| config.snapshot_log_bytes = 20_000;
    let group = Group::three_with(small).await;
    let leader = group.leader(&[0, 1, 2]).await;
    fill_until_purged(&group.replicas[leader], 0).await;
    // The log no longer contains the first entries, which an empty replica needs.
    let mut joins = replica_config("d", &MemoryData::default(), Start::Join(vec![url("a")]));
    small(&mut joins);
    let joined = start(&group.network, joins).await.unwrap();
    joined.linearize().await.unwrap();
    assert!(joined.status().snapshot_index > 0);
    assert_eq!(value(&joined, "k0").unwrap(), vec![b'x'; 15_000]);
    let committed = joined.propose(put("more", "v", 0)).await.unwrap();
    assert!(matches!(committed.outcome, Ok(Outcome::Put(_))));
    assert_eq!(value(&joined, "more").unwrap(), "v");
    joined.shutdown().await;
    group.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_short_log_is_purged_after_two_days() {
    let replica = Replica::<R>::start(crate::test_support::memory())
        .await
        .unwrap();
    for _ in 0..2 {
        replica.propose(put("heartbeat", "now", 0)).await.unwrap();
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert_eq!(purged(&replica), 0);
        tokio::time::advance(crate::config::SNAPSHOT_AGE_MAX).await;
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    assert!(purged(&replica) > 0);
    replica.shutdown().await;
}

fn purged(replica: &Replica<R>) -> u64 {
    let metrics = replica.inner.raft.metrics();
    let purged = metrics.borrow_watched().purged;
    purged.map_or(0, |purged| purged.index)
}

/// Writes 600 KB, in 40 keys over and over, until the log begins after `index`.
async fn fill_until_purged(replica: &Replica<R>, index: u64) {
    let filling = async {
        let mut n = 0;
        while purged(replica) <= index {
            let write = put(&format!("k{}", n % 40), vec![b'x'; 15_000], 0);
            replica.propose(write).await.unwrap();
            n += 1;
            tokio::time::sleep(STEP).await;
        }
    };
    tokio::time::timeout(PATIENCE, filling)
        .await
        .expect("the log is purged");
}

#[tokio::test(start_paused = true)]
async fn a_follower_that_was_away_takes_a_snapshot_that_goes_on_where_it_broke() {
    let small = |config: &mut ReplicaConfig| config.snapshot_log_bytes = 200_000;
    let group = Group::three_with(small).await;
    let leader = group.leader(&[0, 1, 2]).await;
    let away = group.others(leader)[0];
    group.network.cut(&url(group.names[away]));
    let last = group.replicas[away].status().last_log_index;
    fill_until_purged(&group.replicas[leader], last + 1).await;
    // Every stream of a snapshot breaks after its header and the first of three chunks.
    group.network.break_snapshots_after(Some(2));
    group.network.heal(&url(group.names[away]));
    wait("a snapshot taken in pieces", || {
        let index = group.replicas[away].status().snapshot_index;
        (index > last).then_some(())
    })
    .await;
    let streams = group.network.snapshot_streams();
    assert!(streams > 1, "{streams} streams");
    group.network.break_snapshots_after(None);
    group.replicas[away].linearize().await.unwrap();
    assert_eq!(
        value(&group.replicas[away], "k0").unwrap(),
        vec![b'x'; 15_000]
    );
    group.same_state(&[0, 1, 2]).await;
    let revision = group.replicas[leader].read(|state| state.revision());
    let mut hashes = BTreeSet::new();
    for replica in &group.replicas {
        replica.linearize().await.unwrap();
        let (hash, _) = replica.hash_kv(revision).await.unwrap().unwrap();
        hashes.insert((hash.hash, hash.compact_revision));
    }
    assert_eq!(hashes.len(), 1, "{hashes:?}");
    group.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_replica_joins_though_its_snapshot_takes_longer_than_a_start_without_progress() {
    let small = |config: &mut ReplicaConfig| config.snapshot_log_bytes = 20_000;
    let group = Group::three_with(small).await;
    let leader = group.leader(&[0, 1, 2]).await;
    fill_until_purged(&group.replicas[leader], 0).await;
    // The five parts are the header, three chunks and the end.
    group.network.slow_snapshots(Duration::from_millis(400));
    let mut joins = replica_config("d", &MemoryData::default(), Start::Join(vec![url("a")]));
    joins.start_timeout = Duration::from_millis(900);
    let joined = start(&group.network, joins).await.unwrap();
    assert!(joined.status().snapshot_index > 0);
    joined.shutdown().await;
    group.shutdown().await;
}

//! Linearizable reads on a leader that was replaced.

use std::time::Duration;

use super::{Group, STEP, url, wait};
use crate::test_support::{put, value};

#[tokio::test(start_paused = true)]
async fn answers_from_before_an_election_confirm_no_read_after_it() {
    let group = Group::three().await;
    // The group becomes idle, so that the held answers are those to the put.
    tokio::time::sleep(Duration::from_secs(2)).await;
    let old = group.leader(&[0, 1, 2]).await;
    let rest = group.others(old);
    let address = |index: usize| url(group.names[index]);
    let deposed = &group.replicas[old];

    // Both followers take an entry, and their answers stay on the way.
    for index in &rest {
        group.network.hold_answer(&address(old), &address(*index));
    }
    let before = deposed.status().last_log_index;
    let writer = deposed.clone();
    let writing = tokio::spawn(async move { writer.propose(put("k", "old", 0)).await });
    for index in &rest {
        wait("entry on the follower", || {
            (group.replicas[*index].status().last_log_index > before).then_some(())
        })
        .await;
    }
    tokio::time::sleep(STEP).await;

    group.network.cut(&address(old));
    let new = group.leader(&rest).await;
    group.replicas[new]
        .propose(put("k", "new", 0))
        .await
        .unwrap();

    assert!(deposed.status().is_leader);
    assert_eq!(value(deposed, "k"), None);
    let reader = deposed.clone();
    let reading = tokio::spawn(async move { reader.linearize().await });
    tokio::time::sleep(STEP).await;

    // The first answer commits the entry. The leader announces that in an append without entries, which is lost.
    group
        .network
        .release_answer(&address(old), &address(rest[0]));
    wait("commit on the old leader", || value(deposed, "k")).await;
    tokio::time::sleep(STEP).await;
    // The second answer names the same log id as an answer to that append would.
    group
        .network
        .release_answer(&address(old), &address(rest[1]));

    let read = reading.await.unwrap();
    assert!(
        read.is_err(),
        "read {:?} after \"new\" was acknowledged",
        value(deposed, "k")
    );
    writing.abort();
    group.shutdown().await;
}

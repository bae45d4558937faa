//! Changes of the voters that are interrupted.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use clustermesh_durable::{Membership, ReplicaId};
use openraft::EntryPayload;

use super::{Group, replica_config, start, url, wait};
use crate::{MemoryData, Node, Start, test_support::put};

/// Writes the first entry of a change in two steps, from the voters `before` to those `after`.
async fn change_halfway(group: &Group, leader: usize, before: &[usize], after: &[usize]) {
    let ids = |of: &[usize]| -> BTreeSet<ReplicaId> {
        of.iter().map(|index| group.replicas[*index].id()).collect()
    };
    let replica = &group.replicas[leader];
    replica.propose(put("k", "1", 0)).await.unwrap();
    wait("the end of the start's own changes", || {
        let members = replica.status().members;
        members
            .iter()
            .all(|of| !of.node.name.is_empty())
            .then_some(())
    })
    .await;
    let members = replica.status().members.into_iter();
    let nodes = BTreeMap::from_iter(members.map(|member| (member.id, member.node)));
    let joint = Membership::new(vec![ids(before), ids(after)], nodes).unwrap();
    let raft = &replica.inner.raft;
    let appending = raft.append_membership(joint, EntryPayload::Blank, []);
    appending.await.unwrap();
    assert!(replica.status().is_joint);
    wait("one set of voters", || {
        (!replica.status().is_joint).then_some(())
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn after_half_a_promotion_three_voters_survive_the_loss_of_one() {
    let group = Group::three().await;
    let leader = group.leader(&[0, 1, 2]).await;
    let lost = group.others(leader)[0];
    change_halfway(&group, leader, &[leader, lost], &[0, 1, 2]).await;
    group.network.cut(&url(group.names[lost]));
    group.replicas[leader]
        .propose(put("k", "2", 0))
        .await
        .unwrap();
    group.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn half_a_removal_is_finished() {
    let group = Group::three().await;
    let leader = group.leader(&[0, 1, 2]).await;
    let stays = group.others(leader)[0];
    change_halfway(&group, leader, &[0, 1, 2], &[leader, stays]).await;
    assert_eq!(group.replicas[leader].status().members.len(), 2);
    group.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_promotion_is_one_log_entry() {
    let group = Group::three().await;
    let leader = &group.replicas[group.leader(&[0, 1, 2]).await];
    let node = Node {
        replica_url: url("d"),
        ..Node::default()
    };
    let id = leader.add_member(node).await.unwrap();
    let config = replica_config("d", &MemoryData::default(), Start::Join(vec![url("a")]));
    let learner = start(&group.network, config).await.unwrap();
    // The learner catches up, and publishes its name.
    tokio::time::sleep(Duration::from_secs(2)).await;
    let before = leader.status().last_log_index;
    leader.promote_member(id).await.unwrap();
    assert_eq!(leader.status().last_log_index, before + 1);
    learner.shutdown().await;
    group.shutdown().await;
}

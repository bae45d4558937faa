//! Starts of replicas whose group has no quorum, or that join one.

use std::time::Duration;

use clustermesh_durable::{Node, wire as stored};

use super::{Group, first_members, in_real_time, replica_config, start, url};
use crate::{
    MemberError, Target,
    test_support::{put, value},
    wire::{CallRequest, Header, Join, call_request::Call, call_response, refusal},
};

#[tokio::test(start_paused = true)]
async fn without_a_quorum_at_its_start_a_replica_serves_what_it_has_and_the_rest_later() {
    let group = Group::three().await;
    let written = group.replicas[0].propose(put("k", "v", 0)).await.unwrap();
    for replica in &group.replicas {
        replica.linearize().await.unwrap();
    }
    for replica in &group.replicas {
        replica.shutdown().await;
    }
    let config = |index: usize| {
        let name = group.names[index];
        let mut config = replica_config(name, &group.data[index], first_members(&group.names));
        config.start_timeout = Duration::from_millis(500);
        config
    };
    let first = start(&group.network, config(0)).await.unwrap();
    assert_eq!(value(&first, "k").unwrap(), "v");
    assert_eq!(first.read(|state| state.revision()), written.revision);
    let alone = tokio::time::timeout(Duration::from_millis(500), first.linearize()).await;
    assert!(!matches!(alone, Ok(Ok(()))), "{alone:?}");
    assert_eq!(first.status().failure, None);
    let second = start(&group.network, config(1)).await.unwrap();
    // A leader may not be known yet, but there is one before the request times out.
    first.propose(put("k", "w", 0)).await.unwrap();
    second.propose(put("l", "w", 0)).await.unwrap();
    second.linearize().await.unwrap();
    assert_eq!(value(&second, "k").unwrap(), "w");
    first.shutdown().await;
    second.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn the_folder_of_another_replica_of_the_group_is_refused() {
    let group = Group::three().await;
    for replica in &group.replicas {
        replica.linearize().await.unwrap();
    }
    group.replicas[0].shutdown().await;
    group.replicas[1].shutdown().await;
    let members = first_members(&group.names);
    let config = replica_config(group.names[0], &group.data[1], members);
    let refused = start(&group.network, config).await.err().unwrap();
    assert!(
        refused.to_string().contains("is that of replica \"b\""),
        "{refused}"
    );
    group.replicas[2].shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_that_joins_while_an_operator_adds_it_is_that_member() {
    let group = Group::three_with(in_real_time).await;
    let leader = group.leader(&[0, 1, 2]).await;
    let asked = Target {
        id: 0,
        replica_url: url(group.names[group.others(leader)[0]]),
    };
    let operated = &group.replicas[leader];
    let node = Node {
        replica_url: url("new"),
        ..Node::default()
    };
    let transport = group.network.transport(&node.replica_url);
    for _ in 0..30 {
        let joining = CallRequest {
            header: Some(Header::default()),
            call: Some(Call::Join(Join {
                node: Some(stored::node_to_pb(&node)),
                feature_level: u32::MAX,
            })),
        };
        let (added, joined) = tokio::join!(
            operated.add_member(node.clone()),
            transport.call(asked.clone(), joining)
        );
        let joined = match joined.unwrap().answer {
            Some(call_response::Answer::Join(joined)) => Some(joined.replica_id),
            // The joining replica would ask again.
            Some(call_response::Answer::Refusal(refusal)) => {
                assert_ne!(refusal.reason(), refusal::Reason::MemberExists);
                None
            }
            answer => panic!("{answer:?}"),
        };
        if let (Ok(added), Some(joined)) = (&added, joined) {
            assert_eq!(*added, joined);
        }
        let id = joined.or(added.ok()).unwrap();
        while let Err(error) = operated.remove_member(id).await {
            assert_eq!(error, MemberError::InProgress);
        }
    }
    group.shutdown().await;
}

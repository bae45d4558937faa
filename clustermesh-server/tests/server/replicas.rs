//! Three real processes on loopback. The leader is killed, and no acknowledged write may be lost.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use clustermesh_api::etcd::rpc::cluster_client::ClusterClient;
use clustermesh_api::etcd::rpc::kv_client::KvClient;
use clustermesh_api::etcd::rpc::{MemberListRequest, RangeRequest};
use clustermesh_client::{Client, ClientConfig};
use clustermesh_rpc::v1::peer_status::State;
use clustermesh_rpc::v1::session_request::Message;
use clustermesh_rpc::v1::{
    NodeStatus, PeerStatus, ReportApplied, SourceRevision, WaitProgress, node_status,
};

use crate::agents::{hello, welcome};
use crate::group::{Group, REPLICAS, Replica};
use crate::support::{Cluster, Pki, client, put, soon};

/// Writes its own keys until it is told to end. Returns the acknowledged ones and the longest time without an
/// acknowledgement.
async fn write(
    client: Client,
    name: usize,
    until: tokio::sync::watch::Receiver<bool>,
    written: Arc<AtomicUsize>,
) -> (Vec<String>, Duration) {
    let mut acknowledged = Vec::new();
    let mut last = Instant::now();
    let mut gap = Duration::ZERO;
    let mut next = 0;
    while !*until.borrow() {
        // Every key is written once, even if the outcome is unknown.
        let key = format!("w{name}-{next}");
        next += 1;
        if client.put(put(key.clone(), "x")).await.is_ok() {
            gap = gap.max(last.elapsed());
            last = Instant::now();
            acknowledged.push(key);
            written.fetch_add(1, Ordering::Relaxed);
        } else {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }
    (acknowledged, gap)
}

/// Returns once each writer has had `more` further writes acknowledged.
async fn all_wrote(written: &[Arc<AtomicUsize>], more: usize) {
    let goals: Vec<usize> = written
        .iter()
        .map(|count| count.load(Ordering::Relaxed) + more)
        .collect();
    soon("writes of every writer", async {
        let there =
            |(count, goal): (&Arc<AtomicUsize>, &usize)| count.load(Ordering::Relaxed) >= *goal;
        while !written.iter().zip(&goals).all(there) {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn kill_9_of_the_leader_loses_nothing_that_was_acknowledged() {
    let pki = Pki::new();
    let mut group = Group::start(&pki);
    let all = [0, 1, 2];
    let leader = group.leader(&all).await;
    let (stop, until) = tokio::sync::watch::channel(false);
    let written: Vec<Arc<AtomicUsize>> = (0..6).map(|_| Arc::default()).collect();
    let writers: Vec<_> = (0..6)
        .map(|name| {
            let client = group.client_of_all(name);
            tokio::spawn(write(client, name, until.clone(), written[name].clone()))
        })
        .collect();
    all_wrote(&written, 10).await;
    group.replicas[leader].kill();
    let rest: Vec<usize> = all.into_iter().filter(|index| *index != leader).collect();
    let next = group.leader(&rest).await;
    assert_ne!(next, leader);
    // All clients can write again.
    all_wrote(&written, 10).await;
    group.replicas[leader].start();
    group.leader(&all).await;
    stop.send_replace(true);
    let mut acknowledged = Vec::new();
    let mut longest = Duration::ZERO;
    for writer in writers {
        let (keys, gap) = soon("a writer's end", writer).await.unwrap();
        acknowledged.extend(keys);
        longest = longest.max(gap);
    }
    println!(
        "{} writes acknowledged, longest gap {} ms",
        acknowledged.len(),
        longest.as_millis()
    );
    assert!(
        crate::support::is_untimed() || longest < Duration::from_secs(15),
        "{longest:?}"
    );
    for index in all {
        let client = group.client(index);
        for key in &acknowledged {
            assert!(
                client.get(key.clone()).await.unwrap().is_some(),
                "replica {index} lost {key}"
            );
        }
    }
    let members = ClusterClient::new(group.client(0).channel())
        .member_list(MemberListRequest { linearizable: true })
        .await
        .unwrap()
        .into_inner()
        .members;
    let names: std::collections::BTreeSet<_> =
        members.iter().map(|member| member.name.as_str()).collect();
    assert_eq!(names, ["r0", "r1", "r2"].into());
    assert!(members.iter().all(|member| !member.is_learner));
}

#[tokio::test(flavor = "multi_thread")]
async fn five_replicas_go_on_without_the_leader_and_one_more() {
    let pki = Pki::new();
    let mut group = Group::start_of(5, &pki, "");
    let mut left: Vec<usize> = (0..5).collect();
    let mut killed = Vec::new();
    for number in 0..3 {
        let leader = group.leader(&left).await;
        let client = group.client(leader);
        client.put(put(format!("k{number}"), "v")).await.unwrap();
        if number < 2 {
            group.replicas[leader].kill();
            left.retain(|index| *index != leader);
            killed.push(leader);
        }
    }
    for index in killed {
        group.replicas[index].start();
    }
    group.leader(&[0, 1, 2, 3, 4]).await;
    for index in 0..5 {
        for number in 0..3 {
            let key = format!("k{number}");
            let found = group.client(index).get(key).await.unwrap();
            assert!(found.is_some(), "replica {index} lost k{number}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replica_that_starts_without_a_quorum_serves_what_it_has_and_more_later() {
    let pki = Pki::new();
    let mut group = Group::start(&pki);
    group.leader(&[0, 1, 2]).await;
    group.client(0).put(put("k", "v")).await.unwrap();
    group.replicas.iter_mut().for_each(Replica::kill);
    group.replicas[0].start();
    // The replica serves the entries that it had applied. Only a quorum knows whether the others are committed.
    soon("a serializable read", async {
        loop {
            let request = RangeRequest {
                key: "k".into(),
                serializable: true,
                ..RangeRequest::default()
            };
            let channel = group.client(0).channel();
            if KvClient::new(channel).range(request).await.is_ok() {
                return;
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    })
    .await;
    assert!(group.client(0).get("k").await.is_err());
    let known = group.client(0).known_mesh_status().await.unwrap();
    assert!(known.stale && known.revision > 0, "{known:?}");
    group.replicas[1].start();
    group.leader(&[0, 1]).await;
    let value = soon("the value", async {
        loop {
            if let Ok(value) = group.client(0).get("k").await {
                return value;
            }
        }
    });
    assert_eq!(value.await.unwrap().value, "v");
    let known = group.client(0).known_mesh_status().await.unwrap();
    assert!(!known.stale, "a quorum runs");
    soon("a write", async {
        while group.client(0).put(put("k", "w")).await.is_err() {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    })
    .await;
}

/// Status of node `w1` as the operator's replica reports it.
async fn node(operator: &Client) -> Option<NodeStatus> {
    let nodes = operator.mesh_status().await.ok()?.nodes;
    nodes.into_iter().find(|node| node.node == "w1")
}

#[tokio::test(flavor = "multi_thread")]
async fn every_replica_knows_who_is_connected_to_another_and_the_leader_who_is_lost() {
    let pki = Pki::new();
    let mut group = Group::start(&pki);
    let all = [0, 1, 2];
    let leader = group.leader(&all).await;
    let serving = (leader + 1) % REPLICAS;
    let agent = client(
        group.replicas[serving].address,
        pki.issue("node", "c1", "w1"),
    );

    let hello = hello("w1", "i", "192.0.2.1");
    let (session, _) = welcome(&agent, hello).await;
    let applied = SourceRevision {
        cluster: "c1".into(),
        store_id: 7,
        revision: 9,
    };
    let report = ReportApplied {
        sources: vec![applied.clone()],
        ..ReportApplied::default()
    };
    session
        .sender
        .send(Message::ReportApplied(report))
        .await
        .unwrap();
    for index in all {
        let operator = group.client(index);
        soon("the report at every replica", async {
            loop {
                if let Some(node) = node(&operator).await
                    && node.applied == [applied.clone()]
                {
                    assert_eq!(node.state(), node_status::State::Connected);
                    return;
                }
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        })
        .await;
    }
    // Only the leader can notice this.
    group.replicas[serving].kill();
    let operator = group.client(leader);
    soon("a stale node", async {
        loop {
            if let Some(node) = node(&operator).await
                && node.state() == node_status::State::Stale
            {
                return;
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    })
    .await;
}

/// Waits until `asked` reports that its only peer has the state `wanted`.
async fn until_peer(asked: &Client, wanted: State) -> PeerStatus {
    soon(&format!("a peer that is {wanted:?}"), async {
        loop {
            if let Ok(status) = asked.mesh_status().await
                && let Some(peer) = status.peers.first()
                && peer.state() == wanted
            {
                return peer.clone();
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    })
    .await
}

/// Starts a wait at `asked` and returns the first progress that `wanted` accepts.
async fn until_progress(asked: &Client, wanted: impl Fn(&WaitProgress) -> bool) -> WaitProgress {
    soon("a wait's progress", async {
        let mut progress = asked.wait(Duration::from_secs(30)).await.unwrap();
        loop {
            let now = progress.next().await.unwrap().unwrap();
            if wanted(&now) {
                return now;
            }
        }
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn every_replica_knows_how_the_leaders_peers_are_and_waits_for_them() {
    let pki = Pki::new();
    let mut peer = Cluster::start(&pki, 2, &[]).await;
    let tls = pki.issue("peer", "c1", "remote-c2");
    let section = format!(
        "[[peers]]\nname = \"c2\"\nendpoints = [\"{}\"]\nca = {:?}\ncert = {:?}\nkey = {:?}\n",
        peer.address(),
        tls.ca,
        tls.cert,
        tls.key
    );
    let mut group = Group::start_with(&pki, &section);
    let all = [0, 1, 2];
    let killed = group.leader(&all).await;
    for index in all {
        let operator = group.client(index);
        let status = until_peer(&operator, State::Synced).await;
        assert_eq!((status.cluster_id, &*status.cluster), (2, "c2"), "{index}");
        let done = until_progress(&operator, |progress| progress.done).await;
        assert!(done.targets.iter().any(|target| target.cluster == "c2"));
    }
    // The next leader starts its copies again and reports to the others.
    group.replicas[killed].kill();
    let rest: Vec<usize> = all.into_iter().filter(|index| *index != killed).collect();
    group.leader(&rest).await;
    for index in &rest {
        let operator = group.client(*index);
        until_peer(&operator, State::Synced).await;
        until_progress(&operator, |progress| progress.done).await;
    }
    peer.stop().await;
    for index in rest {
        let operator = group.client(index);
        let status = until_peer(&operator, State::Unreachable).await;
        assert!(!status.last_error.is_empty());
        let waiting = until_progress(&operator, |progress| {
            progress.laggards.iter().any(|laggard| {
                let text = "cluster c2 is not connected: ";
                laggard.node.is_empty()
                    && laggard.reason.len() > text.len()
                    && laggard.reason.starts_with(text)
            })
        });
        assert!(!waiting.await.done);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replica_with_all_agents_sends_some_to_the_next_one() {
    let pki = Pki::new();
    let group = Group::start(&pki);
    group.leader(&[0, 1, 2]).await;
    let endpoints = Vec::from_iter(
        group
            .replicas
            .iter()
            .map(|of| format!("https://{}", of.address)),
    );
    let mut agents = tokio::task::JoinSet::new();
    for number in 1..=70 {
        let name = format!("w{number}");
        let config = ClientConfig {
            endpoints: endpoints.clone(),
            tls: Some(pki.issue("node", "c1", &name).into()),
            server_name: None,
        };
        let mut hello = hello(&name, "one", &format!("192.0.2.{number}"));
        hello.session_ttl_seconds = 600;
        agents.spawn(async move {
            let (agent, mut shed_by) = (Client::new(&config).unwrap(), None);
            loop {
                let Ok(mut session) = agent.node_session(hello.clone()).await else {
                    continue;
                };
                let error = loop {
                    match session.responses.next().await {
                        Ok(Some(_)) if shed_by.take().is_some_and(|of| of != agent.endpoint()) => {
                            return;
                        }
                        Ok(Some(_)) => {}
                        ended => break format!("{ended:?}"),
                    }
                };
                if error.contains("more agents") {
                    shed_by = Some(agent.endpoint());
                }
            }
        });
    }
    soon("an agent at another replica", agents.join_next())
        .await
        .unwrap()
        .unwrap();
}

//! Several replicas in one process, over a network in memory that can be cut. Most tests run in virtual time, so a busy machine
//! causes no election.

mod divergence;
mod listing;
mod network;
mod reads;
mod releases;
mod removal;
mod snapshots;
mod starts;
mod voters;

use std::{
    collections::BTreeSet,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use bytes::Bytes;
use clustermesh_core::{
    KvError, Outcome,
    pb::{AlarmKind, MemberAlarm, Proposal},
};
use clustermesh_durable::{Node, ReplicaId};
use openraft::async_runtime::WatchReceiver;
use parking_lot::Mutex;

use self::network::MemoryNetwork;
use crate::{
    AsideError, Data, InitialMember, MemberError, MemoryData, ProposeError, ReadError, Replica,
    ReplicaConfig, ReplicaHandler, Start, StartError, Target, WatchEnd,
    test_support::{R, config, everything, grant, put, value},
    wire::{
        CallRequest, Forward, ForwardedProposal, Header, Hello, ReadIndex, call_request::Call,
        call_response, refusal,
    },
};

const PATIENCE: Duration = Duration::from_secs(20);
/// Pause in loops. Virtual time stands still as long as any task can run.
const STEP: Duration = Duration::from_millis(5);

fn url(name: &str) -> String {
    format!("https://{name}:2380")
}

fn replica_config(name: &str, data: &MemoryData, start: Start) -> ReplicaConfig {
    let mut config = config(Data::Memory(data.clone()));
    config.heartbeat = Duration::from_millis(50);
    config.election_timeout = Duration::from_millis(300);
    config.request_timeout = Duration::from_secs(4);
    config.start = start;
    config.node = Node {
        name: name.into(),
        replica_url: url(name),
        ..Node::default()
    };
    config
}

/// For tests of races between threads. A thread that a busy machine holds up must not cause an election.
fn in_real_time(config: &mut ReplicaConfig) {
    config.election_timeout = Duration::from_secs(3);
    config.request_timeout = PATIENCE;
}

async fn start(network: &MemoryNetwork, config: ReplicaConfig) -> Result<Replica<R>, StartError> {
    let handler = ReplicaHandler::default();
    network.listen(&config.node.replica_url, handler.clone());
    let transport = network.transport(&config.node.replica_url);
    Replica::start_with(config, transport, &handler).await
}

fn first_members(names: &[&str]) -> Start {
    let member = |name: &&str| InitialMember {
        name: (*name).to_owned(),
        replica_url: url(name),
    };
    Start::Static(names.iter().map(member).collect())
}

struct Group {
    network: MemoryNetwork,
    names: Vec<&'static str>,
    data: Vec<MemoryData>,
    replicas: Vec<Replica<R>>,
}

impl Group {
    async fn three() -> Self {
        Self::three_with(|_| {}).await
    }

    async fn three_with(adjust: impl Fn(&mut ReplicaConfig)) -> Self {
        let network = MemoryNetwork::default();
        let names = vec!["a", "b", "c"];
        let data: Vec<MemoryData> = names.iter().map(|_| MemoryData::default()).collect();
        let starting: Vec<_> = names
            .iter()
            .zip(&data)
            .map(|(name, data)| {
                let mut config = replica_config(name, data, first_members(&names));
                adjust(&mut config);
                let network = network.clone();
                tokio::spawn(async move { start(&network, config).await.unwrap() })
            })
            .collect();
        let mut replicas = Vec::new();
        for replica in starting {
            replicas.push(replica.await.unwrap());
        }
        Self {
            network,
            names,
            data,
            replicas,
        }
    }

    async fn leader(&self, among: &[usize]) -> usize {
        wait("a leader", || {
            among.iter().copied().find(|index| {
                let status = self.replicas[*index].status();
                status.is_leader
                    && among.iter().all(|other| {
                        self.replicas[*other].status().leader == Some(status.replica_id)
                    })
            })
        })
        .await
    }

    fn others(&self, index: usize) -> Vec<usize> {
        (0..self.replicas.len())
            .filter(|other| *other != index)
            .collect()
    }

    async fn same_state(&self, among: &[usize]) {
        wait("the same state everywhere", || {
            let hashes: BTreeSet<_> = among
                .iter()
                .map(|index| self.replicas[*index].read(|state| (state.revision(), state.hash())))
                .collect();
            (hashes.len() == 1).then_some(())
        })
        .await;
    }

    async fn shutdown(self) {
        for replica in &self.replicas {
            replica.shutdown().await;
        }
    }
}

async fn wait<T>(what: &str, mut look: impl FnMut() -> Option<T>) -> T {
    let waiting = async {
        loop {
            if let Some(found) = look() {
                return found;
            }
            tokio::time::sleep(STEP).await;
        }
    };
    tokio::time::timeout(PATIENCE, waiting)
        .await
        .unwrap_or_else(|_| panic!("no {what} in time"))
}

#[tokio::test(start_paused = true)]
async fn entries_do_not_wait_for_the_answers_to_those_before() {
    let group = Group::three().await;
    let leader = group.leader(&[0, 1, 2]).await;
    group.network.slow_answers(Duration::from_millis(5));
    let mut writing = tokio::task::JoinSet::new();
    for client in 0..4 {
        let replica = group.replicas[leader].clone();
        writing.spawn(async move {
            for n in 0..50 {
                let write = put(&format!("{client}/{n}"), "v", 0);
                replica.propose(write).await.unwrap();
            }
        });
    }
    writing.join_all().await;
    let most = group.network.most_unanswered();
    assert!(most > 1, "{most} at once");
    group.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn three_replicas_are_one_group_and_each_reads_what_it_acknowledged() {
    let group = Group::three().await;
    let ids: BTreeSet<_> = group
        .replicas
        .iter()
        .map(|replica| replica.read(|state| state.cluster_id()))
        .collect();
    assert_eq!(ids.len(), 1);
    assert!(!ids.contains(&0));
    let mut revision = 1;
    for round in 0..10 {
        for (index, replica) in group.replicas.iter().enumerate() {
            let written = format!("{round}-{index}");
            let committed = replica.propose(put("k", written.clone(), 0)).await.unwrap();
            // This needs no other round trip, because the write was applied here before it was
            // answered.
            assert_eq!(value(replica, "k").unwrap(), written);
            assert_eq!(committed.revision, revision + 1);
            revision += 1;
        }
    }
    let last = group.replicas[0]
        .propose(put("k", "last", 0))
        .await
        .unwrap();
    for replica in &group.replicas {
        replica.linearize().await.unwrap();
        assert!(replica.read(|state| state.revision()) >= last.revision);
        assert_eq!(value(replica, "k").unwrap(), "last");
    }
    let leader = group.leader(&[0, 1, 2]).await;
    for index in group.others(leader) {
        let status = group.replicas[index].status();
        assert!(status.last_leader_contact.unwrap() < PATIENCE);
        let forwards = &group.replicas[index].metrics().forwards_total;
        assert!(forwards.load(Ordering::Relaxed) >= 10);
    }
    group.same_state(&[0, 1, 2]).await;
    group.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn when_the_leader_ends_the_others_go_on_and_lose_nothing() {
    let group = Group::three().await;
    let leader = group.leader(&[0, 1, 2]).await;
    let rest = group.others(leader);
    let asked = &group.replicas[rest[0]];
    for n in 0..20 {
        asked.propose(put(&format!("k{n}"), "v", 0)).await.unwrap();
    }
    group.network.cut(&url(group.names[leader]));
    group.replicas[leader].shutdown().await;
    // Waits for the new leader: nothing was proposed before there was one.
    let mut committed = asked.propose(put("after", "v", 0)).await;
    while matches!(
        committed,
        Err(ProposeError::Unknown | ProposeError::Timeout)
    ) {
        tokio::time::sleep(STEP).await;
        committed = asked.propose(put("after", "v", 0)).await;
    }
    committed.unwrap();
    let next = group.leader(&rest).await;
    for index in &rest {
        group.replicas[*index].linearize().await.unwrap();
        for n in 0..20 {
            assert!(value(&group.replicas[*index], &format!("k{n}")).is_some());
        }
    }
    assert_ne!(next, leader);
    group.same_state(&rest).await;

    // The old leader returns with its data and catches up.
    group.network.heal(&url(group.names[leader]));
    let name = group.names[leader];
    let again = replica_config(name, &group.data[leader], first_members(&group.names));
    let again = start(&group.network, again).await.unwrap();
    again.linearize().await.unwrap();
    assert!(value(&again, "after").is_some());
    again.shutdown().await;
    group.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_leader_alone_acknowledges_nothing_and_steps_down_when_it_is_back() {
    let group = Group::three().await;
    let old = group.leader(&[0, 1, 2]).await;
    let rest = group.others(old);
    group.network.cut(&url(group.names[old]));
    let alone = group.replicas[old].clone();
    let lost = tokio::spawn(async move {
        let answer = alone.propose(put("lost", "v", 0)).await;
        (answer, alone.linearize().await)
    });
    let new = group.leader(&rest).await;
    group.replicas[new]
        .propose(put("kept", "v", 0))
        .await
        .unwrap();
    let (answer, read) = lost.await.unwrap();
    assert!(
        matches!(answer, Err(ProposeError::Unknown | ProposeError::Timeout)),
        "{answer:?}"
    );
    assert!(read.is_err());
    let silence = group.replicas[old].status().last_quorum_ack.unwrap();
    assert!(silence > Duration::from_secs(1), "{silence:?}");
    group.network.heal(&url(group.names[old]));
    group.leader(&[0, 1, 2]).await;
    group.replicas[old].linearize().await.unwrap();
    assert_eq!(value(&group.replicas[old], "kept").unwrap(), "v");
    assert_eq!(value(&group.replicas[old], "lost"), None);
    group.same_state(&[0, 1, 2]).await;
    group.shutdown().await;
}

/// A lone leader has stopped its tick, and its check of the members.
#[tokio::test(start_paused = true)]
async fn a_lone_leader_promotes_a_late_replica_and_sends_it_heartbeats() {
    let network = MemoryNetwork::default();
    let alone = replica_config("a", &MemoryData::default(), Start::NewGroup);
    let first = start(&network, alone).await.unwrap();
    tokio::time::sleep(PATIENCE).await;
    let term = first.status().term;
    let mut joins = replica_config("b", &MemoryData::default(), Start::Join(vec![url("a")]));
    joins.node.join_as_voter = true;
    let silence = joins.election_timeout;
    let second = start(&network, joins).await.unwrap();
    let is_promoted = || (!second.status().is_learner).then_some(());
    wait("a promotion", is_promoted).await;
    tokio::time::sleep(PATIENCE).await;
    assert!(second.status().last_leader_contact.unwrap() < silence);
    assert_eq!(second.status().term, term);
    second.propose(put("k", "v", 0)).await.unwrap();
    second.shutdown().await;
    first.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_follower_that_was_cut_off_does_not_disturb_the_leader() {
    let group = Group::three().await;
    let leader = group.leader(&[0, 1, 2]).await;
    let term = group.replicas[leader].status().term;
    let follower = group.others(leader)[0];
    group.network.cut(&url(group.names[follower]));
    // This is several of its election timeouts.
    tokio::time::sleep(Duration::from_secs(2)).await;
    assert_eq!(group.replicas[follower].status().term, term);
    group.network.heal(&url(group.names[follower]));
    group.replicas[follower]
        .propose(put("k", "v", 0))
        .await
        .unwrap();
    let status = group.replicas[leader].status();
    assert!(status.is_leader);
    assert_eq!(status.term, term);
    group.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn what_a_process_tells_another_ones_arrives_with_its_name() {
    let network = MemoryNetwork::default();
    let names = ["a", "b"];
    let mut starting = Vec::new();
    let heard = Arc::new(Mutex::new(Vec::new()));
    for name in names {
        let config = replica_config(name, &MemoryData::default(), first_members(&names));
        let handler = ReplicaHandler::default();
        if name == "b" {
            let heard = heard.clone();
            handler.on_aside(move |from, message| {
                heard.lock().push((from, message));
                Err("no more".to_owned())
            });
        }
        network.listen(&config.node.replica_url, handler.clone());
        let transport = network.transport(&config.node.replica_url);
        starting.push(tokio::spawn(async move {
            Replica::<R>::start_with(config, transport, &handler)
                .await
                .unwrap()
        }));
    }
    let mut replicas = Vec::new();
    for replica in starting {
        replicas.push(replica.await.unwrap());
    }
    let told = replicas[0]
        .tell(replicas[1].id(), Bytes::from_static(b"hear"), PATIENCE)
        .await;
    let answer = told.unwrap_err().to_string();
    assert!(answer.contains("no more"), "{answer}");
    assert_eq!(
        *heard.lock(),
        [(replicas[0].id(), Bytes::from_static(b"hear"))]
    );
    // That replica has no listener.
    let told = replicas[1]
        .tell(replicas[0].id(), Bytes::new(), PATIENCE)
        .await;
    assert!(matches!(told, Err(AsideError::Refused(_))), "{told:?}");
    for replica in replicas {
        replica.shutdown().await;
    }
}

#[tokio::test(start_paused = true)]
async fn replicas_join_vote_once_they_caught_up_and_are_removed_for_good() {
    let network = MemoryNetwork::default();
    let first = replica_config("a", &MemoryData::default(), first_members(&["a"]));
    let first = start(&network, first).await.unwrap();
    for n in 0..50 {
        first.propose(put(&format!("k{n}"), "v", 0)).await.unwrap();
    }
    let mut joined = Vec::new();
    for name in ["b", "c"] {
        let data = MemoryData::default();
        let config = replica_config(name, &data, Start::Join(vec![url("a")]));
        let replica = start(&network, config).await.unwrap();
        assert!(value(&replica, "k49").is_some());
        let voters = || {
            first
                .status()
                .members
                .iter()
                .filter(|member| member.voter)
                .count()
        };
        let wanted = joined.len() + 2;
        wait("another voter", || (voters() == wanted).then_some(())).await;
        joined.push((replica, data));
    }
    let names: BTreeSet<String> = first
        .status()
        .members
        .into_iter()
        .map(|member| member.node.name)
        .collect();
    assert_eq!(names, ["a", "b", "c"].map(String::from).into());

    // Any replica accepts the request.
    let (b, b_data) = &joined[0];
    let (c, _) = &joined[1];
    let leave: ReplicaId = b.id();
    // A voter that has not answered yet counts as down.
    while let Err(error) = c.remove_member(leave).await {
        assert_eq!(error, MemberError::NoQuorum);
        tokio::time::sleep(STEP).await;
    }
    tokio::time::timeout(PATIENCE, b.stopped()).await.unwrap();
    let failure = b.status().failure.unwrap();
    assert!(failure.contains("was removed"), "{failure}");
    assert_eq!(c.status().members.len(), 2);
    assert_eq!(c.remove_member(leave).await, Err(MemberError::NotFound));
    b.shutdown().await;

    // It cannot return with its old data, but it can join as a new replica.
    let old = replica_config("b", b_data, Start::Join(vec![url("a")]));
    let refused = start(&network, old).await;
    assert!(matches!(refused, Err(StartError::Removed { .. })));
    let new = replica_config("b", &MemoryData::default(), Start::Join(vec![url("c")]));
    let new = start(&network, new).await.unwrap();
    assert_ne!(new.id(), leave);
    assert!(value(&new, "k0").is_some());
    for replica in [&first, c, &new] {
        replica.shutdown().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_replica_with_an_emptied_folder_is_refused() {
    let group = Group::three().await;
    let leader = group.leader(&[0, 1, 2]).await;
    let emptied = group.others(leader)[0];
    group.replicas[emptied].shutdown().await;
    let name = group.names[emptied];
    let data = MemoryData::default();
    let again = replica_config(name, &data, first_members(&group.names));
    let refused = start(&group.network, again).await.err().unwrap();
    assert!(matches!(refused, StartError::Emptied { .. }), "{refused}");
    let joins = replica_config(
        name,
        &MemoryData::default(),
        Start::Join(vec![url("a"), url("b"), url("c")]),
    );
    let refused = start(&group.network, joins).await.err().unwrap();
    assert!(
        refused.to_string().contains("remove that member"),
        "{refused}"
    );
    group.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn leadership_moves_on_request_and_leases_are_kept_alive_anywhere() {
    let group = Group::three().await;
    let leader = group.leader(&[0, 1, 2]).await;
    let next = group.others(leader)[0];
    let follower = &group.replicas[group.others(leader)[1]];
    let granted = follower.propose(grant(100)).await.unwrap();
    let Ok(Outcome::LeaseGrant(lease)) = granted.outcome else {
        panic!("a grant")
    };
    let kept = follower.keep_alive(lease.id).await.unwrap().unwrap();
    assert!(kept > Duration::from_secs(95), "{kept:?}");
    assert_eq!(follower.keep_alive(lease.id + 1).await.unwrap(), None);
    follower
        .transfer_leader(group.replicas[next].id())
        .await
        .unwrap();
    assert_eq!(group.leader(&[0, 1, 2]).await, next);
    // The new leader gives the lease its full time.
    let left = follower.time_to_live(lease.id).await.unwrap().unwrap();
    assert!(left.remaining > Duration::from_secs(95), "{left:?}");
    group.replicas[next].resign().await;
    assert_ne!(group.leader(&[0, 1, 2]).await, next);
    group.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn messages_of_another_group_or_for_another_replica_are_refused() {
    let group = Group::three().await;
    let transport = group.network.transport("https://stranger:2380");
    let cluster_id = group.replicas[0].read(|state| state.cluster_id());
    let target = Target {
        id: group.replicas[0].id(),
        replica_url: url("a"),
    };
    let ask = |cluster_id, to, call| {
        let header = Some(Header {
            cluster_id,
            from: 1,
            to,
        });
        let call = Some(call);
        transport.call(target.clone(), CallRequest { header, call })
    };
    let reason = |response: crate::wire::CallResponse| match response.answer {
        Some(call_response::Answer::Refusal(refusal)) => Some(refusal.reason()),
        _ => None,
    };
    let read = || Call::ReadIndex(ReadIndex {});
    let wrong = ask(cluster_id ^ 1, target.id, read()).await.unwrap();
    assert_eq!(reason(wrong), Some(refusal::Reason::WrongCluster));
    let wrong = ask(cluster_id, target.id ^ 1, read()).await.unwrap();
    assert_eq!(reason(wrong), Some(refusal::Reason::WrongReplica));
    let hello = ask(0, 0, Call::Hello(Hello {})).await.unwrap();
    assert_eq!(reason(hello), None);
    // This proposal comes from a newer release. If it were in the log, it would stop every replica
    // that cannot read it.
    let unknown = Call::Forward(Forward {
        proposals: vec![ForwardedProposal {
            request_id: 1,
            proposal: Some(Proposal::default()),
        }],
    });
    let leader = group.leader(&[0, 1, 2]).await;
    let target = Target {
        id: group.replicas[leader].id(),
        replica_url: url(group.names[leader]),
    };
    let header = Some(Header {
        cluster_id,
        from: group.replicas[group.others(leader)[0]].id(),
        to: target.id,
    });
    let call = Some(unknown);
    let refused = transport.call(target, CallRequest { header, call });
    assert_eq!(
        reason(refused.await.unwrap()),
        Some(refusal::Reason::Invalid)
    );
    group.replicas[leader]
        .propose(put("k", "v", 0))
        .await
        .unwrap();
    group.shutdown().await;
}

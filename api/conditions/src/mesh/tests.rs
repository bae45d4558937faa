use std::time::Duration;

use clustermesh_rpc::v1::{
    ConnectionFailure, DeadNodes, PeerStatus, ReachabilityReport, SendingReport, SourceRevision,
    peer_status,
};

use super::*;
use crate::catalogue::in_force::MAP_FULL;
use crate::{Gauges, Now, Registry};

/// Cluster `a` with the nodes n1 and n2, and its peer `b` with two nodes.
fn healthy() -> MeshStatusResponse {
    let node = |name: &str| NodeStatus {
        node: name.to_owned(),
        reachability: Some(ReachabilityReport {
            answering: vec!["b".to_owned()],
            ..ReachabilityReport::default()
        }),
        sending: Some(SendingReport {
            encryption: "inter-cluster".to_owned(),
            ..SendingReport::default()
        }),
        ..NodeStatus::default()
    };
    MeshStatusResponse {
        cluster: "a".to_owned(),
        nodes: vec![node("n1"), node("n2")],
        peers: vec![PeerStatus {
            cluster: "b".to_owned(),
            state: peer_status::State::Synced.into(),
            nodes: 2,
            ..PeerStatus::default()
        }],
        ..MeshStatusResponse::default()
    }
}

/// Makes n1 report these nodes as dead.
fn lose<'a>(
    status: &'a mut MeshStatusResponse,
    cluster: &str,
    nodes: &[&str],
) -> &'a mut ReachabilityReport {
    let report = status.nodes[0].reachability.get_or_insert_default();
    report.dead.push(DeadNodes {
        cluster: cluster.to_owned(),
        nodes: nodes.iter().map(|node| (*node).to_owned()).collect(),
        dead_total: u32::try_from(nodes.len()).unwrap(),
        nodes_total: 2,
    });
    report
}

#[track_caller]
fn assert_found(code: &str, words: &str, cause: fn(&mut MeshStatusResponse)) {
    let mut status = healthy();
    cause(&mut status);
    let found = find(&status).entries;
    assert_eq!(
        Vec::from_iter(found.iter().map(|entry| &entry.code)),
        [code]
    );
    let text = format!("{}; {}", found[0], found[0].remedy);
    assert!(text.contains(words), "{text}");
}

#[test]
fn one_cause_makes_one_entry() {
    assert_eq!(find(&healthy()), Conditions::default());
    assert_found("no-quorum", "more than half", |status| status.stale = true);
    assert_found("agent-disconnected", "heartbeat", |status| {
        status.nodes[1].is_overdue = true;
    });
    assert_found("peer-nodes-dead", "51871", |status| {
        _ = lose(status, "b", &["m2"])
    });
    assert_found("peer-cut-off", "1 of 2 nodes", |status| {
        lose(status, "b", &["m1", "m2"]).answering.clear()
    });
    assert_found("peer-unverified", "not verified", |status| {
        status
            .nodes
            .iter_mut()
            .for_each(|node| node.reachability = None);
    });
    assert_found("peer-disconnected", "`ca`", |status| {
        status.peers[0].set_state(peer_status::State::Unreachable);
        status.peers[0].last_error = "https://lookup.example: refused".to_owned();
        status.peers[0].set_failure(ConnectionFailure::UnknownIssuer);
    });
    assert_found(
        "peer-records-refused",
        "2 of its records (overlap)",
        |status| {
            status.peers[0].refused_records = [("overlap".to_owned(), 2)].into();
        },
    );
    assert_found("peer-records-refused", "no spare ones", |status| {
        status.peers[0].refused_records = [("tunnel-address-taken".to_owned(), 1)].into();
    });
    assert_found(
        "node-unreachable",
        "n2: the agent is connected, but probes of n1",
        |status| _ = lose(status, "a", &["n2"]),
    );
    assert_found("agent-disconnected", "n2: ", |status| {
        status.nodes[1].set_state(node_status::State::Stale)
    });
    assert_found("node-dead", "n2: ", |status| {
        status.nodes[1].set_state(node_status::State::Stale);
        lose(status, "a", &["n2"]);
    });
    assert_found("map-full", "n1, n2: service shop/web: no room", |status| {
        for node in &mut status.nodes {
            node.conditions = Some(vec![MAP_FULL.raise("service shop/web", "no room")].into());
        }
    });
}

#[test]
fn a_node_is_dead_once_no_other_one_hears_it() {
    let mut status = healthy();
    lose(&mut status, "a", &["n2"]);
    lose(&mut status, "b", &["m1", "m2"]);
    let silence = Silence::of(&status);
    assert!(silence.is_dead("a", "n2") && !silence.is_dead("a", "n1"));
    assert!(!silence.is_dead("b", "m1") && silence.silent_to("b", "m1").len() == 1);
    status.nodes[1].set_state(node_status::State::Stale);
    assert!(Silence::of(&status).is_dead("b", "not-named"));
}

#[test]
fn a_node_that_moves_on_is_busy_and_one_that_does_not_is_behind() {
    let mut status = healthy();
    status.revision = 100;
    let mut progress = Progress::default();
    for (revision, seconds, behind) in [
        (90, 0, 0),
        (95, 9, 0),
        (95, 18, 0),
        (95, 20, 1),
        (100, 40, 0),
    ] {
        for node in &mut status.nodes {
            node.applied = vec![SourceRevision {
                cluster: "a".to_owned(),
                store_id: 0,
                revision,
            }];
        }
        let found = progress.update(&status, Duration::from_secs(seconds));
        assert_eq!(found.len(), behind, "{seconds} s: {found:?}");
    }
}

#[test]
fn reports_that_a_lost_quorum_withholds_are_no_faults_of_their_own() {
    let (mut status, mut progress) = (healthy(), Progress::default());
    (status.stale, status.revision) = (true, 100);
    for node in &mut status.nodes {
        node.reachability = None;
    }
    assert_eq!(find(&status).entries, [no_quorum()]);
    for seconds in [0, 60] {
        assert_eq!(progress.update(&status, Duration::from_secs(seconds)), []);
    }
}

#[test]
fn a_condition_is_raised_after_its_grace_period_whatever_the_wall_clock_does() {
    let gauges = Gauges::default();
    let mut registry = Registry::new(gauges.clone());
    let mut step = |seconds, unix_ms, cause: Option<&str>| {
        let found = Vec::from_iter(cause.map(|cause| NODE_DEAD.raise("", cause)));
        let monotonic = Duration::from_secs(seconds);
        let entry = registry
            .update(found.into(), Now { monotonic, unix_ms })
            .entries
            .pop();
        let count = gauges
            .get_or_create(&[("code", "node-dead"), ("severity", "warning")])
            .get();
        (
            entry.map(|entry| (entry.pending, entry.since_unix_ms)),
            count,
        )
    };
    assert_eq!(step(0, 100, Some("a")), (Some((true, 100)), 0));
    assert_eq!(step(4, 999_999, Some("a")), (Some((true, 100)), 0));
    assert_eq!(step(5, 50, Some("another cause")), (Some((false, 100)), 1));
    assert_eq!(step(6, 60, None), (None, 0));
    assert_eq!(step(7, 70, Some("a")), (Some((true, 70)), 0));
}

/// Makes `b` a peer behind these meeting points. Each has its state, and the error of the last dial.
fn meet_at(status: &mut MeshStatusResponse, points: &[(&str, peer_status::State, &str)]) {
    for &(name, state, fault) in points {
        let known = &mut status.peers[0].meeting_points;
        known.insert(name.to_owned(), fault.to_owned());
        status.peers.push(PeerStatus {
            cluster: name.to_owned(),
            state: state.into(),
            ..PeerStatus::default()
        });
    }
}

#[test]
fn a_lost_meeting_point_is_blamed_only_if_no_other_is_left() {
    use peer_status::State::{Synced, Unreachable};
    let blames = |points: &[(&str, peer_status::State, &str)]| {
        let mut status = healthy();
        meet_at(&mut status, points);
        status.peers[0].set_state(Unreachable);
        lose(&mut status, "b", &["m1", "m2"]).answering.clear();
        let found = find(&status).entries;
        let first = crate::causes::grouped(&found).remove(0).first;
        assert_eq!(first.code, "peer-cut-off");
        let says = "only meeting point, hub, is unreachable";
        assert_eq!(first.cause.contains(says), first.remedy.contains("`via`"));
        first.cause.contains(says)
    };
    let lost = ("hub", Unreachable, "timed out");
    assert!(blames(&[lost]));
    assert!(!blames(&[]) && !blames(&[("hub", Unreachable, "")]));
    assert!(!blames(&[lost, ("spare", Synced, "not dialled in")]));
}

#[test]
fn a_spare_that_would_not_take_over_is_named() {
    assert_found("meeting-point-unusable", "spare: refused", |status| {
        let synced = peer_status::State::Synced;
        meet_at(
            status,
            &[("hub", synced, ""), ("spare", synced, "spare: refused")],
        );
    });
}

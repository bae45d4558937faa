//! One cause makes one entry, also with 4,000 nodes and 30 peers.

use clustermesh_rpc::v1::{ConnectionFailure, LinkReport, PeerStatus, peer_status};

use super::*;
use crate::{clock, node_state};

fn cluster(change: impl Fn(u32, &mut NodeStatus)) -> MeshStatusResponse {
    let node = |number| {
        let mut node = NodeStatus {
            node: format!("n{number}"),
            ..NodeStatus::default()
        };
        change(number, &mut node);
        node
    };
    let peer = |number| PeerStatus {
        cluster: format!("p{number}"),
        state: peer_status::State::Synced.into(),
        ..PeerStatus::default()
    };
    MeshStatusResponse {
        cluster: "a".to_owned(),
        nodes: (0..4_000).map(node).collect(),
        peers: (0..30).map(peer).collect(),
        ..MeshStatusResponse::default()
    }
}

#[track_caller]
fn assert_only(status: &MeshStatusResponse, code: &str, words: &str) {
    let found = find(status).entries;
    assert_eq!(
        Vec::from_iter(found.iter().map(|entry| &entry.code)),
        [code]
    );
    assert!(found[0].to_string().contains(words), "{}", found[0]);
}

fn lose(node: &mut NodeStatus, cluster: &str, receiver: &str, loss_percent: u32) {
    let links = &mut node.reachability.get_or_insert_default().links;
    links.push(LinkReport {
        cluster: cluster.to_owned(),
        round_trip_ms: 1,
        loss_percent,
        lossy_nodes: vec![receiver.to_owned()],
    });
    node.conditions = Some(Vec::from_iter(node_state::losses("a", links)).into());
}

#[test]
fn a_lossy_wan_is_one_entry() {
    let status =
        cluster(|number, node| lose(node, "p3", &format!("m{}", number % 50), 10 + number % 11));
    assert_only(&status, "packet-loss", "peer p3: packet loss: up to 20 %");
}

#[test]
fn the_bad_link_of_one_node_is_one_entry() {
    let status = cluster(|number, node| {
        if number == 7 {
            lose(node, "a", "n1", 15);
            (0..30).for_each(|peer| lose(node, &format!("p{peer}"), "m1", 15));
        } else {
            lose(node, "a", "n7", 10 + number % 11);
        }
    });
    assert_only(&status, "packet-loss", "n7: packet loss");
    assert_eq!(find(&status).entries[0].nodes, ["n7"]);
}

/// A cluster in which the clocks of so many nodes seem ten minutes behind.
fn with_late_nodes(count: u32) -> MeshStatusResponse {
    cluster(|number, node| {
        let found = clock::condition("", i64::from(number % 3) - 601).filter(|_| number < count);
        node.conditions = Some(Vec::from_iter(found).into());
    })
}

#[test]
fn a_wrong_clock_is_one_entry_about_its_owner() {
    let code = "clock-differs";
    assert_only(
        &with_late_nodes(1),
        code,
        "n0: the clock is about 10 minutes behind",
    );
    let mut status = with_late_nodes(0);
    status.peers[3].clock_ahead_seconds = 86_400;
    assert_only(&status, code, "peer p3: the clock is about 24 hours ahead");
    for (nodes, [second, third], owner) in [
        (4_000, [0, 0], "server: "),
        (1_333, [600, 0], "replica r2: "),
        (1_333, [-600, -600], "server: "),
    ] {
        let mut status = with_late_nodes(nodes);
        status.replica_clocks_ahead_seconds =
            [("r2".to_owned(), second), ("r3".to_owned(), third)].into();
        for peer in &mut status.peers {
            peer.clock_ahead_seconds = -600;
        }
        assert_only(&status, code, owner);
    }
}

#[test]
fn nodes_that_a_clock_or_ca_locks_out_are_one_entry() {
    for (failure, words) in [
        (ConnectionFailure::ClientExpired, "clock"),
        (ConnectionFailure::UnknownIssuer, "same CA"),
    ] {
        let status = cluster(|_, node| {
            node.set_state(node_status::State::Stale);
            node.set_handshake_failure(failure);
        });
        assert_only(&status, "agent-disconnected", words);
    }
}

#[test]
fn the_certificate_of_a_connected_peer_is_watched() {
    let mut status = cluster(|_, _| ());
    status.peers[3].expires_unix_seconds = 86_400;
    assert_only(
        &status,
        "peer-certificate-expiring",
        "expires on 1970-01-02",
    );
    status.peers[3].last_contact_unix_ms = 86_400_001;
    assert_only(&status, "peer-certificate-expired", "peer p3: ");
}

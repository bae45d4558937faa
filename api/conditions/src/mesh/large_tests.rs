//! One cause makes one entry, also with 4,000 nodes and 30 peers.

use clustermesh_api::v1::{LinkReport, PeerStatus, peer_status};

use super::*;
use crate::node_state;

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

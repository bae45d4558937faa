//! The tunnel addresses beside those of a peer without `node_cidrs`.

use super::*;

#[test]
fn no_new_node_of_another_peer_takes_one_but_a_running_node_stays() {
    let mut relayed = peer("c3", 2);
    let nodes = Some(NodeMapping {
        tunnel_addresses: true,
        ..NodeMapping::default()
    });
    relayed.rewriting = Some(Rewriting {
        nodes,
        ..Rewriting::default()
    });
    let beside = |last: u8| {
        let address = tunnel_address("c3", [192, 168, 1, last].into()).to_string();
        [node(
            &format!("n{last}"),
            &address,
            &format!("10.2.{last}.0/24"),
        )]
    };
    let ((mut state, mut owners), mut stored) = (c2(), MapReader::new());
    let changes = state.ingest(&mut owners, &beside(7)).changes;
    stored.apply(changes.into_iter().map(|change| (change.key, change.value)));
    let first = json!({"Name": "n1", "Cluster": "c3", "ClusterID": 2, "IPAddresses": [{"Type": "InternalIP", "IP": "192.168.0.1"}]});
    let outcome = PeerCopyState::new(relayed)
        .ingest(&mut owners, &[put("cilium/state/nodes/v1/c3/n1", first)]);
    assert_eq!(outcome.refused, []);
    assert_eq!(state.ingest(&mut owners, &beside(7)).refused, []);
    state.ingest(&mut owners, &beside(8));
    assert_eq!(reasons(&state), ["overlap"]);

    owners.release_cluster("c2");
    let (mut state, deleted) = PeerCopyState::restore(peer("c2", 2), &mut owners, &stored);
    assert_eq!(deleted, []);
    owners.release_cluster("c3");
    assert_eq!(state.ingest(&mut owners, &beside(8)).refused, []);
}

//! A peer that can only dial out is read through its reverse tunnels.

use std::time::Duration;

use clustermesh_api::v1::TunnelData;
use clustermesh_api::v1::reverse_tunnel_client::ReverseTunnelClient;
use tonic::Code;

use super::*;
use crate::group::Group;

const DIALS_IN: &str = "relay = true\nserver_name = \"127.0.0.1\"";

/// Cluster 2 with node `w1`. `add_peer` names the cluster that it dials.
async fn hidden(pki: &Pki, add_peer: impl FnOnce(&mut Cluster)) -> Cluster {
    let mut cluster = Cluster::start(pki, 2, &[]).await;
    write(&cluster.operator(pki), node(2, "w1", 1)).await;
    cluster.stop().await;
    cluster.extra_of_peers = "relay = true";
    add_peer(&mut cluster);
    cluster.restart(pki).await;
    cluster
}

async fn reachable(pki: &Pki) -> Cluster {
    let mut cluster = Cluster::start(pki, 1, &[]).await;
    cluster.stop().await;
    cluster.extra = "only_listed_peers = true";
    cluster.extra_of_peers = DIALS_IN;
    cluster.add_peer_at("c2", &[]);
    cluster.restart(pki).await;
    cluster
}

#[tokio::test(flavor = "multi_thread")]
async fn a_peer_that_dials_in_is_copied_after_a_cut_and_not_after_it_disconnects() {
    let pki = Pki::new();
    let one = reachable(&pki).await;
    let reader = one.operator(&pki);
    let waiting = until_state(&reader, State::Unreachable).await;
    assert!(
        waiting.last_error.contains("has not dialled in"),
        "{waiting:?}"
    );
    let gate = Gate::before(one.address()).await;
    let mut two = hidden(&pki, |two| two.add_peer_behind(&one, &gate)).await;
    until_there(&reader, "cilium/cache/nodes/v1/c2/w1").await;

    gate.set_open(false);
    until_state(&reader, State::Unreachable).await;
    write(&two.operator(&pki), node(2, "w2", 2)).await;
    gate.set_open(true);
    until_there(&reader, "cilium/cache/nodes/v1/c2/w2").await;
    assert!(until_state(&reader, State::Synced).await.relay);

    two.forget_peers();
    two.configure(&pki);
    until_state(&reader, State::Unreachable).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn all_replicas_reach_a_peer_that_dials_one_follower() {
    let pki = Pki::new();
    let peer = format!("[[peers]]\nname = \"c2\"\nendpoints = []\n{DIALS_IN}");
    let group = Group::start_with(&pki, &peer);
    let follower = (group.leader(&[0, 1, 2]).await + 1) % 3;
    let port = group.replicas[follower].address.port();
    let _two = hidden(&pki, |two| two.add_peer_at("c1", &[port])).await;
    for replica in 0..3 {
        let client = group.client(replica);
        until_there(&client, "cilium/cache/nodes/v1/c2/w1").await;
        // A wait asks the peer itself for its revision.
        let mut progress = client.wait(Duration::from_secs(60)).await.unwrap();
        while !progress.next().await.unwrap().unwrap().done {}
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn only_listed_peers_offer_tunnels_and_only_replicas_take_them() {
    let pki = Pki::new();
    let one = reachable(&pki).await;
    let client = |role: &str, of: &str| {
        ReverseTunnelClient::new(one.client(pki.issue(role, of, "x")).channel())
    };
    let nothing = tokio_stream::empty::<TunnelData>;
    for (role, of) in [
        ("peer", "c3"),
        ("node", "c2"),
        ("node", "c1"),
        ("server", "c1"),
    ] {
        let status = client(role, of).offer(nothing()).await.unwrap_err();
        assert_eq!(status.code(), Code::PermissionDenied, "{role} of {of}");
    }
    for (role, of, expected) in [
        ("server", "c1", Code::NotFound),
        ("server", "c2", Code::PermissionDenied),
        ("peer", "c1", Code::PermissionDenied),
        ("node", "c1", Code::PermissionDenied),
    ] {
        let status = client(role, of).take(nothing()).await.unwrap_err();
        assert_eq!(status.code(), expected, "{role} of {of}");
    }
}

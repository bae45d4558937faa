//! A peer that can only dial out is read through its reverse tunnels.

use std::time::Duration;

use clustermesh_rpc::v1::TunnelData;
use clustermesh_rpc::v1::reverse_tunnel_client::ReverseTunnelClient;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, copy_bidirectional};
use tokio::net::{TcpListener, TcpStream};
use tonic::Code;

use super::*;
use crate::group::Group;

pub(super) const DIALS_IN: &str = "relay = true\nserver_name = \"127.0.0.1\"";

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

#[tokio::test(flavor = "multi_thread")]
async fn the_entry_port_serves_only_peers_also_while_it_is_full() {
    let pki = Pki::new();
    let mut one = reachable(&pki).await;
    one.stop().await;
    let entry = std::net::SocketAddr::from(([127, 0, 0, 2], one.address().port()));
    one.extra = format!(
        "only_listed_peers = true\nlisten_entry = \"{entry}\"\nlimits.max_connections = 16\nlimits.max_unfinished_connections = 8"
    ).leak();
    one.restart(&pki).await;
    let mut unfinished = Vec::new();
    for number in 0..100 {
        let mut stream = TcpStream::connect(entry).await.unwrap();
        // Every second one begins a TLS record. The server may have closed it already.
        let _ = stream.write_all(&[22][..number % 2]).await;
        unfinished.push(stream);
    }
    let gate = Gate::before(entry).await;
    let two = hidden(&pki, |two| two.add_peer_behind(&one, &gate)).await;
    write(&one.operator(&pki), node(1, "e1", 1)).await;
    until_there(&one.operator(&pki), "cilium/cache/nodes/v1/c2/w1").await;
    until_there(&two.operator(&pki), "cilium/cache/nodes/v1/c1/e1").await;

    let client = |role: &str, of: &str| {
        let config = clustermesh_client::ClientConfig {
            endpoints: vec![format!("https://{entry}")],
            tls: Some(pki.issue(role, of, "x").into()),
            server_name: Some("127.0.0.1".to_owned()),
        };
        Client::new(&config).unwrap()
    };
    for (role, of) in [
        ("operator", "c1"),
        ("node", "c1"),
        ("peer", "c3"),
        ("peer", "c2"),
    ] {
        let answer = client(role, of).get("cilium/.heartbeat").await;
        assert_eq!(answer.is_ok(), of == "c2", "{role} of {of}");
    }
    let written = client("peer", "c2").put(put("k", "v")).await;
    assert!(
        !matches!(written.unwrap_err().code(), Some(Code::PermissionDenied)),
        "the call must not reach the store"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_dials_out_through_its_proxy() {
    let pki = Pki::new();
    let one = reachable(&pki).await;
    let (proxy, target) = (
        TcpListener::bind("127.0.0.1:0").await.unwrap(),
        one.address(),
    );
    let settings = format!(
        "https_proxy = \"http://u:p@{}\"\nno_proxy = \"\"",
        proxy.local_addr().unwrap()
    );
    // Only the proxy knows that this port stands for the entry point.
    let closed = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let named = closed.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = proxy.accept().await {
            let expected = format!(
                "CONNECT {named} HTTP/1.1\r\nHost: {named}\r\nProxy-Authorization: Basic dTpw\r\n\r\n"
            );
            let mut head = vec![0; expected.len()];
            stream.read_exact(&mut head).await.unwrap();
            assert_eq!(head, expected.as_bytes());
            stream.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await.unwrap();
            let mut far = TcpStream::connect(target).await.unwrap();
            tokio::spawn(async move { copy_bidirectional(&mut stream, &mut far).await });
        }
    });
    let two = hidden(&pki, |two| {
        two.extra = settings.leak();
        two.add_peer_at("c1", &[named.port()]);
    })
    .await;
    until_there(&one.operator(&pki), "cilium/cache/nodes/v1/c2/w1").await;
    until_state(&two.operator(&pki), State::Synced).await;
    until_link(&two, &pki, "c1", true).await;
}

/// Waits until the cluster's nodes have a link to `peer`, or have none.
pub(super) async fn until_link(cluster: &Cluster, pki: &Pki, peer: &str, is_wanted: bool) {
    let (node, budget) = (
        cluster.node(pki, "n1"),
        clustermesh_process::budget::Budget::new(1 << 20),
    );
    let (queue, mut incoming) = clustermesh_relay::stream::open(&node, &budget)
        .await
        .unwrap();
    soon("the links", async {
        loop {
            let listed = incoming.messages.message().await.unwrap().unwrap().links;
            if listed.is_some_and(|all| all.links.iter().any(|of| of.cluster == peer) == is_wanted)
            {
                return;
            }
            queue.tell(Default::default());
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn two_clusters_that_dial_out_meet_at_a_third_until_it_disconnects_one() {
    let pki = Pki::new();
    let mut one = reachable(&pki).await;
    one.stop().await;
    one.extra = "meeting_point = true";
    one.add_peer_at("c3", &[]);
    one.restart(&pki).await;
    let meets = |peer: &str| -> &'static str {
        format!("[[peers]]\nname = \"{peer}\"\nendpoints = []\nvia = \"c1\"\n{DIALS_IN}").leak()
    };
    let two = hidden(&pki, |two| {
        two.extra = meets("c3");
        two.add_peer(&one);
    })
    .await;
    let mut three = Cluster::start_with(&pki, 3, &[], meets("c2")).await;
    let alone = until_state(&three.operator(&pki), State::Unreachable).await;
    assert!(alone.last_error.contains("meeting point c1"), "{alone:?}");
    three.stop().await;
    three.extra_of_peers = "relay = true";
    three.add_peer(&one);
    three.restart(&pki).await;
    write(&three.operator(&pki), node(3, "s1", 1)).await;
    until_there(&three.operator(&pki), "cilium/cache/nodes/v1/c2/w1").await;
    until_there(&two.operator(&pki), "cilium/cache/nodes/v1/c3/s1").await;
    until_link(&two, &pki, "c3", true).await;

    one.forget_peers();
    one.add_peer_at("c2", &[]);
    one.configure(&pki);
    until_link(&two, &pki, "c3", false).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replica_that_starts_without_a_quorum_is_a_relay_and_a_meeting_point() {
    let pki = Pki::new();
    let peer = |name: &str| format!("[[peers]]\nname = \"{name}\"\nendpoints = []\n{DIALS_IN}\n");
    let mut group = Group::start_with(&pki, &[peer("c2"), peer("c3")].concat());
    group.leader(&[0, 1, 2]).await;
    let file = &group.replicas[0].config;
    let text = std::fs::read_to_string(file).unwrap();
    std::fs::write(file, format!("meeting_point = true\n{text}")).unwrap();
    group.restart_without_quorum().await;
    let mut clusters = Vec::new();
    for (id, other) in [(2, "c3"), (3, "c2")] {
        let settings = format!("{}via = \"c1\"", peer(other));
        let mut cluster = Cluster::start_with(&pki, id, &[], settings.leak()).await;
        cluster.stop().await;
        cluster.extra_of_peers = "relay = true";
        cluster.add_peer_at("c1", &[group.replicas[0].address.port()]);
        cluster.restart(&pki).await;
        clusters.push(cluster);
    }
    for name in ["c1", "c3"] {
        until_link(&clusters[0], &pki, name, true).await;
    }
}

/// Waits until the relay's last dials for the first peer have failed at exactly these meeting points.
async fn until_failing(client: &Client, expected: &[&str]) {
    soon(&format!("failed dials at {expected:?}"), async {
        loop {
            let points = client.mesh_status().await.unwrap().peers.remove(0);
            let points = points.meeting_points;
            let failing = points.iter().filter(|(_, fault)| !fault.is_empty());
            if Vec::from_iter(failing.map(|(name, _)| name.as_str())) == expected {
                return;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn records_pass_either_named_meeting_point_and_no_other() {
    let pki = Pki::new();
    let spoke = |name: &str| {
        format!(
            "[[peers]]\nname = \"{name}\"\nendpoints = []\nvia = [\"c3\", \"c4\"]\n{DIALS_IN}\n"
        )
    };
    // All three would serve, but nobody names the last. The first two find their own names in `via`.
    let (mut hubs, mut gates) = (Vec::new(), Vec::new());
    for id in [3, 4, 5] {
        let settings = format!("meeting_point = true\n{}{}", spoke("c1"), spoke("c2"));
        let hub = Cluster::start_with(&pki, id, &[], settings.leak()).await;
        gates.push(Gate::before(hub.address()).await);
        hubs.push(hub);
    }
    let mut spokes = Vec::new();
    for (id, other) in [(1, "c2"), (2, "c1")] {
        let mut cluster = Cluster::start_with(&pki, id, &[], spoke(other).leak()).await;
        cluster.stop().await;
        cluster.extra_of_peers = "relay = true";
        for (hub, gate) in hubs.iter().zip(&gates) {
            cluster.add_peer_behind(hub, gate);
        }
        cluster.restart(&pki).await;
        spokes.push(cluster);
    }
    let (reader, writer) = (spokes[0].operator(&pki), spokes[1].operator(&pki));
    until_state(&hubs[0].operator(&pki), State::Synced).await;
    until_state(&reader, State::Synced).await;
    for (gate, lost, third) in [(&gates[0], "c3", 1), (&gates[1], "c4", 2)] {
        until_failing(&reader, &[]).await;
        gate.set_open(false);
        until_failing(&reader, &[lost]).await;
        write(&writer, node(2, &format!("w{third}"), third)).await;
        until_there(&reader, &format!("cilium/cache/nodes/v1/c2/w{third}")).await;
        until_link(&spokes[0], &pki, "c2", true).await;
        gate.set_open(true);
    }
    gates[0].set_open(false);
    gates[1].set_open(false);
    until_failing(&reader, &["c3", "c4"]).await;
    until_state(&reader, State::Unreachable).await;
    until_link(&spokes[0], &pki, "c2", false).await;
}

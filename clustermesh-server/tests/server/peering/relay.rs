//! The relay's streams. The tests play the nodes and the peer.

use std::time::Duration;

use clustermesh_api::v1::{RelayDatagram, RelayMessage};
use clustermesh_client::relay::Queue;
use clustermesh_process::budget::Budget;
use tonic::{Code, Streaming};

use crate::support::{Cluster, Pki, soon};

type Stream = (Queue, Streaming<RelayMessage>);

/// Cluster c1, which relays for c2. That one's server is down.
async fn relaying(pki: &Pki) -> Cluster {
    let mut two = Cluster::start(pki, 2, &[]).await;
    let mut one = Cluster::start(pki, 1, &[&two]).await;
    one.stop().await;
    two.stop().await;
    one.extra_of_peers = "relay = true";
    one.restart(pki).await;
    one
}

fn datagram(cluster: &str, from: &str, to: &str) -> RelayDatagram {
    RelayDatagram {
        cluster: cluster.to_owned(),
        from_node: from.to_owned(),
        to_node: to.to_owned(),
        data: vec![4_u8, 0, 0, 0, 7].into(),
        ..RelayDatagram::default()
    }
}

/// The next datagram; `None` at the end of the stream. Answers heartbeats meanwhile.
async fn next((queue, incoming): &mut Stream) -> Option<RelayDatagram> {
    soon("a datagram, or the end", async {
        loop {
            match incoming.message().await.ok()??.datagram {
                Some(datagram) => return Some(datagram),
                None => queue.heartbeat(Vec::new()),
            }
        }
    })
    .await
}

#[tokio::test]
async fn senders_are_named_by_their_certificates_until_the_peer_is_removed() {
    let (pki, budget) = (Pki::new(), Budget::new(1 << 20));
    let mut one = relaying(&pki).await;
    let node = one.node(&pki, "n1");
    let peer = one.client(pki.issue("peer", "c2", "remote"));
    let mut near = node.relay(&budget).await.unwrap();
    let mut far = peer.relay(&budget).await.unwrap();
    assert!(near.0.send(datagram("c2", "n9", "w1")));
    assert_eq!(next(&mut far).await, Some(datagram("c2", "n1", "w1")));
    assert!(far.0.send(datagram("c3", "w1", "n1")));
    assert_eq!(next(&mut near).await, Some(datagram("c2", "w1", "n1")));

    one.forget_peers();
    one.configure(&pki);
    assert_eq!(next(&mut far).await, None);
    let refusal = peer.relay(&budget).await.unwrap_err();
    assert_eq!(refusal.code(), Some(Code::PermissionDenied));
}

#[tokio::test]
async fn only_nodes_and_relayed_peers_get_streams_and_each_only_some() {
    let (pki, budget) = (Pki::new(), Budget::new(1 << 20));
    let one = relaying(&pki).await;
    for (role, of) in [
        ("node", "c2"),
        ("peer", "c3"),
        ("reader", "c1"),
        ("operator", "c1"),
    ] {
        let client = one.client(pki.issue(role, of, "other"));
        let refusal = client.relay(&budget).await.unwrap_err();
        assert_eq!(refusal.code(), Some(Code::PermissionDenied), "{role}");
    }
    let peer = one.client(pki.issue("peer", "c2", "remote"));
    let mut open: Vec<Stream> = Vec::new();
    for _ in 0..16 {
        open.push(peer.relay(&budget).await.unwrap());
        for (queue, _) in &open {
            queue.heartbeat(Vec::new());
        }
    }
    let refusal = peer.relay(&budget).await.unwrap_err();
    assert_eq!(refusal.code(), Some(Code::ResourceExhausted));
    one.node(&pki, "n1").relay(&budget).await.unwrap();
    soon("silent streams make room", async {
        while peer.relay(&budget).await.is_err() {
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    })
    .await;
}

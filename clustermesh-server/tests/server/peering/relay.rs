//! The relay's streams. The tests play the nodes and the peer.

use std::time::Duration;

use clustermesh_process::budget::Budget;
use clustermesh_relay::stream::{Incoming, LANE_METADATA, Queue, open};
use clustermesh_relay_core::channels::Channels;
use clustermesh_relay_core::wire::{Greeter, Label};
use clustermesh_rpc::v1::{RelayDatagram, RelayDevice, RelayMessage, RelayUdpOffer};
use tokio::net::UdpSocket;
use tokio_stream::StreamExt as _;
use tonic::{Code, Request};

use crate::support::{Cluster, Pki, soon};

type Stream = (Queue, Incoming);

/// Cluster c1, which relays for c2.
async fn relaying(pki: &Pki) -> Cluster {
    let mut one = Cluster::start(pki, 1, &[]).await;
    one.stop().await;
    one.extra_of_peers = "relay = true\nserver_name = \"127.0.0.1\"";
    one.add_peer_at("c2", &[]);
    one.restart(pki).await;
    one
}

fn datagram(cluster: &str, from: &str, to: &str) -> RelayDatagram {
    RelayDatagram {
        cluster: cluster.to_owned(),
        from_node: from.to_owned(),
        to_node: to.to_owned(),
        data: [&[4_u8][..], &[0; 31]].concat().into(),
        segment: 32,
        // The peer opens the second stream.
        link: 2,
        ..RelayDatagram::default()
    }
}

async fn offer((_, incoming): &mut Stream) -> RelayUdpOffer {
    loop {
        let message = incoming.messages.message().await.unwrap().unwrap();
        if let Some(offer) = message.udp_offer {
            return offer;
        }
    }
}

/// The next datagram; `None` at the end of the stream. Answers heartbeats meanwhile.
async fn next((queue, incoming): &mut Stream) -> Option<RelayDatagram> {
    soon("a datagram, or the end", async {
        loop {
            match incoming.messages.message().await.ok()??.datagram {
                Some(datagram) => return Some(datagram),
                None => _ = queue.tell(RelayMessage::default()),
            }
        }
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn senders_are_named_by_their_certificates_until_the_peer_is_removed() {
    let (pki, budget) = (Pki::new(), Budget::new(1 << 20));
    let mut one = relaying(&pki).await;
    let node = one.node(&pki, "n1");
    let peer = one.client(pki.issue("peer", "c2", "remote"));
    let mut near = open(&node, &budget).await.unwrap();
    let mut far = open(&peer, &budget).await.unwrap();
    assert!(near.0.send(datagram("c2", "n9", "w1")));
    assert_eq!(next(&mut far).await, Some(datagram("c2", "n1", "w1")));
    assert!(far.0.send(datagram("c3", "w1", "n1")));
    assert_eq!(next(&mut near).await, Some(datagram("c2", "w1", "n1")));

    one.forget_peers();
    one.configure(&pki);
    assert_eq!(next(&mut far).await, None);
    let refusal = open(&peer, &budget).await.unwrap_err();
    assert_eq!(refusal.code(), Some(Code::PermissionDenied));
}

#[tokio::test(flavor = "multi_thread")]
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
        let refusal = open(&client, &budget).await.unwrap_err();
        assert_eq!(refusal.code(), Some(Code::PermissionDenied), "{role}");
    }
    let peer = one.client(pki.issue("peer", "c2", "remote"));
    let mut streams: Vec<Stream> = Vec::new();
    for _ in 0..16 {
        streams.push(open(&peer, &budget).await.unwrap());
        for (queue, _) in &streams {
            queue.tell(RelayMessage::default());
        }
    }
    let refusal = open(&peer, &budget).await.unwrap_err();
    assert_eq!(refusal.code(), Some(Code::ResourceExhausted));
    open(&one.node(&pki, "n1"), &budget).await.unwrap();
    soon("silent streams make room", async {
        while open(&peer, &budget).await.is_err() {
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn udp_counts_only_from_the_greeting_address_until_the_certificate_is_revoked() {
    let (pki, budget) = (Pki::new(), Budget::new(1 << 20));
    let one = relaying(&pki).await;
    let tls = pki.issue_with("peer", "c2", "remote", |params| {
        params.serial_number = Some(7_u64.into());
    });
    let (node, peer) = (one.node(&pki, "n1"), one.client(tls.clone()));
    let mut near = open(&node, &budget).await.unwrap();
    let mut far = open(&peer, &budget).await.unwrap();
    let offer = offer(&mut far).await;
    for (number, name) in [(0, "w1"), (1, "n1")] {
        let (node, port) = (name.to_owned(), 0);
        far.0.tell(RelayMessage {
            device: Some(RelayDevice { number, node, port }),
            ..RelayMessage::default()
        });
    }
    // Its arrival shows that the server has the numbers.
    let mut sent = datagram("c2", "w1", "n1");
    far.0.send(sent.clone());
    next(&mut near).await.unwrap();

    let own = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let other = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let (tag, devices) = (*offer.tag.first_chunk().unwrap(), [0, 1]);
    let greeting = Greeter::new(tag, &offer.key, true).greet();
    let mut labelled = sent.data.to_vec();
    Label { tag, devices }.write(&mut labelled, 32);
    let longer = labelled.repeat(2);
    for (socket, bytes) in [
        (&own, &greeting),
        (&other, &greeting),
        (&other, &longer),
        (&own, &labelled),
    ] {
        socket.send_to(bytes, one.address()).await.unwrap();
    }
    sent.udp = true;
    assert_eq!(next(&mut near).await, Some(sent));

    pki.revoke(7, &tls.ca);
    assert_eq!(next(&mut far).await, None);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_channel_carries_only_its_nodes_datagrams_and_under_its_true_name() {
    let (pki, budget, now) = (Pki::new(), Budget::new(1 << 20), Duration::ZERO);
    let one = relaying(&pki).await;
    let (node, peer) = (
        one.node(&pki, "n1"),
        one.client(pki.issue("peer", "c2", "remote")),
    );
    let mut near = open(&node, &budget).await.unwrap();
    let mut far = open(&peer, &budget).await.unwrap();
    let offer = offer(&mut near).await;
    let mut channels = Channels::default();
    channels.greeter = Some(Greeter::new(
        *offer.tag.first_chunk().unwrap(),
        &offer.key,
        true,
    ));
    let mut bulk = datagram("c2", "n9", "w1");
    bulk.data = bulk.data.repeat(2).into();
    channels.number_sent(&bulk);
    assert!(near.0.send(bulk.clone()));
    next(&mut far).await.unwrap();

    let own = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let other = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let mut answer = [0_u8; 100];
    own.send_to(&channels.greet(100, now).unwrap(), one.address())
        .await
        .unwrap();
    soon("the server's greeting", own.recv(&mut answer))
        .await
        .unwrap();
    assert!(channels.accept(&answer, now));
    let labelled = channels.take_for_udp(&mut bulk, now).unwrap();
    other.send_to(&labelled, one.address()).await.unwrap();
    own.send_to(&labelled[..32], one.address()).await.unwrap();
    assert_eq!(next(&mut far).await, Some(datagram("c2", "n1", "w1")));
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_streams_own_caller_adds_lanes_and_their_batches_get_their_order_back() {
    let (pki, budget) = (Pki::new(), Budget::new(1 << 20));
    let one = relaying(&pki).await;
    let node = one.node(&pki, "n1");
    let peer = one.client(pki.issue("peer", "c2", "remote"));
    let mut near = open(&node, &budget).await.unwrap();
    let mut far = open(&peer, &budget).await.unwrap();
    let number = far.1.messages.message().await.unwrap().unwrap().stream;
    let batch = |from_port: u32| RelayDatagram {
        from_port,
        ..datagram("c2", "w1", "n1")
    };
    let lane_of = |stream: u64| {
        let messages = [2_u32, 3, 1].map(|place| RelayMessage {
            datagram: Some(batch(place)),
            sequence: 64 * u64::from(place),
            ..RelayMessage::default()
        });
        let mut request = Request::new(tokio_stream::iter(messages).chain(tokio_stream::pending()));
        request.metadata_mut().insert(LANE_METADATA, stream.into());
        request
    };
    for (client, stream) in [(&node, number), (&peer, number ^ 1)] {
        let refusal = client.relay(lane_of(stream)).await.unwrap_err();
        assert_eq!(refusal.code(), Some(Code::NotFound));
    }
    let mut lane = peer.relay(lane_of(number)).await.unwrap();
    assert_eq!(lane.message().await.unwrap().unwrap().stream, number);
    for place in 1..=3 {
        assert_eq!(next(&mut near).await, Some(batch(place)));
    }
    drop(far);
    let end = soon("the lane's end", lane.message()).await;
    assert!(!matches!(end, Ok(Some(_))));
}

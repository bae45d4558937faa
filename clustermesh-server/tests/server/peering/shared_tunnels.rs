//! The tunnels of all pairs share a few connections to their meeting point, except while they have load.

use std::time::Duration;

use clustermesh_process::budget::Budget;
use clustermesh_relay::stream::{Incoming, Queue, open};
use clustermesh_rpc::v1::reverse_tunnel_client::ReverseTunnelClient;
use clustermesh_rpc::v1::{RelayDatagram, RelayMessage, TunnelData};
use tonic::{Code, Request};

use super::reverse::{DIALS_IN, until_link};
use super::*;

/// Offers and taken tunnels. The meeting point is a peer too, which takes records, offers and a link.
const CONNECTIONS: usize = 5;
const POLL: Duration = Duration::from_millis(50);

fn met_at_c1(ids: impl Iterator<Item = u32>) -> String {
    let peer =
        |id| format!("[[peers]]\nname = \"c{id}\"\nendpoints = []\nvia = \"c1\"\n{DIALS_IN}\n");
    ids.map(peer).collect()
}

/// The meeting point c1 of the clusters from c2 to `last`.
async fn hub(pki: &Pki, last: u32) -> Cluster {
    let settings = format!("meeting_point = true\n{}", met_at_c1(2..=last));
    Cluster::start_with(pki, 1, &[], settings.leak()).await
}

/// Those clusters, each behind its own gate, once each has a link to all others.
async fn spokes(pki: &Pki, hub: &Cluster, last: u32) -> Vec<(Cluster, Gate)> {
    let mut spokes = Vec::new();
    for id in 2..=last {
        let others = met_at_c1((2..=last).filter(|other| *other != id));
        let mut spoke = Cluster::start_with(pki, id, &[], others.leak()).await;
        let gate = Gate::before(hub.address()).await;
        spoke.extra_of_peers = "relay = true";
        spoke.add_peer_behind(hub, &gate);
        spoke.configure(pki);
        spokes.push((spoke, gate));
    }
    for (spoke, _) in &spokes {
        let operator = spoke.operator(pki);
        soon("all copies", async {
            loop {
                let peers = operator.mesh_status().await.unwrap().peers;
                let synced = peers.iter().filter(|peer| peer.state() == State::Synced);
                if synced.count() == spokes.len() {
                    return;
                }
                tokio::time::sleep(POLL).await;
            }
        })
        .await;
        for (other, _) in spokes.iter().filter(|(other, _)| other.name != spoke.name) {
            until_link(spoke, pki, &other.name, true).await;
        }
    }
    spokes
}

async fn until_connections(spokes: &[(Cluster, Gate)], count: usize) {
    soon(&format!("{count} connections of each spoke"), async {
        while spokes.iter().any(|(_, gate)| gate.connections() != count) {
            tokio::time::sleep(POLL).await;
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_spoke_has_five_connections_to_the_hub_for_any_number_of_peers() {
    let pki = Pki::new();
    let hub = hub(&pki, 6).await;
    let mut spokes = spokes(&pki, &hub, 6).await;
    until_connections(&spokes, CONNECTIONS).await;

    // The failed dials for an absent peer must not disturb the others.
    let (mut absent, _gate) = spokes.remove(0);
    let reader = spokes[0].0.operator(&pki);
    let peer = async |name: &str| {
        let mut peers = reader.mesh_status().await.unwrap().peers.into_iter();
        peers.find(|peer| peer.cluster == name).unwrap()
    };
    let before = [peer("c2").await.reconnects, peer("c4").await.reconnects];
    absent.stop().await;
    soon("failed dials", async {
        while peer("c2").await.reconnects < before[0] + 3 {
            tokio::time::sleep(POLL).await;
        }
    })
    .await;
    assert_eq!(peer("c4").await.reconnects, before[1]);
    until_connections(&spokes, CONNECTIONS).await;
}

/// The next message with this content. Answers heartbeats meanwhile.
async fn next<T>(
    (queue, incoming): &mut (Queue, Incoming),
    content: fn(RelayMessage) -> Option<T>,
) -> T {
    loop {
        let message = incoming.messages.message().await.unwrap().unwrap();
        queue.tell(RelayMessage::default());
        if let Some(found) = content(message) {
            return found;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_tunnel_under_load_gets_its_own_connections_and_returns_without_losing_a_datagram() {
    let (pki, budget) = (Pki::new(), Budget::new(16 << 20));
    let hub = hub(&pki, 3).await;
    let spokes = spokes(&pki, &hub, 3).await;
    until_connections(&spokes, CONNECTIONS).await;
    let nodes = [0, 1].map(|place: usize| spokes[place].0.node(&pki, "n2"));
    let mut link = None;
    // The second round shows that the same link still works, and can move again.
    for _ in 0..2 {
        let mut far = open(&nodes[1], &budget).await.unwrap();
        let mut near = open(&nodes[0], &budget).await.unwrap();
        let mut links = next(&mut near, |message| message.links).await.links;
        links.retain(|link| link.cluster == "c3");
        let link = *link.get_or_insert(links[0].id);
        let mut number = 0_u32;
        let mut send_some = async || {
            let mut sent = Vec::new();
            for _ in 0..4 {
                number += 1;
                // A queue never drops handshakes for their delay.
                let datagram = [[1, 0, 0, 0], number.to_be_bytes()].concat().repeat(125);
                sent.push(datagram.repeat(20));
                assert!(near.0.send(RelayDatagram {
                    to_node: "n2".to_owned(),
                    data: datagram.repeat(20).into(),
                    segment: 1_000,
                    link,
                    ..RelayDatagram::default()
                }));
            }
            for data in sent {
                assert!(next(&mut far, |message| message.datagram).await.data == data);
            }
        };
        soon("the move", async {
            let mut rounds = 0;
            while rounds < 50 {
                send_some().await;
                let has_moved = spokes
                    .iter()
                    .all(|(_, gate)| gate.connections() > CONNECTIONS);
                rounds += usize::from(has_moved);
            }
        })
        .await;
        let (spoke, tls) = (&spokes[0].0, pki.issue("operator", "c2", "metrics"));
        let page = http_get(spoke.address(), &tls, "/metrics").await;
        assert!(page.contains("clustermesh_server_peer_loaded_tunnels 1\n"));
        assert!(page.contains("clustermesh_server_peer_tunnel_moves_refused_total 0\n"));
        until_connections(&spokes, CONNECTIONS).await;
    }
}

fn call(key: &'static str, value: &str) -> Request<tokio_stream::Pending<TunnelData>> {
    let mut request = Request::new(tokio_stream::pending());
    request.metadata_mut().insert(key, value.parse().unwrap());
    request
}

#[tokio::test(flavor = "multi_thread")]
async fn one_connection_offers_to_253_peers_and_only_a_tunnels_own_peer_moves_it() {
    const PEER: &str = "clustermesh-peer";
    const NUMBER: &str = "clustermesh-tunnel";
    let pki = Pki::new();
    let hub = hub(&pki, 255).await;
    let [offerer, mut taker, mut other] = ["c2", "c255", "c3"].map(|name| {
        ReverseTunnelClient::new(hub.client(pki.issue("peer", name, "remote")).channel())
    });
    let mut offers = tokio::task::JoinSet::new();
    // Those for the last peer come after far more streams than other clients may have.
    for id in (3..=255).flat_map(|id| [id; 12]) {
        let (mut offerer, request) = (offerer.clone(), call(PEER, &format!("c{id}")));
        offers.spawn(async move { offerer.offer(request).await });
        tokio::task::yield_now().await;
    }
    let taken = soon("an offer for the last peer", async {
        loop {
            match taker.take(call(PEER, "c2")).await {
                Ok(taken) => return taken,
                Err(_) => tokio::time::sleep(POLL).await,
            }
        }
    })
    .await;
    let number = taken.metadata().get(NUMBER).unwrap().to_str().unwrap();
    let refused = other.take(call(NUMBER, number)).await.unwrap_err();
    assert_eq!(refused.code(), Code::NotFound);
    taker.take(call(NUMBER, number)).await.unwrap();
}

//! Peers find each other again after their addresses have changed.

use std::time::Duration;

use clustermesh_decisions::peering::addresses::{PeerAddresses, key};
use clustermesh_decisions::{MapReader, Txn};
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpListener;

use super::*;
use crate::group::Group;

fn advertise(cluster: &mut Cluster, pki: &Pki, gate: &Gate, is_ephemeral: bool) {
    let port = gate.port;
    cluster.extra =
        format!("advertise = {{endpoints = ['127.0.0.1:{port}'], ephemeral = {is_ephemeral}}}")
            .leak();
    cluster.configure(pki);
}

async fn until_stored(client: &Client, text: &str) {
    let key = key("c1");
    soon(text, async {
        while !client
            .get(key.clone())
            .await
            .unwrap()
            .is_some_and(|kv| String::from_utf8_lossy(&kv.value).contains(text))
        {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_peer_follows_node_ports_and_both_know_whether_they_are_stable() {
    let pki = Pki::new();
    let (mut one, at_one) = with_a_node(&pki).await;
    let mut gate = Gate::before(one.address()).await;
    one.extra_of_peers = reverse::DIALS_IN;
    one.add_peer_at("c2", &[]);
    advertise(&mut one, &pki, &gate, true);
    let mut two = Cluster::start(&pki, 2, &[]).await;
    two.extra_of_peers = "relay = true";
    two.add_peer_behind(&one, &gate);
    two.configure(&pki);
    let at_two = two.operator(&pki);
    for (number, is_ephemeral) in [(2, true), (3, false)] {
        let next = Gate::before(one.address()).await;
        advertise(&mut one, &pki, &next, is_ephemeral);
        until_stored(&at_two, &format!(":{}", next.port)).await;
        std::mem::replace(&mut gate, next).set_open(false);
        for (id, writer, reader) in [(1, &at_one, &at_two), (2, &at_two, &at_one)] {
            write(writer, node(id, &format!("w{number}"), 10 * id + number)).await;
            until_there(reader, &format!("cilium/cache/nodes/v1/c{id}/w{number}")).await;
            soon("the verdict on the address", async {
                while until_state(reader, State::Synced)
                    .await
                    .lacks_stable_address
                    != is_ephemeral
                {
                    tokio::time::sleep(Duration::from_millis(50)).await;
                }
            })
            .await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_peer_behind_nat_is_found_once_it_calls_any_replica() {
    let pki = Pki::new();
    let mut two = Cluster::start(&pki, 2, &[]).await;
    write(&two.operator(&pki), node(2, "w1", 1)).await;
    let (old, new) = (
        Gate::before(two.address()).await,
        Gate::before(two.address()).await,
    );
    old.set_open(false);
    let peer = format!(
        "[[peers]]\nname = 'c2'\nendpoints = ['127.0.0.1:{}']",
        old.port
    );
    let group = Group::start_with(&pki, &peer);
    let follower = (group.leader(&[0, 1, 2]).await + 1) % 3;
    let entry = Gate::before(group.replicas[follower].address).await;
    two.add_peer_at("c1", &[entry.port]);
    advertise(&mut two, &pki, &new, false);
    until_there(&group.client(follower), "cilium/cache/nodes/v1/c2/w1").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_remembered_node_refers_to_the_moved_server() {
    let pki = Pki::new();
    let (one, _) = with_a_node(&pki).await;
    let (old, mut two) = (
        Gate::before(one.address()).await,
        Cluster::start(&pki, 2, &[]).await,
    );
    old.set_open(false);
    // The port is fixed, so each run takes a loopback address of its own.
    let [high, low] = old.port.to_be_bytes();
    let host = std::net::IpAddr::from([127, 42, high, low]);
    let agent = TcpListener::bind((host, clustermesh_ebpf_abi::REFERRAL_PORT))
        .await
        .unwrap();
    let answer = format!("not a URL\nhttps://{}", one.address());
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = agent.accept().await {
            let _ = stream.write_all(answer.as_bytes()).await;
        }
    });
    let seeds = [format!("https://127.0.0.1:{}", old.port)];
    let mut known = PeerAddresses::read(&MapReader::default(), "c1", &seeds);
    known.learn_nodes(&[host].into());
    let mut txn = Txn::new();
    txn.put(key("c1"), known.encode());
    two.server()
        .store()
        .txn_planned(txn.into_request())
        .await
        .unwrap();
    two.extra_of_peers = "search_nodes = true";
    two.add_peer_behind(&one, &old);
    two.configure(&pki);
    until_there(&two.operator(&pki), "cilium/cache/nodes/v1/c1/w1").await;
}

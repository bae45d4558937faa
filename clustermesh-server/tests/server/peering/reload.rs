//! The list of peers changes while the server runs.

use std::time::Duration;

use clustermesh_rpc::v1::peer_status::State;

use super::{node, until_state, with_a_node, write};
use crate::support::{Cluster, Pki, soon, until};

const COPY: &str = "cilium/cache/nodes/v1/c1/w1";

#[tokio::test(flavor = "multi_thread")]
async fn a_peer_comes_goes_and_returns_without_a_restart() {
    let pki = Pki::new();
    let (one, _) = with_a_node(&pki).await;
    let mut two = Cluster::start(&pki, 2, &[]).await;
    let operator = two.operator(&pki);
    for _ in 0..2 {
        two.add_peer(&one);
        two.configure(&pki);
        until(&operator, COPY, |copy| copy.is_some()).await;
        until_state(&operator, State::Synced).await;
        two.forget_peers();
        two.configure(&pki);
        until(&operator, COPY, |copy| copy.is_none()).await;
        assert_eq!(operator.mesh_status().await.unwrap().peers, []);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_file_leaves_the_peers_as_they_are() {
    let pki = Pki::new();
    let (one, at_one) = with_a_node(&pki).await;
    let two = Cluster::start(&pki, 2, &[&one]).await;
    let operator = two.operator(&pki);
    until_state(&operator, State::Synced).await;
    std::fs::write(two.dir.path().join("server.toml"), "[[peers]\n").unwrap();
    let url = format!("http://{}/metrics", two.server().admin_address());
    soon("the failed reload is counted", async {
        loop {
            let mut curl = tokio::process::Command::new("curl");
            let page = curl.args(["-s", &url]).output().await.unwrap().stdout;
            if String::from_utf8_lossy(&page).contains("\"reload\"} 1") {
                return;
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    })
    .await;
    write(&at_one, node(1, "w2", 2)).await;
    until(&operator, "cilium/cache/nodes/v1/c1/w2", |copy| {
        copy.is_some()
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_on_an_unknown_node_is_found_once_it_calls() {
    let pki = Pki::new();
    let (mut one, _) = with_a_node(&pki).await;
    let mut two = Cluster::start(&pki, 2, &[&one]).await;
    let operator = two.operator(&pki);
    two.extra_of_peers = "search_nodes = true";
    let path = two.configure(&pki);
    let text = std::fs::read_to_string(&path).unwrap();
    std::fs::write(&path, text.replace("[\"127.0.0.1:", "[\"127.0.0.2:")).unwrap();
    until_state(&operator, State::Unreachable).await;
    one.add_peer(&two);
    one.configure(&pki);
    until_state(&operator, State::Synced).await;
}

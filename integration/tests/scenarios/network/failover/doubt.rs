//! Probes that are wrong or know too little. Backends that work must stay in use.

use std::time::Duration;

use clustermesh_integration::scenario::until;
use clustermesh_integration::traffic::dial::now_ms;
use nix::sys::signal::Signal;

use super::world::{Client, PORT, World};
use super::{config, nft};

/// How often the link between the clusters fails and returns, each for a second.
const FLAPS: u32 = 8;
/// A node may be dead before the agent's first start. Connections to it fail for less time than this once the agent is ready.
/// Its probes take six seconds.
const UNHEARD_MS_MAX: u64 = 12_000;

#[tokio::test(flavor = "multi_thread")]
async fn one_observer_flaps_and_a_first_start_take_nothing_away_that_works() {
    let mut world = World::new(config(), "none", &[(0, 0), (1, 0), (1, 1)]).await;
    let all = ["web-a1", "web-b1", "web-b2"];
    let mut client = world.client(0, &all).await;

    // Packets of a's second node to others are lost, except for its session. So it reports all others as dead.
    let router = world.lab.cluster(0).router_netns().to_owned();
    let event_ms = now_ms();
    let rules = "add table netdev lab_cut\nadd chain netdev lab_cut n2 { type filter hook ingress device n2 priority 0; }\n\
                 add rule netdev lab_cut n2 udp dport 8472 drop";
    nft(&router, rules).await;
    let a = world.lab.cluster(0);
    until("the observer says that all are dead", || async {
        let status = a.status().await?;
        let of_b = &status["dead"]["clusters"][0];
        let is_told = of_b["cluster"] == "b" && of_b["silentTo"] == serde_json::json!(["n2"]);
        // That node still tries the backends.
        let without = &status["dead"]["servicesWithoutOthers"];
        Ok((is_told && without == &serde_json::json!(["shop/web"])).then_some(()))
    })
    .await
    .unwrap();
    client.judge(event_ms, 0, &all).await;
    // If two nodes do not hear each other, nobody knows which one is cut off. But one of b's nodes hears all others.
    let backends = world.backends(0).await.unwrap();
    let of_b = backends.iter().filter(|backend| backend["cluster"] == "b");
    assert_eq!(of_b.clone().count(), 2);
    for backend in of_b {
        assert_eq!(backend["used"], true, "{backend}");
    }
    nft(&router, "delete table netdev lab_cut").await;

    established_connections_outlive_flaps(&world, &client, FLAPS).await;
    world.until_used(0, all.len()).await;

    // The agent of the client's node starts as for the first time. It has never heard of the dead node.
    world.lab.cluster(1).power_off_node(1).await.unwrap();
    world.until_used(0, 2).await;
    client.dial().await;
    let node = world.lab.cluster_mut(0).node_mut(0);
    node.stop_agent(Signal::SIGTERM).await.unwrap();
    std::fs::remove_file(node.state_folder().join("known-nodes.json")).unwrap();
    node.start_agent().await.unwrap();
    // While the kernel verifies the programs, the maps stay as they are, and no connection may fail. That takes seconds on a busy machine.
    let event_ms = now_ms();
    let left = ["web-a1", "web-b1"];
    client.judge(event_ms, UNHEARD_MS_MAX, &left).await;
    world.remove().await;
}

/// Connections from the client to a pod of the other cluster survive a link that fails and returns every second.
pub async fn established_connections_outlive_flaps(world: &World, client: &Client, flaps: u32) {
    let (_, pod) = world.server("web-b1");
    let mut streams = Vec::new();
    for v6 in [false, true] {
        let address = pod.address(v6).unwrap().parse().unwrap();
        let to = std::net::SocketAddr::new(address, PORT).to_string();
        let label = if v6 { "stream-v6" } else { "stream-v4" };
        streams.push(
            client
                .pod
                .start(label, &["stream", "--to", &to])
                .await
                .unwrap(),
        );
    }
    for _ in 0..flaps {
        world.lab.wan().cut();
        tokio::time::sleep(Duration::from_secs(1)).await;
        world.lab.wan().heal();
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    for stream in streams {
        let report = stream.finish().await.unwrap();
        assert_eq!(report["broken"], false, "{report}");
        assert!(report["echoed"].as_u64().unwrap() > 100, "{report}");
    }
}

//! Nodes, clusters and links fail without notice. A client of a service opens a new connection every 50 ms and records
//! the result.

mod backends;
mod causes;
mod clients;
mod departures;
mod doubt;
mod drill;
mod excluded;
mod long;
mod migration;
mod moved;
mod paths;
mod picture;
mod ports;
mod proxied;
pub mod resets;
mod resting;
mod stalled;
mod troubleshoot;
mod udp;
mod verdict;
mod world;

use clustermesh_integration::lab::host::{netns_path, run};
use clustermesh_integration::lab::{LabConfig, RoutingMode};
use clustermesh_integration::scenario::until;
use clustermesh_integration::traffic::dial::now_ms;
use serde_json::Value;
use tokio::process::Command;

use world::{CLUSTER_MS_MAX, NODE_MS_MAX, World};

fn config() -> LabConfig {
    LabConfig::two_by_two().unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_local_service_moves_to_the_other_cluster_when_the_node_with_its_backend_dies() {
    let mut world = World::new(config(), "local", &[(0, 0), (1, 1)]).await;
    let mut client = world.client(1, &["web-b2"]).await;
    let patient = client.patient().await;
    let event_ms = now_ms();
    let cut_ms = world.power_off_node(1, 1, event_ms).await;
    client
        .judge(event_ms, cut_ms + NODE_MS_MAX, &["web-a1"])
        .await;
    patient.notices_nothing(event_ms + cut_ms).await;
    // The status shows the dead node, which nodes report it, and the state of the service.
    let b = world.lab.cluster(1);
    let status = b.status().await.unwrap();
    assert_eq!(
        status["dead"]["nodes"],
        serde_json::json!([{"cluster": "b", "node": "n2", "silentTo": ["n1"]}])
    );
    let text = b.run_cli(&["status"]).await.unwrap();
    assert!(
        !text.starts_with("OK") && text.contains("n2 (node-"),
        "{text}"
    );
    let service = ["service", "status", "shop/web", "-o", "json"];
    let service: Value = serde_json::from_str(&b.run_cli(&service).await.unwrap()).unwrap();
    let backend = |place: usize| {
        let of = &service["backends"][place];
        let texts = ["cluster", "node", "pod", "health"].map(|key| of[key].as_str().unwrap());
        (texts, of["used"].as_bool().unwrap())
    };
    assert_eq!(backend(0), (["b", "n2", "web-b2", "node dead"], false));
    assert_eq!(backend(1), (["a", "n1", "web-a1", "ready"], true));
    // The machine does not come back, and nothing waits for it any more.
    until("the dead node can be deleted", || async {
        let deleted = b.try_cli(&["delete", "node", "n2"]).await?;
        Ok(deleted.status.success().then_some(()))
    })
    .await
    .unwrap();
    b.wait_converged().await.unwrap();
    let status = b.status().await.unwrap();
    assert_eq!(status["nodes"].as_array().unwrap().len(), 1, "{status}");
    world.remove().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_agent_that_has_started_without_servers_leaves_a_peers_dead_backend() {
    let mut world = World::new(config(), "none", &[(0, 0), (1, 1)]).await;
    let mut client = world.client(0, &["web-a1", "web-b2"]).await;
    crate::cache::restart_alone(world.lab.cluster_mut(0))
        .await
        .unwrap();
    let event_ms = now_ms();
    let cut_ms = world.power_off_node(1, 1, event_ms).await;
    client
        .judge(event_ms, cut_ms + NODE_MS_MAX, &["web-a1"])
        .await;
    world.remove().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dead_cluster_leaves_the_service_of_an_encrypted_mesh() {
    let config = LabConfig {
        encryption: "mode = \"all\"\nstrict = true",
        ..config()
    };
    let backends = [(0, 0), (0, 1), (1, 0), (1, 1)];
    let mut world = World::new(config, "none", &backends).await;
    let all = ["web-a1", "web-a2", "web-b1", "web-b2"];
    let mut client = world.client(0, &all).await;
    let patient = client.patient().await;
    let event_ms = now_ms();
    let b = world.lab.cluster_mut(1);
    for node in 0..b.nodes().len() {
        b.set_line_of(node, false).await.unwrap();
    }
    let cut_ms = now_ms() - event_ms;
    b.power_off().await.unwrap();
    client
        .judge(event_ms, cut_ms + CLUSTER_MS_MAX, &["web-a1", "web-a2"])
        .await;
    patient.notices_nothing(event_ms + cut_ms).await;
    let status = world.lab.cluster(0).status().await.unwrap();
    let dead = &status["dead"]["clusters"][0];
    assert_eq!(dead["cluster"], "b", "{status}");
    world.remove().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cut_line_between_directly_routed_clusters_costs_seconds_and_heals() {
    let config = LabConfig {
        routing_mode: RoutingMode::Direct,
        ..config()
    };
    let mut world = World::new(config, "none", &[(0, 1), (1, 1)]).await;
    let mut client = world.client(0, &["web-a2", "web-b2"]).await;
    let patient = client.patient().await;
    let event_ms = now_ms();
    world.lab.wan().cut();
    let cut_ms = now_ms();
    client.judge(event_ms, CLUSTER_MS_MAX, &["web-a2"]).await;
    patient.notices_nothing(cut_ms).await;
    world.lab.wan().heal();
    world.until_used(0, 2).await;
    world.remove().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_blocked_server_port_costs_nothing_and_dead_nodes_are_found_without_it() {
    let config = LabConfig {
        underlay_v6: true,
        ..config()
    };
    let mut world = World::new(config, "none", &[(0, 1), (1, 0), (1, 1)]).await;
    let all = ["web-a2", "web-b1", "web-b2"];
    let mut client = world.client(0, &all).await;
    let blocked_ms = now_ms();
    block_servers(&world).await;
    client.judge(blocked_ms, 0, &all).await;
    client.dial().await;
    let patient = client.patient().await;
    let event_ms = now_ms();
    let cut_ms = world.power_off_node(1, 1, event_ms).await;
    client
        .judge(event_ms, cut_ms + NODE_MS_MAX, &["web-a2", "web-b1"])
        .await;
    patient.notices_nothing(event_ms + cut_ms).await;
    world.remove().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_with_blocked_probes_keeps_its_backend_until_that_stops_answering() {
    let mut world = World::new(config(), "local", &[(0, 0), (1, 1)]).await;
    let mut client = world.client(1, &["web-b2"]).await;
    let b = world.lab.cluster(1);
    let filter = async |node: usize, hook: &str, rule: &str| {
        let table = format!(
            "table inet lab_blocked {{ chain rules {{ type filter hook {hook} priority 0; {rule}; }}; }}"
        );
        run(b.node(node).command("nft".as_ref()).arg(table))
            .await
            .unwrap();
    };
    filter(
        1,
        "input",
        "icmp type echo-request drop; icmpv6 type echo-request drop",
    )
    .await;
    until("the warning", || async {
        let text = b.run_cli(&["status"]).await?;
        Ok((text.contains("probes-blocked") && text.contains("8472")).then_some(()))
    })
    .await
    .unwrap();
    client.judge(now_ms(), 0, &["web-b2"]).await;

    client.dial().await;
    let event_ms = now_ms();
    // These refusals must not pass for answers of the dead node.
    filter(
        0,
        "output",
        "oifname cm_host meta l4proto tcp reject with tcp reset",
    )
    .await;
    let cut_ms = world.power_off_node(1, 1, event_ms).await;
    client
        .judge(event_ms, cut_ms + NODE_MS_MAX, &["web-a1"])
        .await;
    world.remove().await;
}

/// Blocks port 2379 of all servers. Returns once all agents have noticed.
async fn block_servers(world: &World) {
    for cluster in world.lab.clusters() {
        let rules = "add table inet lab_blocked\nadd chain inet lab_blocked input { type filter hook input priority 0; }\n\
                     add rule inet lab_blocked input tcp dport 2379 drop";
        nft(cluster.server_netns(), rules).await;
    }
    for cluster in world.lab.clusters() {
        for node in cluster.nodes() {
            until("the agent has lost its session", || async {
                let status = node.agent_status().await?;
                Ok((status["server_connected"] == false).then_some(()))
            })
            .await
            .unwrap();
        }
    }
}

/// Changes the packet filter of a namespace.
async fn nft(netns: &str, rules: &str) {
    let mut nft = Command::new("nsenter");
    nft.arg(format!("--net={}", netns_path(netns).display()))
        .args(["nft", rules]);
    run(&mut nft).await.unwrap();
}

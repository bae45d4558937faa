//! Backends that hang, fail their check or disappear while their machines run.

use std::time::Duration;

use clustermesh_integration::promise;
use clustermesh_integration::scenario::{NAMESPACE, until};
use clustermesh_integration::traffic::dial::{Outcomes, now_ms};
use clustermesh_integration::traffic::resolver::ResolverReport;
use nix::sys::signal::Signal;

use super::config;
use super::world::{Client, NODE_MS_MAX, PORT, UDP_PORT, World, service};

/// Connections to a program that hangs fail for less time than this. A program counts as hanging after two seconds.
pub const HANG_MS_MAX: u64 = 5_000;
/// A connected UDP socket gets another backend within this time, even if a node must be declared dead first.
const SOCKET_MS_MAX: u64 = 15_000;
/// Connections to a program that has ended fail for less time than this, even if its agent or server cannot report it.
pub const REFUSED_MS_MAX: u64 = 2_000;
const HEALTH_PORT: u16 = 9_000;
const ALL: [&str; 3] = ["web-a2", "web-b1", "web-b2"];

#[tokio::test(flavor = "multi_thread")]
async fn backends_that_hang_or_fail_a_check_leave_and_connected_udp_sockets_follow() {
    let mut world = World::new(config(), "none", &[(0, 1), (1, 0), (1, 1)]).await;
    let mut client = world.client(0, &ALL).await;

    // The kernel still accepts connections for a stopped program.
    let (server, _) = world.server("web-b1");
    let event_ms = now_ms();
    server.signal(Signal::SIGSTOP).unwrap();
    let left = ["web-a2", "web-b2"];
    client.judge(event_ms, HANG_MS_MAX, &left).await;
    let backends = world.backends(1).await.unwrap();
    let hangs = backends.iter().find(|backend| backend["pod"] == "web-b1");
    let why = hangs.unwrap()["why"].as_str().unwrap();
    assert!(why.contains("does not take what waits"), "{why}");
    server.signal(Signal::SIGCONT).unwrap();
    world.until_used(0, ALL.len()).await;

    a_failing_check_costs_no_connection(&world, &client).await;
    clusters_get_their_shares(&world, &client).await;
    connected_sockets_follow(&world, &client).await;
    world.remove().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pod_that_ends_while_the_server_is_away_leaves_the_services_of_its_node() {
    let mut world = World::new(config(), "none", &[(0, 0), (0, 1)]).await;
    let mut client = world.client(0, &["web-a1", "web-a2"]).await;
    let home = world.lab.cluster_mut(0);
    home.stop_server(Signal::SIGKILL).await.unwrap();
    let event_ms = now_ms();
    world.pods[0].cni("DEL").await.unwrap();
    let deleted_ms = now_ms() - event_ms;
    client
        .judge(event_ms, deleted_ms + NODE_MS_MAX, &["web-a2"])
        .await;
    // The server returns with its old records.
    client.dial().await;
    let event_ms = now_ms();
    world.lab.cluster_mut(0).restart_server().await.unwrap();
    client.judge(event_ms, 0, &["web-a2"]).await;
    world.remove().await;
}

/// A program ends while its agent or its server is away. Other nodes must still stop using it.
#[tokio::test(flavor = "multi_thread")]
async fn a_program_that_ends_while_its_agent_or_its_server_is_away_costs_seconds() {
    let mut world = World::new(config(), "none", &[(0, 0), (0, 1), (1, 0), (1, 1)]).await;
    let mut client = world
        .client(0, &["web-a1", "web-a2", "web-b1", "web-b2"])
        .await;
    let agent = world.lab.cluster_mut(1).node_mut(0);
    agent.stop_agent(Signal::SIGKILL).await.unwrap();
    let event_ms = now_ms();
    world.server("web-b1").0.signal(Signal::SIGKILL).unwrap();
    let left = ["web-a1", "web-a2", "web-b2"];
    client.judge(event_ms, REFUSED_MS_MAX, &left).await;
    let status = world.lab.cluster(0).node(0).agent_status().await.unwrap();
    let (_, pod) = world.server("web-b1");
    let backend = format!("backend {}:{PORT}", pod.address(false).unwrap());
    let mut conditions = status["conditions"].as_array().unwrap().iter();
    assert!(
        conditions.any(|of| of["code"] == "backend-refuses" && of["object"] == backend),
        "{status}"
    );
    // Now a whole server, and a program on the client's own node.
    for (cluster, name, left) in [
        (1, "web-b2", &["web-a1", "web-a2"][..]),
        (0, "web-a1", &["web-a2"]),
    ] {
        client.dial().await;
        let home = world.lab.cluster_mut(cluster);
        home.stop_server(Signal::SIGKILL).await.unwrap();
        let event_ms = now_ms();
        world.server(name).0.signal(Signal::SIGKILL).unwrap();
        client.judge(event_ms, REFUSED_MS_MAX, left).await;
    }
    // A program that returns is used again, although no agent or server has restarted.
    client.dial().await;
    let event_ms = now_ms();
    world.start_server("web-a1").await;
    until("the program is used again", || async {
        let seen = client.look().await?;
        Ok((seen["by_name"]["web-a1"].as_u64() > Some(0)).then_some(()))
    })
    .await
    .unwrap();
    client.judge(event_ms, 0, &["web-a1", "web-a2"]).await;
    world.remove().await;
}

/// The backend still answers, so no client may notice that it leaves, nor that the check is new.
async fn a_failing_check_costs_no_connection(world: &World, client: &Client) {
    let mut pages = Vec::new();
    for name in ALL {
        let (_, pod) = world.server(name);
        let port = HEALTH_PORT.to_string();
        let page = pod.start("health", &["health", "--port", &port]).await;
        pages.push(page.unwrap());
    }
    let dial = ["dial", "--to", &client.services[0]];
    let dial = client.pod.start("dial-check", &dial).await.unwrap();
    let check =
        format!("  checks:\n    - type: HTTP\n      port: {HEALTH_PORT}\n      path: /healthz\n");
    for cluster in world.lab.clusters() {
        cluster.apply(&service("none", &check)).await.unwrap();
        cluster.wait_converged().await.unwrap();
    }
    tokio::time::sleep(Duration::from_secs(1)).await;
    let event_ms = now_ms();
    pages[1].signal(Signal::SIGUSR1).unwrap();
    world.until_used(0, 2).await;
    let backends = world.backends(1).await.unwrap();
    let failing = backends.iter().find(|backend| backend["pod"] == "web-b1");
    let why = failing.unwrap()["why"].as_str().unwrap();
    assert!(why.contains("HTTP 9000/healthz: status 503"), "{why}");
    tokio::time::sleep(Duration::from_secs(2)).await;
    let seen: Outcomes = serde_json::from_value(dial.finish().await.unwrap()).unwrap();
    assert_eq!(seen.failed().count(), 0, "{seen:?}");
    // The client's view counts: the commands above take time of their own.
    let took_ms = seen.last_answer_ms("web-b1", event_ms).unwrap();
    println!("a failing check took its backend out after {took_ms} ms");
    assert!(took_ms < NODE_MS_MAX, "{took_ms} ms");
    assert!(seen.since(event_ms + took_ms + 500).outcomes.len() > 10);
    pages[1].signal(Signal::SIGUSR1).unwrap();
    world.until_used(0, ALL.len()).await;
    // The health pages end with this function.
    for cluster in world.lab.clusters() {
        cluster.apply(&service("none", "")).await.unwrap();
        cluster.wait_converged().await.unwrap();
    }
}

/// Cluster b has two backends, a has one. With equal shares for all backends, a would get a third.
async fn clusters_get_their_shares(world: &World, client: &Client) {
    let home = world.lab.cluster(0);
    for (preference, shares) in [
        ("weights: {a: 3, b: 1}", 0.65..0.85),
        ("order: [b, a]", 0.0..0.001),
    ] {
        let preference = format!("  clusters:\n    {preference}\n");
        home.apply(&service("none", &preference)).await.unwrap();
        home.wait_converged().await.unwrap();
        let to = &client.services[0];
        let probe = ["probe", "--to", to, "--attempts", "600", "--every-ms", "1"];
        let seen = client.pod.traffic(&probe).await.unwrap();
        assert_eq!(seen["failed"], 0, "{seen}");
        let share = seen["by_name"]["web-a2"].as_f64().unwrap_or_default() / 600.0;
        assert!(shares.contains(&share), "{preference}: {seen}");
    }
}

/// First a program ends, then a machine. The last backend is in the client's cluster.
async fn connected_sockets_follow(world: &World, client: &Client) {
    let manifest = format!(
        "apiVersion: clustermesh.io/v1\nkind: Service\nmetadata:\n  namespace: {NAMESPACE}\n  name: names\n  annotations:\n    service.cilium.io/global: \"true\"\nspec:\n  selector:\n    app: web\n  ports:\n    - protocol: UDP\n      port: 53\n      targetPort: {UDP_PORT}\n"
    );
    for cluster in world.lab.clusters() {
        cluster.apply(&manifest).await.unwrap();
    }
    let home = world.lab.cluster(0);
    let mut resolvers = Vec::new();
    for v6 in [false, true] {
        let address = home.service_address(NAMESPACE, "names", v6).await.unwrap();
        let to = std::net::SocketAddr::new(address.parse().unwrap(), 53).to_string();
        until("all backends serve", || async {
            // Eight sockets, each of which gets a backend of its own.
            let resolver = ["resolver", "--to", &to, "--every-ms", "20"];
            let resolver = client.pod.start("look", &resolver).await?;
            tokio::time::sleep(Duration::from_millis(300)).await;
            let seen: ResolverReport = serde_json::from_value(resolver.finish().await?)?;
            let names = seen.sockets.iter().flat_map(|socket| &socket.names);
            let names: std::collections::BTreeSet<_> = names.collect();
            Ok((names.len() == ALL.len()).then_some(()))
        })
        .await
        .unwrap();
        let label = if v6 { "resolver-v6" } else { "resolver-v4" };
        let resolver = ["resolver", "--to", &to];
        resolvers.push(client.pod.start(label, &resolver).await.unwrap());
    }
    tokio::time::sleep(Duration::from_secs(1)).await;
    let (server, _) = world.server("web-b2");
    server.signal(Signal::SIGKILL).unwrap();
    tokio::time::sleep(Duration::from_secs(5)).await;
    world.lab.cluster(1).power_off_node(0).await.unwrap();
    tokio::time::sleep(Duration::from_millis(SOCKET_MS_MAX)).await;
    for resolver in resolvers {
        let seen: ResolverReport =
            serde_json::from_value(resolver.finish().await.unwrap()).unwrap();
        println!("{seen:?}");
        for socket in &seen.sockets {
            assert_eq!(socket.names.last().unwrap(), "web-a2", "{seen:?}");
            assert_eq!(socket.reconnects, 0, "{seen:?}");
            let what = "a connected UDP socket follows its service";
            promise::check(what, socket.silence_ms_max, SOCKET_MS_MAX).unwrap();
        }
    }
}

//! Paths that are slow or lose packets, while all nodes and backends live.

use std::time::Duration;

use clustermesh_integration::lab::LabConfig;
use clustermesh_integration::scenario::until;
use nix::sys::signal::{Signal, kill};

use super::config;
use super::moved::drop_at;
use super::world::{Client, World, service};

/// Waits until exactly these backends answer the client.
async fn until_only(client: &Client, names: &[&str]) {
    until("only those backends answer", || async {
        let seen = client.look().await?;
        let answering = seen["by_name"].as_object().into_iter().flatten();
        let is_so = answering.map(|(name, _)| name).eq(names);
        anyhow::ensure!(is_so && seen["failed"] == 0, "{seen}");
        Ok(Some(()))
    })
    .await
    .unwrap();
}

/// Waits until the client's node has ejected a backend for that cause.
async fn until_ejected(world: &World, cause: &str) {
    let counter = format!("clustermesh_node_ejections_total{{cause=\"{cause}\"}}");
    until("a backend is ejected", || async {
        let page = world.lab.cluster(0).node(0).metrics().await?;
        Ok(page.contains(&counter).then_some(()))
    })
    .await
    .unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn slow_and_lossy_backends_are_ejected_and_return() {
    let mut world = World::new(config(), "none", &[(0, 0), (0, 1), (1, 1)]).await;
    let all = ["web-a1", "web-a2", "web-b2"];
    let client = world.client(0, &all).await;
    let a = world.lab.cluster(0);
    let detection = "  failover: {outlierDetection: {baseEjectionSeconds: 5}}\n";
    a.apply(&service("none", detection)).await.unwrap();

    world.lab.wan().set_delay(Duration::from_millis(100));
    until_ejected(&world, "latency").await;
    until_only(&client, &all[..2]).await;
    world.lab.wan().set_delay(Duration::ZERO);
    until_only(&client, &all).await;

    // These clients wait long enough to retransmit.
    let patient = client.patient().await;
    drop_at(
        &world,
        &client,
        all[1],
        "input",
        "tcp flags syn numgen inc mod 2 == 0",
    )
    .await;
    until_ejected(&world, "failures").await;
    until_only(&client, &[all[0], all[2]]).await;
    patient.none_fails_since(0).await;
    drop(client);
    world.remove().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_service_follows_the_cluster_with_the_lowest_round_trip() {
    let config = LabConfig {
        clusters: ["a", "b", "c"].map(str::to_owned).into(),
        ..LabConfig::one_cluster(1).unwrap()
    };
    let mut world = World::new(config, "none", &[(1, 0), (2, 0)]).await;
    let client = world.client(0, &["web-b1", "web-c1"]).await;
    let nearest = service("none", "  clusters: {nearest: true}\n");
    world.lab.cluster(0).apply(&nearest).await.unwrap();
    for (delays_ms, name) in [([20, 0], "web-c1"), ([0, 20], "web-b1")] {
        for (cluster, ms) in (1..).zip(delays_ms) {
            world
                .lab
                .wan()
                .set_delay_from(cluster, Duration::from_millis(ms));
        }
        until_only(&client, &[name]).await;
    }
    drop(client);
    world.remove().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn traffic_leaves_a_preferred_cluster_that_is_too_small_or_fails() {
    const ROUTE: &str = "---\n{apiVersion: clustermesh.io/v1, kind: ProxyRoute, metadata: {namespace: shop, name: web}, \
         spec: {parents: [{service: {name: web, port: 80}}], rules: [{backends: [{service: {name: web}, port: 80}]}]}}";
    let mut world = World::new(config(), "local", &[(0, 1), (1, 1)]).await;
    let client = world.client(0, &["web-a2"]).await;
    let a = world.lab.cluster(0);
    a.apply(&service("local", "  clusters: {minReady: 2}\n"))
        .await
        .unwrap();
    until_only(&client, &["web-a2", "web-b2"]).await;

    let detection = "  failover: {outlierDetection: {baseEjectionSeconds: 5}}\n";
    a.apply(&service("local", detection)).await.unwrap();
    let patient = client.patient().await;
    drop_at(
        &world,
        &client,
        "web-a2",
        "input",
        "tcp dport 8080 tcp flags syn numgen inc mod 2 == 0",
    )
    .await;
    until_ejected(&world, "failures").await;
    until_only(&client, &["web-b2"]).await;
    patient.none_fails_since(0).await;

    // At another port, the local pod answers 503, which only the proxy sees.
    let (mut programs, http) = (Vec::new(), service("local", "").replace("8080", "8081"));
    for (pod, cluster) in world.pods.iter().zip(world.lab.clusters()) {
        programs.push(
            pod.start("health", &["health", "--port", "8081"])
                .await
                .unwrap(),
        );
        cluster.apply(&http).await.unwrap();
    }
    kill(programs[0].pid(), Signal::SIGUSR1).unwrap();
    programs.push(a.node(0).start_proxy().await.unwrap());
    let url = format!("http://{}/", client.services[0]);
    for (route, expected) in [("", 503), (ROUTE, 200)] {
        a.apply(&format!("{http}{route}")).await.unwrap();
        until("ten requests get that status", || async {
            for _ in 0..10 {
                let (status, _) = client.pod.curl(&[url.as_str()]).await?;
                anyhow::ensure!(status == expected, "{status}, not {expected}");
            }
            Ok(Some(()))
        })
        .await
        .unwrap();
    }
    drop((client, programs));
    world.remove().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_service_without_a_selector_calls_only_other_clusters() {
    let mut world = World::new(config(), "none", &[(0, 1), (1, 1)]).await;
    let stub = service("none", "").replace("  selector:\n    app: web\n", "");
    world.lab.cluster(0).apply(&stub).await.unwrap();
    drop(world.client(0, &["web-b2"]).await);
    for cluster in world.lab.clusters() {
        until("the verdict is OK", || async {
            let said = cluster.run_cli(&["status"]).await?;
            anyhow::ensure!(said.starts_with("OK"), "{said}");
            Ok(Some(()))
        })
        .await
        .unwrap();
    }
    world.remove().await;
}

//! Paths that are slow or lose packets, while all nodes and backends live.

use std::time::Duration;

use clustermesh_integration::lab::LabConfig;
use clustermesh_integration::scenario::until;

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

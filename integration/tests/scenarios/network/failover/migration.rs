//! A cluster is left in steps.

use std::ops::RangeInclusive;

use anyhow::{Result, ensure};
use clustermesh_integration::lab::host::run;
use clustermesh_integration::scenario::until;
use serde_json::{Value, json};

use super::departures::{Caller, two_clusters};
use super::world::{World, service};

/// Waits until so many of 400 connections reach cluster `a`. None may fail.
async fn until_share(caller: &Caller, expected: RangeInclusive<u64>) -> Result<()> {
    until("the share of cluster a", || async {
        let to = caller.vip.to_string();
        let seen = caller
            .pod
            .traffic(&["probe", "--to", &to, "--attempts=400"])
            .await?;
        let [a, b] = ["web-a1", "web-b1"].map(|name| seen["by_name"][name].as_u64().unwrap_or(0));
        assert_eq!(a + b, 400, "{seen}");
        ensure!(expected.contains(&a), "{a} in place of {expected:?}");
        Ok(Some(()))
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_evacuation_moves_its_share_of_its_namespaces_for_the_clients_of_both_clusters()
-> Result<()> {
    let (world, callers) = two_clusters("  clusters: {order: [a, b]}\n").await?;
    let a = world.lab.cluster(0);
    for (flags, expected) in [
        ("--dry-run", 400..=400),
        ("--percent 10", 330..=385),
        ("--namespace mail", 400..=400),
        ("--namespace mail,shop --percent 50", 155..=245),
        ("--namespace shop", 0..=0),
        ("--undo", 400..=400),
    ] {
        let line = format!("evacuate a -o json {flags}");
        let said: Value =
            serde_json::from_str(&a.run_cli(&Vec::from_iter(line.split(' '))).await?)?;
        if said["dryRun"] == true {
            assert_eq!(said["services"]["servedElsewhere"], json!(["shop/web"]));
        }
        for caller in &callers {
            until_share(caller, expected.clone()).await?;
        }
    }
    drop(callers);
    world.remove().await;
    Ok(())
}

/// Waits until the node of a cluster answers a load balancer's check with this status. `000`: the port is closed.
async fn until_health(world: &World, cluster: usize, path: &str, expected: &str) -> Result<()> {
    let node = world.lab.cluster(cluster).node(0);
    let url = format!("http://{}:4248{path}", node.underlay_addresses().0);
    until("the health check's answer", || async {
        let mut curl = node.command("curl".as_ref());
        curl.args([
            "--silent",
            "--noproxy",
            "*",
            "--output",
            "/dev/null",
            "--write-out",
            "%{http_code}",
            &url,
        ]);
        let status = run(&mut curl)
            .await
            .map_or_else(|_| b"000".to_vec(), |output| output.stdout);
        ensure!(
            status == expected.as_bytes(),
            "{url}: {}",
            status.escape_ascii()
        );
        Ok(Some(()))
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_health_check_sends_outside_users_away_unless_their_cluster_is_the_last() -> Result<()>
{
    let (mut world, callers) = two_clusters("").await?;
    let asking = service("none", "  failover: {publishHealth: true}\n");
    until_health(&world, 0, "/shop/web", "000").await?;
    for cluster in world.lab.clusters() {
        cluster.apply(&asking).await?;
    }
    world
        .lab
        .cluster(0)
        .apply(&service("none", "").replace("name: web", "name: other"))
        .await?;
    for (path, expected) in [
        ("/shop/web?from=lb", "200"),
        ("/shop/other", "404"),
        ("/shop/none", "404"),
        ("/", "404"),
    ] {
        until_health(&world, 0, path, expected).await?;
    }

    world
        .lab
        .cluster(0)
        .run_cli(&["evacuate", "a", "--namespace", "shop"])
        .await?;
    until_health(&world, 0, "/shop/web", "503").await?;
    until_health(&world, 1, "/shop/web", "200").await?;
    // The server of cluster b.
    world.servers.pop();
    until_health(&world, 1, "/shop/web", "503").await?;
    until_health(&world, 0, "/shop/web", "200").await?;

    world.lab.cluster(0).apply(&service("none", "")).await?;
    until_health(&world, 0, "/shop/web", "000").await?;
    drop(callers);
    world.remove().await;
    Ok(())
}

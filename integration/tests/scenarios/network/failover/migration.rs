//! A cluster is left in steps.

use std::ops::RangeInclusive;

use anyhow::{Result, ensure};
use clustermesh_integration::scenario::until;
use serde_json::{Value, json};

use super::departures::{Caller, two_clusters};

/// Waits until so many of 400 connections reach cluster `a`. None may fail.
async fn until_share(caller: &Caller, expected: RangeInclusive<u64>) -> Result<()> {
    until("the share of cluster a", || async {
        let to = caller.vip.to_string();
        let seen = caller.pod.traffic(&["probe", "--to", &to, "--attempts=400"]).await?;
        let [a, b] = ["web-a1", "web-b1"].map(|name| seen["by_name"][name].as_u64().unwrap_or(0));
        assert_eq!(a + b, 400, "{seen}");
        ensure!(expected.contains(&a), "{a} in place of {expected:?}");
        Ok(Some(()))
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_evacuation_moves_its_share_of_its_namespaces_for_the_clients_of_both_clusters() -> Result<()> {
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
        let said: Value = serde_json::from_str(&a.run_cli(&Vec::from_iter(line.split(' '))).await?)?;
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

//! Established connections in a switchover, a fail-back, an evacuation, and a change of mapped addresses.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use clustermesh_integration::lab::pod::Pod;
use clustermesh_integration::lab::{Lab, LabConfig};
use clustermesh_integration::scenario::{NAMESPACE, behind_nat, until};
use futures_util::future::join_all;
use serde_json::json;

use super::clients::Kind;
use super::resets::Idle;
use super::world::{World, service};

pub(super) struct Caller {
    pub pod: Pod,
    pub vip: SocketAddr,
}

impl Caller {
    async fn connect(&self, backend: &str) -> Idle {
        let command = || {
            let mut command = self.pod.traffic_command();
            command.args(["idle", "--to", &self.vip.to_string()]);
            command
        };
        Idle::to(command, backend).await
    }

    async fn loses(&self, mut connection: Idle) -> Instant {
        connection.until_reset(&(Kind::Pod, self.vip)).await;
        Instant::now()
    }
}

/// Two clusters, each with a backend and a client of a Service with these fields.
pub(super) async fn two_clusters(fields: &str) -> Result<(World, Vec<Caller>)> {
    let config = LabConfig {
        nodes_per_cluster: 1,
        agents_per_cluster: 1,
        ..LabConfig::two_by_two()?
    };
    populate(Lab::running(config).await?, fields).await
}

async fn populate(lab: Lab, fields: &str) -> Result<(World, Vec<Caller>)> {
    let (world, mut callers) = (World::of(lab, "none", &[(0, 0), (1, 0)]).await, Vec::new());
    for cluster in world.lab.clusters() {
        cluster.apply(&service("none", fields)).await?;
        cluster.wait_converged().await?;
        let vip = cluster.service_address(NAMESPACE, "web", false).await?;
        callers.push(Caller {
            pod: cluster.node(0).add_pod(NAMESPACE, "client").await?,
            vip: SocketAddr::new(vip.parse()?, 80),
        });
    }
    Ok((world, callers))
}

async fn until_shown(world: &World, cluster: usize, text: &str) -> Result<()> {
    until("the Service's status shows it", || async {
        let printed = world
            .lab
            .cluster(cluster)
            .run_cli(&["service", "status", "shop/web"])
            .await?;
        ensure!(printed.contains(text), "no {text:?} in {printed}");
        Ok(Some(()))
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_decision_moves_the_active_cluster_and_the_old_ones_return_does_not_undo_it()
-> Result<()> {
    let (world, callers) = two_clusters("  clusters: {active: a, passive: [b]}\n").await?;
    let (in_a, in_b) = (&callers[0], &callers[1]);
    let (near, far) = (in_a.connect("web-a1").await, in_b.connect("web-a1").await);
    world.lab.wan().cut();
    until_shown(&world, 1, "active cluster a do not answer").await?;
    // Long enough for a SYN to move.
    let seen = in_b
        .pod
        .traffic(&[
            "probe",
            "--to",
            &in_b.vip.to_string(),
            "--attempts=2",
            "--timeout-ms=1500",
        ])
        .await?;
    assert_eq!(seen["by_name"], json!({}), "{seen}");

    let printed = world
        .lab
        .cluster(1)
        .run_cli(&["service", "activate", "shop/web", "b", "-o", "json"])
        .await?;
    assert_eq!(
        serde_json::from_str::<serde_json::Value>(&printed)?["unconfirmed"],
        json!(["a"])
    );
    in_b.loses(far).await;
    let mut kept = in_b.connect("web-b1").await;
    world.lab.wan().heal();
    in_a.loses(near).await;
    in_a.connect("web-b1").await;
    until_shown(&world, 0, "active-cluster-outdated").await?;
    assert_eq!(kept.tool.try_wait()?, None);

    let from_git = service(
        "none",
        "  clusters: {active: a, passive: [b], generation: 2}\n",
    );
    world.lab.cluster(0).apply(&from_git).await?;
    in_b.loses(kept).await;
    in_b.connect("web-a1").await;
    drop(callers);
    world.remove().await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pool_follows_a_peers_evacuation_and_the_fail_back_over_the_drain_time() -> Result<()> {
    const ORDER: &str = "  clusters: {order: [a, b]}\n";
    let (world, callers) = two_clusters(ORDER).await?;
    let (a, b, caller) = (world.lab.cluster(0), world.lab.cluster(1), &callers[1]);
    for (backend, more, command) in [
        (
            "web-a1",
            "",
            &["evacuate", "a", "--drain", "5s", "--reset"][..],
        ),
        (
            "web-b1",
            "  failover: {drainSeconds: 5}\n",
            &["evacuate", "a", "--undo"],
        ),
    ] {
        b.apply(&service("none", &format!("{ORDER}{more}"))).await?;
        let pool = join_all((0..8).map(|_| caller.connect(backend))).await;
        let (done, mut times) = tokio::join!(
            a.run_cli(command),
            join_all(pool.into_iter().map(|connection| caller.loses(connection)))
        );
        done?;
        times.sort_unstable();
        let spread = times[7] - times[0];
        assert!(
            spread > Duration::from_secs(2),
            "{command:?}: all within {spread:?}"
        );
    }
    caller.connect("web-a1").await;
    drop(callers);
    world.remove().await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_change_of_mapped_addresses_resets_the_clients_of_both_clusters() -> Result<()> {
    let mut lab = Lab::build(behind_nat::config(1)?).await?;
    for place in 0..2 {
        lab.cluster_mut(place).set_server_edit(|text| {
            text.replace(
                "[[peers]]",
                "[[peers]]\nrelay = true\naccepted_pod_cidrs = []",
            )
        });
    }
    lab.start().await?;
    let (world, callers) = populate(lab, "").await?;
    let mut local = callers[0].connect("web-a1").await;
    let (none, all) = ("cidrs = []", "cidrs = [\"10.0.0.0/8\"]");
    for (place, from, to) in [(0, none, all), (1, none, all), (0, all, none)] {
        let outbound = callers[0].connect("web-b1").await;
        let inbound = callers[1].connect("web-a1").await;
        world
            .lab
            .cluster(place)
            .edit_server_config(|text| text.replace(from, to))?;
        callers[0].loses(outbound).await;
        callers[1].loses(inbound).await;
    }
    ensure!(
        local.tool.try_wait()?.is_none(),
        "a connection within a cluster has ended"
    );
    world.remove().await;
    Ok(())
}

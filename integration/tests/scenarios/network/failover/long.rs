//! Scenarios that take too long for every run: `make test-all`.

use std::time::Duration;

use clustermesh_integration::lab::{LabConfig, RoutingMode};
use clustermesh_integration::traffic::dial::now_ms;
use nix::sys::signal::Signal;

use super::backends::{HANG_MS_MAX, REFUSED_MS_MAX};
use super::doubt::established_connections_outlive_flaps;
use super::world::{CLUSTER_MS_MAX, NODE_MS_MAX, World};
use super::{block_servers, config};

/// How long the servers' port is blocked.
const BLOCKED: Duration = Duration::from_secs(600);
/// Number of failures. Each lasts a second and is followed by a good second, so together they take a minute.
const FLAPS: u32 = 30;

/// Every way in which packets travel between nodes. With direct routing they keep the pods' family, so clients use
/// both.
fn variants() -> Vec<LabConfig> {
    let tunnels = [false, true].map(|underlay_v6| (RoutingMode::Tunnel, underlay_v6));
    let routes = tunnels.into_iter().chain([(RoutingMode::Direct, false)]);
    let variants = routes.flat_map(|(routing_mode, underlay_v6)| {
        ["", "mode = \"all\"\nstrict = true"].map(|encryption| LabConfig {
            routing_mode,
            underlay_v6,
            encryption,
            ..config()
        })
    });
    variants.collect()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "ten minutes: make test-all"]
async fn every_variant_of_every_failure() {
    for config in variants() {
        let (routing, encryption) = (config.routing_mode, config.encryption);
        println!(
            "== {routing:?}, IPv6 underlay {}, {encryption:?}",
            config.underlay_v6
        );
        everything_fails(config.clone()).await;
        a_local_service_loses_its_node(config).await;
    }
}

/// Several failures in one mesh, one after the other: a program hangs, one ends, the link is cut, a node dies, then its
/// whole cluster.
async fn everything_fails(config: LabConfig) {
    let mut world = World::new(config, "none", &[(0, 1), (1, 0), (1, 1)]).await;
    let all = ["web-a2", "web-b1", "web-b2"];
    let mut client = world.client(0, &all).await;

    let event_ms = now_ms();
    world.server("web-b1").0.signal(Signal::SIGSTOP).unwrap();
    let left = ["web-a2", "web-b2"];
    client.judge(event_ms, HANG_MS_MAX, &left).await;
    world.server("web-b1").0.signal(Signal::SIGCONT).unwrap();
    world.until_used(0, all.len()).await;

    client.dial().await;
    let event_ms = now_ms();
    world.server("web-b1").0.signal(Signal::SIGKILL).unwrap();
    client.judge(event_ms, REFUSED_MS_MAX, &left).await;
    world.start_server("web-b1").await;
    world.until_used(0, all.len()).await;

    client.dial().await;
    let event_ms = now_ms();
    world.lab.wan().cut();
    client.judge(event_ms, CLUSTER_MS_MAX, &["web-a2"]).await;
    world.lab.wan().heal();
    world.until_used(0, all.len()).await;

    client.dial().await;
    let event_ms = now_ms();
    world.lab.cluster(1).power_off_node(1).await.unwrap();
    let left = ["web-a2", "web-b1"];
    client.judge(event_ms, NODE_MS_MAX, &left).await;

    client.dial().await;
    let event_ms = now_ms();
    world.lab.cluster_mut(1).power_off().await.unwrap();
    client.judge(event_ms, CLUSTER_MS_MAX, &["web-a2"]).await;
    world.remove().await;
}

async fn a_local_service_loses_its_node(config: LabConfig) {
    let mut world = World::new(config, "local", &[(0, 0), (1, 1)]).await;
    let mut client = world.client(1, &["web-b2"]).await;
    let event_ms = now_ms();
    world.lab.cluster(1).power_off_node(1).await.unwrap();
    client.judge(event_ms, NODE_MS_MAX, &["web-a1"]).await;
    world.remove().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "eleven minutes: make test-all"]
async fn ten_minutes_without_the_server_port_cost_nothing() {
    let mut world = World::new(config(), "none", &[(0, 1), (1, 0), (1, 1)]).await;
    let all = ["web-a2", "web-b1", "web-b2"];
    let mut client = world.client(0, &all).await;
    let blocked_ms = now_ms();
    block_servers(&world).await;
    tokio::time::sleep(BLOCKED).await;
    client.judge(blocked_ms, 0, &all).await;
    world.remove().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "two minutes: make test-all"]
async fn a_minute_of_flaps_costs_no_established_connection() {
    let mut world = World::new(config(), "none", &[(0, 1), (1, 0), (1, 1)]).await;
    let client = world.client(0, &["web-a2", "web-b1", "web-b2"]).await;
    established_connections_outlive_flaps(&world, &client, FLAPS).await;
    world.remove().await;
}

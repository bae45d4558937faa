//! Agents of a release are replaced by today's while a connection passes a gateway.

use anyhow::Result;
use clustermesh_integration::lab::{Lab, LabConfig, binaries_folder};
use clustermesh_integration::older;
use clustermesh_integration::scenario::outside::server;
use nix::sys::signal::Signal;

use super::log::until_programs_translate;
use super::{World, policy, until_arrives_as};

/// `was_fast`: the earlier programs translate the connection, and not netfilter.
async fn keeps_its_gateway(was_fast: bool) -> Result<()> {
    let earlier = tempfile::tempdir().unwrap();
    older::lab_programs(earlier.path()).await.unwrap();
    let config = LabConfig {
        binaries: earlier.path().to_owned(),
        agents_per_cluster: 1,
        fast_egress: was_fast,
        ..LabConfig::one_cluster(3).unwrap()
    };
    let mut lab = Lab::running(config).await.unwrap();
    // They join in another order than that of their names, by which an agent may number them.
    for index in [2, 1] {
        let node = lab.cluster_mut(0).node_mut(index);
        node.start_agent().await.unwrap();
        lab.cluster(0).wait_converged().await.unwrap();
    }
    let mut world = World::within(lab).await;
    world.apply(&policy(&["a/n2", "a/n3"])).await;
    let gateway = world.lab.cluster(0).node(1);
    until_arrives_as(&world.billing, gateway).await;
    if was_fast {
        until_programs_translate(&world.billing, gateway, &[false]).await;
    }
    let stream = ["stream", "--to", &server(false)];
    let stream = world.billing.start("stream", &stream).await.unwrap();

    let today = binaries_folder().unwrap();
    let home = world.lab.cluster_mut(0);
    home.set_programs(&today);
    home.stop_server(Signal::SIGTERM).await.unwrap();
    home.restart_server().await.unwrap();
    for index in 0..3 {
        let node = world.lab.cluster_mut(0).node_mut(index);
        node.stop_agent(Signal::SIGTERM).await.unwrap();
        node.edit_config(|config| config.replace("fast = false", "fast = true"));
        node.start_agent().await.unwrap();
        let home = world.lab.cluster(0);
        home.wait_converged().await.unwrap();
        until_arrives_as(&world.billing, home.node(1)).await;
    }
    until_programs_translate(&world.billing, world.lab.cluster(0).node(1), &[false]).await;
    let report = stream.finish().await.unwrap();
    assert!(report["broken"] == false, "{report}");
    world.remove().await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_connection_of_netfilter_keeps_its_gateway_in_an_upgrade() -> Result<()> {
    keeps_its_gateway(false).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_connection_of_the_programs_keeps_its_gateway_in_an_upgrade() -> Result<()> {
    keeps_its_gateway(true).await
}

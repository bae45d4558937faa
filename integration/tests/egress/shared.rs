//! Gateways that share an address.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use clustermesh_integration::lab::LabConfig;
use clustermesh_integration::lab::host::run;
use clustermesh_integration::lab::node::Node;
use clustermesh_integration::scenario::outside::server;
use clustermesh_integration::scenario::until;
use clustermesh_integration::traffic::dial::now_ms;

use crate::log::until_programs_translate;
use crate::{DROPPED_MS, WATCHED, World, dial, policy, seen, state, until_arrives_under};

/// Waits until a node has given an address up.
async fn until_without(node: &Node, address: &str) {
    let what = format!("{} gives {address} up", node.name());
    until(&what, || async {
        let mut command = node.command(Path::new("ip"));
        let output = run(command.args(["address", "show"])).await?;
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        Ok((!text.contains(address)).then_some(()))
    })
    .await
    .unwrap();
}

/// Waits until a node has copies of all connections that gateways have now.
async fn until_copied(node: &Node) {
    until("the next gateway asks for connections", || async {
        let mut command = node.command(Path::new("ss"));
        let filter = ["-Htn", "state", "established", "( dport = :4246 )"];
        let output = run(command.args(filter)).await?;
        Ok((!output.stdout.is_empty()).then_some(()))
    })
    .await
    .unwrap();
    // It is told each second.
    tokio::time::sleep(Duration::from_secs(4)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_address_and_its_connections_survive_the_death_of_the_gateway_that_has_it() {
    const SHARED: &str = "172.30.1.240";
    let world = World::open(LabConfig::one_cluster(3).unwrap()).await;
    let home = world.lab.cluster(0);
    let of_node = home.node(1).underlay_addresses().1;
    let shared_v6 = format!("{}:f0", of_node.rsplit_once(':').unwrap().0);
    let addresses = format!("spec:\n  addresses: [{SHARED}, \"{shared_v6}\"]\n");
    let manifest = policy(&["a/n2", "a/n3"]).replace("spec:\n", &addresses);
    world.apply(&manifest).await;
    let until_both_arrive = async || {
        until_arrives_under(&world.billing, SHARED).await;
        until_arrives_under(&world.billing, &shared_v6).await;
    };
    until_both_arrive().await;
    assert_eq!(state(home, 0).await["node"], "n2");
    until_programs_translate(&world.billing, home.node(1), &[false]).await;
    let to = server(false);
    let stream = ["stream", "--to", &to];
    let established = world.billing.start("established", &stream).await.unwrap();
    until_copied(home.node(2)).await;
    let hasty = dial(&world.billing, false, DROPPED_MS).await;
    let event_ms = now_ms();
    home.set_line_of(1, false).await.unwrap();
    // Its agent goes on, and hears nothing.
    until_without(home.node(1), SHARED).await;
    until("the other gateway has the address", || async {
        Ok((state(home, 0).await["node"] == "n3").then_some(()))
    })
    .await
    .unwrap();
    until_both_arrive().await;
    let (hasty, addresses) = seen(hasty).await;
    assert_eq!(addresses, BTreeSet::from([SHARED.to_owned()]));
    let missed_ms = hasty.last_failure_ms(event_ms).unwrap_or_default();
    println!("the address is back after {missed_ms} ms");
    let report = established.finish().await.unwrap();
    assert!(report["broken"] == false, "{report}");
    // A gateway that comes back does not take the address away again.
    let stream = world.billing.start("stream", &stream).await.unwrap();
    home.set_line_of(1, true).await.unwrap();
    // By then it may have shared addresses again.
    tokio::time::sleep(WATCHED * 2).await;
    until_without(home.node(1), SHARED).await;
    until_arrives_under(&world.billing, SHARED).await;
    assert_eq!(state(home, 0).await["node"], "n3");
    // A drain moves the addresses with their connections.
    until_copied(home.node(1)).await;
    home.node(2).run_program(&["egress-drain"]).await.unwrap();
    until_without(home.node(2), SHARED).await;
    until_both_arrive().await;
    assert_eq!(state(home, 0).await["node"], "n2");
    let report = stream.finish().await.unwrap();
    assert!(report["broken"] == false, "{report}");
    world.remove().await;
}

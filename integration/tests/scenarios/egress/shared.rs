//! Gateways that share an address.

use std::collections::BTreeSet;
use std::path::Path;

use clustermesh_integration::lab::LabConfig;
use clustermesh_integration::lab::host::{ip_batch, run};
use clustermesh_integration::lab::node::Node;
use clustermesh_integration::lab::pod::Pod;
use clustermesh_integration::scenario::outside::{ADDRESSES, server};
use clustermesh_integration::scenario::until;
use clustermesh_integration::traffic::dial::now_ms;

use super::log::until_programs_translate;
use super::{HASTY_MS, WATCHED, World, dial, policy, seen, state, until_arrives_under};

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

/// Waits until a node has copies of the connections that the pod has now. Copies of later ones prove that.
async fn until_copied(node: &Node, pod: &Pod) {
    /// More than the scenario's probes leave open.
    const LATER: u64 = 30;
    let copies = async || -> anyhow::Result<Option<u64>> {
        let page = node.metrics().await?;
        let count = |line: &str| line.strip_prefix("egress_copies ")?.parse().ok();
        Ok(page.lines().find_map(count))
    };
    let before = until("the node counts its copies", &copies).await.unwrap();
    let send = format!(
        "for _ in $(seq 10); do echo >/dev/udp/{}/9; done",
        ADDRESSES[0]
    );
    until("the next gateway has later connections", || async {
        run(pod.command(Path::new("bash")).args(["-c", &send])).await?;
        let now = copies().await?;
        Ok(now.filter(|now| *now >= before + LATER))
    })
    .await
    .unwrap();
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
    until_copied(home.node(2), &world.billing).await;
    let hasty = dial(&world.billing, false, HASTY_MS).await;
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
    until_copied(home.node(1), &world.billing).await;
    home.node(2).run_program(&["egress-drain"]).await.unwrap();
    until_without(home.node(2), SHARED).await;
    until_both_arrive().await;
    assert_eq!(state(home, 0).await["node"], "n2");
    let report = stream.finish().await.unwrap();
    assert!(report["broken"] == false, "{report}");
    world.remove().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_gateway_takes_no_address_of_either_family_that_another_host_holds() {
    let world = World::open(LabConfig::one_cluster(2).unwrap()).await;
    let home = world.lab.cluster(0);
    for (address, bits) in [("172.30.1.240", 24), ("fd30:1::f0", 64)] {
        let nodad = if bits == 64 { "nodad" } else { "" };
        let held = format!("address add {address}/{bits} dev br0 {nodad}\n");
        ip_batch(Some(home.router_netns()), &held).await.unwrap();
    }
    let addresses = "spec:\n  addresses: [172.30.1.240, \"fd30:1::f0\"]\n";
    world
        .apply(&policy(&["a/n2"]).replace("spec:\n", addresses))
        .await;
    for (address, bits) in [("172.30.1.240", 24), ("fd30:1::f0", 64)] {
        until(&format!("the gateway refuses {address}"), || async {
            let status = home.run_cli(&["egress", "status"]).await?;
            anyhow::ensure!(
                status.contains(&format!("{address}: another machine answers")),
                "{status}"
            );
            Ok(Some(()))
        })
        .await
        .unwrap();
        until_without(home.node(1), address).await;
        let released = format!("address delete {address}/{bits} dev br0\n");
        ip_batch(Some(home.router_netns()), &released)
            .await
            .unwrap();
    }
    until_arrives_under(&world.billing, "fd30:1::f0").await;
    world.remove().await;
}

//! The log of a gateway. Its ports tell whether the kernel programs or netfilter have translated a connection.

use clustermesh_integration::lab::LabConfig;
use clustermesh_integration::lab::node::Node;
use clustermesh_integration::lab::pod::Pod;
use clustermesh_integration::scenario::until;
use nix::sys::signal::Signal;
use serde_json::Value;

use super::{World, arrives_as, policy};

fn lines(gateway: &Node) -> Vec<Value> {
    let log = gateway.state_folder().join("egress-log/connections.json");
    let text = std::fs::read_to_string(log).unwrap_or_default();
    let lines = text.lines();
    lines
        .filter_map(|line| serde_json::from_str(line).ok())
        .collect()
}

/// Only the programs count bytes in the lab.
fn is_programs_end(line: &Value) -> bool {
    let port = line["port"].as_u64().unwrap_or_default();
    line["bytes"].as_u64() > Some(0) && (16_384..30_000).contains(&port)
}

/// Waits until the programs translate the pod's connections of these families; true = IPv6. Netfilter has a new gateway's first ones.
pub async fn until_programs_translate(pod: &Pod, gateway: &Node, families: &[bool]) {
    for &v6 in families {
        let is_meant = |line: &&Value| {
            let address = line["address"].as_str().unwrap_or_default();
            address.contains(':') == v6 && is_programs_end(line)
        };
        let count = || lines(gateway).iter().filter(is_meant).count();
        let before = count();
        until("the gateway's programs translate", || async {
            arrives_as(pod, v6).await;
            Ok((count() > before).then_some(()))
        })
        .await
        .unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_log_has_beginning_and_end_of_what_passed_while_the_agent_was_dead() {
    let mut world = World::open(LabConfig::one_cluster(2).unwrap()).await;
    world.apply(&policy(&["a/n2"])).await;
    until_programs_translate(&world.billing, world.lab.cluster(0).node(1), &[false]).await;
    let gateway = world.lab.cluster_mut(0).node_mut(1);
    gateway.stop_agent(Signal::SIGKILL).await.unwrap();
    // No connection so far was of that family.
    assert!(!arrives_as(&world.billing, true).await.is_empty());
    gateway.start_agent().await.unwrap();
    let address = gateway.underlay_addresses().1;
    let gateway = &*gateway;
    let told = until("the log has these connections", || async {
        let mut lines = lines(gateway);
        lines.retain(|line| line["address"] == address.as_str());
        Ok(lines.iter().any(is_programs_end).then_some(lines))
    });
    let told = told.await.unwrap();
    let end = told.iter().find(|line| is_programs_end(line)).unwrap();
    let same = told.iter().filter(|line| line["podPort"] == end["podPort"]);
    let events: Vec<&Value> = same.map(|line| &line["event"]).collect();
    assert_eq!(events, ["begin", "end"]);
    assert_eq!(end["pod"]["labels"]["app"], "billing");
    assert_eq!(end["policy"], "shop/billing");
    world.remove().await;
}

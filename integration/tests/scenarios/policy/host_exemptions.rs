//! The traffic of other features under a host policy's default deny.

use std::path::Path;

use anyhow::{Result, ensure};
use clustermesh_integration::lab::host::{command_in, run, run_unchecked};
use clustermesh_integration::lab::proxy::curl;
use clustermesh_integration::lab::{Lab, LabConfig};
use clustermesh_integration::scenario::mtls::add_pod;
use clustermesh_integration::scenario::until;
use nix::sys::signal::Signal;

const MANIFESTS: &str = "
{apiVersion: v1, kind: Service, metadata: {namespace: shop, name: api}, spec: {selector: {app: api}, ports: [{port: 8000}]}}
---
apiVersion: clustermesh.io/v1
kind: ProxyGateway
metadata: {namespace: shop, name: edge}
spec: {nodes: [n1], listeners: [{name: open, protocol: HTTP, port: 8080}, {name: closed, protocol: HTTP, port: 8081}]}
---
apiVersion: clustermesh.io/v1
kind: ProxyRoute
metadata: {namespace: shop, name: api}
spec: {parents: [{gateway: {name: edge}}], rules: [{idleTimeoutMs: 2000, backends: [{service: {name: api}, port: 8000}]}]}
---
apiVersion: cilium.io/v2
kind: CiliumClusterwideNetworkPolicy
metadata: {name: hosts}
spec: {nodeSelector: {}, ingress: [{toPorts: [{ports: [{port: '8080'}]}]}], egress: [{toCIDR: [198.51.100.0/24]}]}
";

/// Whether a shell in that namespace can write to `PROTOCOL/ADDRESS/PORT`. A dropped datagram fails with EPERM.
async fn writes(netns: &str, to: &str) -> Result<bool> {
    let mut shell = command_in(netns, None, Path::new("timeout"));
    shell.args(["2", "bash", "-c", &format!("echo > /dev/{to}")]);
    Ok(run_unchecked(&mut shell).await?.status.success())
}

/// Whether these pass: the gateway to another node's pod, a node to the flows, a datagram to the relay.
async fn passing(lab: &Lab) -> Result<[bool; 3]> {
    let cluster = lab.cluster(0);
    let first = cluster.node(0).underlay_addresses().0;
    let client = command_in(cluster.router_netns(), None, Path::new("curl"));
    let relay = format!("udp/{}/2379", cluster.replica(0).address());
    Ok([
        curl(client, &[&format!("http://{first}:8080/")]).await?.0 == 200,
        writes(cluster.node(1).netns(), &format!("tcp/{first}/4244")).await?,
        writes(cluster.node(0).netns(), &relay).await?,
    ])
}

async fn scenario(lab: &mut Lab) -> Result<()> {
    for index in 0..2 {
        let node = lab.cluster_mut(0).node_mut(index);
        node.set_encryption("mode = \"inter-cluster\"");
        node.edit_config(|text| format!("hubble.enabled = true\n{text}"));
    }
    lab.start().await?;
    let cluster = lab.cluster(0);
    let _proxy = cluster.node(0).start_proxy().await?;
    let api = add_pod(cluster, 1, "api", "api", "").await?;
    let _server = api.start("http", &["http", "--port", "8000"]).await?;
    cluster.apply(MANIFESTS).await?;
    cluster.wait_converged().await?;
    until("the exempt traffic passes", || async {
        let found = passing(lab).await?;
        ensure!(found == [true; 3], "{found:?}");
        let status = cluster.run_cli(&["status"]).await?;
        let names = |port| status.contains(&format!("port {port} of gateway shop/edge"));
        ensure!(names(8081) && !names(8080), "{status}");
        Ok(Some(()))
    })
    .await?;
    let flows = format!("tcp/{}/4244", cluster.node(0).underlay_addresses().0);
    ensure!(
        !writes(cluster.router_netns(), &flows).await?,
        "the port of flows is open to the world"
    );
    the_rules_return_at_a_boot_without_an_agent(lab).await
}

async fn the_rules_return_at_a_boot_without_an_agent(lab: &mut Lab) -> Result<()> {
    lab.cluster_mut(0)
        .node_mut(1)
        .stop_agent(Signal::SIGTERM)
        .await?;
    let (cluster, node) = (lab.cluster(0), lab.cluster(0).node(1));
    let [denied, server] =
        [9, 2379].map(|port| format!("udp/{}/{port}", cluster.replica(0).address()));
    run(node.command(Path::new("nft")).args(["flush", "ruleset"])).await?;
    ensure!(writes(node.netns(), &denied).await?, "the control fails");
    node.run_program(&["guard"]).await?;
    ensure!(
        !writes(node.netns(), &denied).await?,
        "the policy is missing"
    );
    ensure!(
        writes(node.netns(), &server).await?,
        "the servers are cut off"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn gateways_flows_and_relays_pass_the_default_deny_of_a_host_policy() {
    Lab::within(LabConfig::one_cluster(2).unwrap(), scenario)
        .await
        .unwrap();
}

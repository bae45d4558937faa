//! Addresses in a second network of the nodes, `interfaces`, and external IPs.

use std::net::SocketAddr;
use std::path::Path;

use anyhow::{Result, ensure};
use clustermesh_integration::lab::cluster::Cluster;
use clustermesh_integration::lab::host::{command_in, ip_batch, run};
use clustermesh_integration::scenario::announce::{self, backend, pool, probe, service};
use clustermesh_integration::scenario::encrypted::PORT;
use clustermesh_integration::scenario::{NAMESPACE, until};

use super::reached;

/// Asks from the router, and returns whether the node answers ARP for the address on its device `dmz`.
async fn answers_arp(cluster: &Cluster, address: &str) -> Result<bool> {
    let router = Some(cluster.router_netns());
    ip_batch(
        router,
        &format!("neighbour flush dev dmz\nroute replace {address} dev dmz\n"),
    )
    .await?;
    probe(cluster, format!("{address}:80").parse()?).await?;
    let mut ip = command_in(cluster.router_netns(), None, Path::new("ip"));
    let shown = run(ip.args(["neighbour", "show", address, "dev", "dmz"])).await?;
    ip_batch(router, &format!("route delete {address} dev dmz\n")).await?;
    Ok(String::from_utf8(shown.stdout)?.contains("lladdr"))
}

/// Waits until exactly these devices of the first node have the address.
async fn until_on(cluster: &Cluster, address: &str, wanted: &[&str]) -> Result<()> {
    until(&format!("{address} is on {wanted:?}"), || async {
        let mut ip = cluster.node(0).command(Path::new("ip"));
        let shown = run(ip.args(["-oneline", "address", "show", "to", address])).await?;
        let shown = String::from_utf8(shown.stdout)?;
        let devices = shown
            .lines()
            .filter_map(|line| line.split_whitespace().nth(1));
        ensure!(Vec::from_iter(devices) == wanted, "{shown}");
        Ok(Some(()))
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn addresses_are_served_on_a_second_network_and_on_the_interfaces_that_are_named()
-> Result<()> {
    let mut lab = announce::lab(2).await?;
    lab.start().await?;
    let cluster = lab.cluster(0);
    // Only the first node gets the second network, and only the other one has a backend.
    let (first, router) = (cluster.node(0), cluster.router_netns());
    let up = |host: u8| {
        format!(
            "address add 192.0.2.{host}/24 dev dmz\naddress add fd92::{host}/64 dev dmz nodad\nlink set dmz up\n"
        )
    };
    let pair = format!(
        "link add dmz type veth peer name dmz netns {}\n",
        first.netns()
    );
    ip_batch(Some(router), &format!("{pair}{}", up(1))).await?;
    ip_batch(Some(first.netns()), &up(11)).await?;
    let _backend = backend(cluster, cluster.node(1)).await?;
    let mut manifests = pool(
        "dmz",
        r#"addresses: [192.0.2.240-192.0.2.247, "fd92::240-fd92::247"]"#,
    );
    manifests.extend((0..8).map(|n| service(&format!("web{n}"), PORT, "")));
    cluster.apply(&manifests).await?;
    for n in 0..8 {
        reached(cluster, format!("192.0.2.24{n}:80").parse()?).await;
        reached(cluster, format!("[fd92::24{n}]:80").parse()?).await;
    }

    // That network gets nothing but these addresses: no NodePort.
    let with_port = service("ports", PORT, ", externalIPs: [192.0.2.99]")
        .replace("type: LoadBalancer, ", "")
        .replace("port: 80,", "port: 80, nodePort: 30080,");
    cluster.apply(&with_port).await?;
    let own = first.underlay_addresses().0;
    let node_port: SocketAddr = format!("{own}:30080").parse()?;
    reached(cluster, node_port).await;
    let detour = format!("{own}/32 via 192.0.2.11 dev dmz table 7");
    let rule = format!("to {own} ipproto tcp dport 30080 lookup 7");
    ip_batch(
        Some(router),
        &format!("route add {detour}\nrule add {rule}\n"),
    )
    .await?;
    assert_eq!(probe(cluster, node_port).await?["ok"], 0);

    // The Kubernetes controller writes such a claim for a CiliumL2AnnouncementPolicy.
    let external = |interfaces: &str| {
        format!(
            "apiVersion: clustermesh.io/v1\nkind: LoadBalancerIP\nmetadata: {{name: ports, namespace: {NAMESPACE}}}\n\
             spec: {{ports: {{TCP: [80]}}, externalIPs: [192.0.2.99], externalAnnouncements: [{{interfaces: [{interfaces}]}}]}}\n"
        )
    };
    assert!(!answers_arp(cluster, "192.0.2.99").await?);
    cluster.apply(&external("^dm")).await?;
    reached(cluster, "192.0.2.99:80".parse()?).await;
    assert!(answers_arp(cluster, "192.0.2.99").await?);
    cluster.apply(&external("^eth0$")).await?;
    until_on(cluster, "192.0.2.99", &["eth0"]).await?;
    assert!(!answers_arp(cluster, "192.0.2.99").await?);
    assert!(answers_arp(cluster, "192.0.2.240").await?);
    cluster.apply(&external("^absent$")).await?;
    until_on(cluster, "192.0.2.99", &[]).await?;
    until("the agent names the pattern", || async {
        let status = first.agent_status().await?.to_string();
        Ok(status.contains("matches ^absent$").then_some(()))
    })
    .await?;
    assert_eq!(lab.remove().await, Vec::<String>::new());
    Ok(())
}

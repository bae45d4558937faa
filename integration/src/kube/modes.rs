//! Rows that need clusters of their own. Each installs the product with the commands and values of its guide.

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use tokio::process::Command;

use super::cluster::KubeCluster;
use super::manifests::NAMESPACE;
use super::rows::{self, CLIENT, PRODUCT_NAMESPACE, REQUESTS, ask_until, service_address};
use super::{Scene, Tools, family, install};
use crate::demo::Measured;
use crate::lab::capture::Capture;
use crate::lab::host::{command_in, ip_batch, run};
use crate::lab::process::Process;
use crate::scenario::announce::{Bird, NODE_ASN, neighbor};
use crate::scenario::outside::{self, ADDRESSES, PORT};
use crate::scenario::until;
use crate::traffic::lookup::Found;

/// The rows, and the number of clusters of each.
const ROWS: [(&str, usize); 12] = [
    ("cloud", 1),
    ("connectors", 2),
    ("connectors-invited", 2),
    ("git", 2),
    ("guides", 3),
    ("nat", 2),
    ("nat64", 2),
    ("ports", 1),
    ("released", 2),
    ("roster", 4),
    ("srv6", 1),
    ("via", 3),
];

/// The number of clusters, if `only` names one of these rows.
pub(super) fn clusters_for(only: &[impl AsRef<str>]) -> Option<usize> {
    let is_named = |id: &str| only.iter().any(|row| row.as_ref() == id);
    let (_, clusters) = ROWS.into_iter().find(|(id, _)| is_named(id))?;
    Some(clusters)
}

/// Starts Kubernetes, without the product.
pub(super) async fn up(scene: &mut Scene) -> Result<()> {
    ensure!(scene.clusters.is_empty(), "name this row alone");
    rows::up(scene).await.map(drop)
}

/// `clustermesh install` or `upgrade` with a file of values.
pub(super) async fn command(
    tools: &Tools,
    cluster: &KubeCluster,
    line: &str,
    mut values: Value,
) -> Result<Command> {
    if super::without_kube_proxy() {
        let host = "get endpointslice kubernetes --output=jsonpath={.endpoints[0].addresses[0]}";
        values["kubernetes"]["host"] = cluster.kubectl(host).await?.into();
        values["kubeProxyReplacement"] = true.into();
    }
    let path = cluster.folder().join("values.json");
    std::fs::write(&path, values.to_string())?;
    let mut command = install::cli(tools, cluster);
    command.args(line.split(' ')).arg("--values").arg(path);
    Ok(command)
}

pub(super) async fn with_values(
    tools: &Tools,
    cluster: &KubeCluster,
    verb: &str,
    values: Value,
) -> Result<()> {
    // The command says what it waits for before the lab ends it.
    let line = format!("{verb} --timeout=140s");
    run(&mut command(tools, cluster, &line, values).await?)
        .await
        .map(drop)
}

/// Waits until all requests of a cluster's client succeed, and each of `names` answers some.
pub(super) async fn until_answered(cluster: &KubeCluster, to: &str, names: &[&str]) -> Result<()> {
    let is_wanted = |report: &Value| {
        let has = |name: &&str| report["by_name"][name].as_u64() > Some(0);
        report["ok"] == REQUESTS && names.iter().all(has)
    };
    ask_until(cluster, CLIENT, to, is_wanted).await.map(drop)
}

pub async fn nat64(scene: &mut Scene) -> Result<Measured> {
    ensure!(family::is_mixed(), "this row needs IPV6=b");
    up(scene).await?;
    let ([a, b], tools) = (rows::clusters(scene)?, &scene.tools);
    tokio::try_join!(
        with_values(tools, a, "install", json!({})),
        with_values(tools, b, "install", json!({}))
    )?;
    rows::connect(scene).await?;
    rows::attach(scene).await?;
    let ([a, b], tools) = (rows::clusters(scene)?, &scene.tools);
    let upstream = format!("dns.upstreams = [\"{}:53\"]", ADDRESSES[0]);
    let of_a = json!({"nat46x64Gateway": {"enabled": true}});
    let of_b =
        json!({"nat46x64Gateway": {"enabled": true, "dns64": true}, "node": {"config": upstream}});
    tokio::try_join!(
        with_values(tools, a, "upgrade", of_a),
        with_values(tools, b, "upgrade", of_b)
    )?;
    let mut frontends = Vec::new();
    for cluster in [a, b] {
        let to = service_address(cluster, "web").await?;
        let is_own = |report: &Value| report["by_name"][cluster.name()] == REQUESTS;
        ask_until(cluster, CLIENT, &to, is_own).await?;
        let annotate = format!("annotate service web clustermesh.io/nat46x64=true -n {NAMESPACE}");
        cluster.kubectl(&annotate).await?;
        until_answered(cluster, &to, &["a", "b"]).await?;
        frontends.push(to);
    }
    let synthetic = reaches_ipv4_host(scene, b).await?;
    Ok(Measured::statement(format!(
        "both clusters answer at {}; B's pod reaches {synthetic}",
        frontends.join(" and ")
    )))
}

/// Returns the address that DNS64 gives the host.
async fn reaches_ipv4_host(scene: &Scene, b: &KubeCluster) -> Result<String> {
    let (lab, home, host) = (&scene.lab, scene.lab.cluster(1), ADDRESSES[0]);
    let _host = outside::open(lab, home).await?;
    let program = scene.tools.binaries.join("clustermesh-lab-traffic");
    let mut names = command_in(home.router_netns(), None, &program);
    names.args(["names", &format!("--listen={host}:53")]);
    names.arg(format!("--name=bank.example.org={host}"));
    let _names = Process::start_ready("names", &mut names, &lab.folder().join("names.log")).await?;
    // The pod asks as CoreDNS would.
    let get = format!(
        "get service clustermesh-dns -n {PRODUCT_NAMESPACE} --output=jsonpath={{.spec.clusterIP}}"
    );
    let resolver = family::with_port(&b.kubectl(&get).await?, 53);
    let lookup = format!(
        "exec {CLIENT} -n {NAMESPACE} -- clustermesh-lab-traffic lookup --to {resolver} --name bank.example.org --by connected"
    );
    let synthetic = until("the name has an IPv6 address", || async {
        let [found]: [Found; 1] = serde_json::from_str(&b.kubectl(&lookup).await?)?;
        let address = found.addresses.iter().find(|address| address.is_ipv6());
        Ok(Some(address.context(format!("{found:?}"))?.to_string()))
    })
    .await?;
    let gateway = home.node(1);
    let name = gateway.name();
    let grant = format!("annotate namespace {NAMESPACE} clustermesh.io/egress-gateways={name}");
    b.kubectl(&grant).await?;
    let policy = format!(
        "apiVersion: clustermesh.io/v1\nkind: EgressGatewayPolicy\nmetadata: {{name: ipv4, namespace: {NAMESPACE}}}\n\
         spec: {{podSelector: {{}}, destinationCIDRs: [0.0.0.0/0], gateways: [{{node: {name}}}]}}\n"
    );
    b.apply("ipv4", &policy).await?;
    let to = family::with_port(&synthetic, PORT);
    until_answered(b, &to, &[&gateway.underlay_addresses().0]).await?;
    Ok(synthetic)
}

pub async fn srv6(scene: &mut Scene) -> Result<Measured> {
    up(scene).await?;
    let before = json!({"bgp": {"enabled": true}, "node": {"config": "routing = \"tunnel\""}});
    with_values(&scene.tools, &scene.clusters[0], "install", before).await?;
    rows::attach(scene).await?;
    let (a, lab, home) = (&scene.clusters[0], &scene.lab, scene.lab.cluster(0));
    let nodes = [home.node(0), home.node(1)];
    // The nodes no longer share a link, so they need the router's routes to the locators.
    for (node, other) in [(0, 1), (1, 0)] {
        let other = nodes[other].underlay_addresses().1;
        let route = format!("route add {other} via fd30:1::1\n");
        ip_batch(Some(nodes[node].netns()), &route).await?;
    }
    let sessions = nodes.map(|node| (node.underlay_addresses().1, NODE_ASN));
    let bird = Bird::start(lab, home, &sessions).await?;
    a.apply("bgp", &neighbor("fd30:1::1", NODE_ASN, "")).await?;
    let after = json!({"node": {"routing": "srv6"}});
    with_values(&scene.tools, a, "upgrade", after).await?;
    until("BIRD has both locators", || async {
        let routes = bird.routes().await?;
        let locators = routes.keys().filter(|to| to.starts_with("5f00:"));
        ensure!(locators.count() == nodes.len(), "{routes:?}");
        Ok(Some(()))
    })
    .await?;
    let to = service_address(a, "web").await?;
    until_answered(a, &to, &["a"]).await?;
    let capture = Capture::open(lab, home, nodes[0], "net 5f00::/48").await?;
    rows::services(scene).await?;
    let wire = capture.close().await?;
    let is_of_pods = |line: &&String| line.contains(":4:0: IP 10.1.") && line.contains(".8080");
    let packets = wire.iter().filter(is_of_pods).count();
    ensure!(packets > 0, "no request went to a SID: {wire:#?}");
    bird.stop().await?;
    Ok(Measured::statement(format!(
        "a Service and its NodePorts answer; {packets} packets went to End.DT4"
    )))
}

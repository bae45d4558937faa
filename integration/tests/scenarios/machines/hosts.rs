//! Hosts without an agent back a global Service. Other clusters reach them through the nodes of the exporting one.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use clustermesh_integration::lab::capture::{Capture, PODS_IN_CLEAR};
use clustermesh_integration::lab::cluster::Cluster;
use clustermesh_integration::lab::host::{ip_batch, run};
use clustermesh_integration::lab::machine::Machine;
use clustermesh_integration::lab::node::Node;
use clustermesh_integration::lab::pod::Pod;
use clustermesh_integration::lab::process::Process;
use clustermesh_integration::lab::{Lab, LabConfig, RoutingMode, binaries_folder};
use clustermesh_integration::scenario::encrypted::nothing_in_clear;
use clustermesh_integration::scenario::{NAMESPACE, until, workload};
use clustermesh_integration::{older, promise};
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use tokio::process::Command;

use super::joining::line;
use crate::network::failover::resets::Idle;

/// The port of the hosts. The Service has another.
pub const PORT: u16 = 5_432;
const ATTEMPTS: u64 = 40;
/// Two probes time out, and the result crosses both servers. The rest is the time that `until_served` takes to see it.
const HOST_GONE_MS_MAX: u64 = 8_000;
const NODE_GONE_MS_MAX: u64 = 5_000;
/// The client may use the Service, and nothing else.
const POLICY: &str = "apiVersion: cilium.io/v2\nkind: CiliumNetworkPolicy\nmetadata: {namespace: shop, name: client}\n\
    spec: {endpointSelector: {matchLabels: {app: client}}, egress: [{toServices: [{k8sService: {serviceName: db, namespace: shop}}]}]}\n";

/// A global Service with a TCP and a UDP port.
pub fn service(name: &str, hosts: &[String]) -> String {
    let ports = |number: u16| json!([{"name": "t", "port": number}, {"name": "u", "port": number, "protocol": "UDP"}]);
    let mut spec = json!({"ports": ports(80)});
    if !hosts.is_empty() {
        spec["endpoints"] = json!([{"addresses": hosts, "ports": ports(PORT)}]);
    }
    let metadata = json!({"namespace": NAMESPACE, "name": name, "annotations": {"service.cilium.io/global": "true"}});
    json!({"apiVersion": "clustermesh.io/v1", "kind": "Service", "metadata": metadata, "spec": spec}).to_string()
}

/// Starts a server that answers `HOST/CLIENT`, on a machine that has no route beyond its own network.
async fn start_host(host: &Node) -> Result<Process> {
    ip_batch(Some(host.netns()), "route del default\n").await?;
    let (mut serve, port) = (host.traffic_command(), PORT.to_string());
    let name = format!("{}/{{address}}", host.underlay_addresses().0);
    serve.args(["serve", "--name", &name, "--tcp", &port, "--udp", &port]);
    Process::start_ready(host.name(), &mut serve, &host.folder().join("serve.log")).await
}

async fn report(mut tool: Command, line: &str) -> Result<Value> {
    let output = run(tool.args(line.split(' '))).await?;
    Ok(serde_json::from_slice(&output.stdout)?)
}

/// Waits until these hosts answer, and see these nodes as their clients. The timeout leaves no time for a second SYN.
pub async fn until_served(
    tool: impl Fn() -> Command,
    to: &str,
    hosts: &[String],
    nodes: &[String],
) -> Result<()> {
    let pairs = hosts
        .iter()
        .flat_map(|host| nodes.iter().map(move |node| format!("{host}/{node}")));
    let expected: BTreeSet<String> = pairs.collect();
    until(&format!("{to} is served by {expected:?}"), || async {
        // Few attempts find a dead backend sooner.
        for attempts in [3, ATTEMPTS] {
            let probe = format!("probe --to {to} --attempts {attempts} --timeout-ms 500");
            let counts = report(tool(), &probe).await?;
            let seen = counts["by_name"].as_object().into_iter().flatten();
            let seen: BTreeSet<String> = seen.map(|(name, _)| name.clone()).collect();
            ensure!(
                counts["ok"] == attempts && (attempts < ATTEMPTS || seen == expected),
                "{counts}"
            );
        }
        let reached = report(tool(), &format!("reach --udp {to}")).await?;
        ensure!(reached["udp"] == json!([to]), "{reached}");
        Ok(Some(()))
    })
    .await
}

/// Waits until `status` has all these words.
pub async fn until_status(cluster: &Cluster, words: &[&str]) -> Result<()> {
    until(&format!("status says {words:?}"), || async {
        let said = String::from_utf8(cluster.try_cli(&["status"]).await?.stdout)?;
        ensure!(words.iter().all(|word| said.contains(word)), "{said}");
        Ok(Some(()))
    })
    .await
}

/// The node's port for `host` serves `member`. The node itself refuses `other`, whose packets therefore arrive.
pub async fn only_members_reach(
    node: &Node,
    host: &str,
    member: Command,
    other: Command,
) -> Result<()> {
    let mut list = node.command(Path::new("nft"));
    let table = run(list.args(["list", "chain", "inet", "clustermesh_hosts", "hosts"])).await?;
    let table = String::from_utf8(table.stdout)?;
    let rule = table
        .lines()
        .find(|rule| rule.contains("tcp") && rule.contains(&format!("{host}:{PORT}")));
    let words = Vec::from_iter(rule.into_iter().flat_map(str::split_whitespace));
    let after = |word: &str| {
        let pair = words.windows(2).find(|pair| pair[0] == word);
        pair.map(|pair| pair[1]).with_context(|| table.clone())
    };
    let to = format!("{}:{}", after("daddr")?, after("dport")?);
    let probe = format!("probe --to {to} --attempts 1 --timeout-ms 20000");
    let (served, refused) = (report(member, &probe).await?, report(other, &probe).await?);
    ensure!(served["ok"] == 1, "{to}: {served}");
    let is_refused = refused["errors"].to_string().contains("refused");
    ensure!(is_refused, "{to}: {refused}");
    Ok(())
}

/// Waits until the importing cluster has so many backends in use.
async fn until_used(cluster: &Cluster, count: usize) -> Result<()> {
    until(&format!("{count} backends are ready"), || async {
        let status = cluster.try_cli(&["service", "status", "shop/db"]).await?;
        let said = String::from_utf8(status.stdout)?;
        let ready = said.lines().filter(|row| row.contains("  ready  "));
        ensure!(ready.count() == count, "{said}");
        Ok(Some(()))
    })
    .await
}

/// Each cluster has two nodes, and two machines without an agent. Those of `a` are the hosts.
fn config() -> Result<LabConfig> {
    Ok(LabConfig {
        nodes_per_cluster: 4,
        encryption: "mode = \"inter-cluster\"\nstrict = true",
        ..LabConfig::two_by_two()?
    })
}

/// A second Service of the same host stays closed to the client. Its policy then gets the Service's port as `toPorts`.
async fn the_policy_opens_one_service(
    lab: &Lab,
    client: &Pod,
    hosts: &[String],
    nodes: &[String],
) -> Result<()> {
    let (a, b) = (lab.cluster(0), lab.cluster(1));
    a.apply(&service("other", hosts)).await?;
    b.apply(&service("other", &[])).await?;
    let to = format!("{}:80", b.service_address(NAMESPACE, "other", false).await?);
    until_served(|| b.node(0).traffic_command(), &to, hosts, nodes).await?;
    // The node may run a release whose maps differ, so its metrics count the drops.
    let before = b.node(0).drops("policy-denied").await?;
    let mut probe = client.traffic_command();
    let tried = run(probe.args(["reach", "--timeout-ms=1000", "--tcp", &to])).await?;
    let tried: Value = serde_json::from_slice(&tried.stdout)?;
    ensure!(tried["tcp"] == json!([]), "{tried}");
    until("the policy has dropped the connection", || async {
        Ok((b.node(0).drops("policy-denied").await? > before).then_some(()))
    })
    .await?;
    for cluster in [a, b] {
        cluster
            .run_cli(&["delete", "service", "shop/other"])
            .await?;
    }
    let with_ports = "toPorts: [{ports: [{port: '80'}]}], toServices";
    b.apply(&POLICY.replace("toServices", with_ports)).await?;
    b.wait_converged().await?;
    Ok(())
}

/// A host policy that denies the hosts' addresses also closes their Service at `to`.
async fn a_nodes_denial_holds_for_the_service(
    b: &Cluster,
    to: &str,
    hosts: &[String],
) -> Result<()> {
    let ranges = Vec::from_iter(hosts.iter().map(|host| format!("{host}/32")));
    for (mut spec, passes) in [
        (
            json!({"enableDefaultDeny": {"egress": false}, "egressDeny": [{"toCIDR": ranges}]}),
            false,
        ),
        (json!({"egress": [{"toEntities": ["cluster"]}]}), false),
        (json!({"egress": [{"toCIDR": ranges}]}), true),
    ] {
        spec["nodeSelector"] = json!({});
        let policy = json!({"apiVersion": "cilium.io/v2", "kind": "CiliumClusterwideNetworkPolicy", "metadata": {"name": "no-hosts"}, "spec": spec});
        b.apply(&policy.to_string()).await?;
        b.wait_converged().await?;
        let limit_ms = if passes { 30_000 } else { 1_000 };
        let tried = report(
            b.node(0).traffic_command(),
            &format!("reach --timeout-ms={limit_ms} --tcp {to}"),
        )
        .await?;
        ensure!((tried["tcp"] == json!([to])) == passes, "{spec}: {tried}");
    }
    b.run_cli(&["delete", "ciliumclusterwidenetworkpolicy", "no-hosts"])
        .await?;
    b.wait_converged().await
}

async fn exports(lab: &mut Lab, has_vm: bool) -> Result<()> {
    lab.start().await?;
    let is_routed = lab.config().routing_mode == RoutingMode::Direct;
    for cluster in lab.clusters().iter().filter(|_| is_routed) {
        // The other machines have no agent, and so no pod CIDR.
        for node in &cluster.nodes()[..2] {
            let (v4, v6) = node.underlay_addresses();
            for cidr in node.pod_cidrs().await? {
                let via = if cidr.contains(':') { &v6 } else { &v4 };
                let route = format!("route replace {cidr} via {via}\n");
                ip_batch(Some(cluster.router_netns()), &route).await?;
            }
        }
    }
    if has_vm {
        lab.cluster_mut(1).open_enrolment().await?;
    }
    let (a, b) = (lab.cluster(0), lab.cluster(1));
    let addresses = [0, 1, 2, 3].map(|place| a.node(place).underlay_addresses().0);
    let (nodes, hosts) = addresses.split_at(2);
    let _servers = [start_host(a.node(2)).await?, start_host(a.node(3)).await?];
    // With direct routing, nodes masquerade no pod. The hosts have a route to those of their own cluster only.
    for host in a.nodes()[2..].iter().filter(|_| is_routed) {
        ip_batch(Some(host.netns()), "route add 10.1.0.0/16 via 172.30.1.1\n").await?;
    }
    a.apply(&service("db", hosts)).await?;
    a.apply(&service("node", &nodes[..1])).await?;
    a.apply(&workload("local", "local")).await?;
    b.apply(&service("db", &[])).await?;
    b.apply(&format!("{}{POLICY}", workload("client", "client")))
        .await?;
    let local = a.node(0).add_pod(NAMESPACE, "local").await?;
    let pod = b.node(0).add_pod(NAMESPACE, "client").await?;
    let (near, far) = (|| local.traffic_command(), || pod.traffic_command());
    let near_as = [match is_routed {
        true => local.address(false)?.to_owned(),
        false => nodes[0].clone(),
    }];
    let here = format!("{}:80", a.service_address(NAMESPACE, "db", false).await?);
    let there = format!("{}:80", b.service_address(NAMESPACE, "db", false).await?);

    // By default nothing may be exported. The hosts serve their own cluster, and the other one has no way to them.
    until_served(near, &here, hosts, &near_as).await?;
    until_status(
        a,
        &[
            "host-not-exported",
            &hosts[0],
            "outside",
            "exportable_ranges",
        ],
    )
    .await?;
    let direct = format!("reach --tcp {there} --tcp {}:{PORT}", hosts[0]);
    let reached = report(b.node(0).traffic_command(), &direct).await?;
    ensure!(reached["tcp"] == json!([]), "{reached}");

    let allowed = "[cluster]\nexportable_ranges = [\"172.30.1.0/24\"]\n";
    a.edit_server_config(|config| config.replace("[cluster]\n", allowed))?;
    lab.cluster_mut(0).stop_server(Signal::SIGTERM).await?;
    lab.cluster_mut(0).restart_server().await?;
    let (a, b) = (lab.cluster(0), lab.cluster(1));
    until_status(a, &["host-not-exported", &nodes[0], "a node's address"]).await?;
    let filter = format!("{PODS_IN_CLEAR} or net 10.50.0.0/16 or net 240.0.0.0/4 or port {PORT}");
    // Within `b`, nothing is encrypted.
    let filter = format!("({filter}) and not (src net 172.30.2.0/24 and dst net 172.30.2.0/24)");
    let mut taps = Vec::new();
    for place in (0..3).filter(|_| !lab.config().encryption.is_empty()) {
        taps.push(Capture::open(lab, b, b.node(place), &filter).await?);
    }
    let last_hop = Capture::open(lab, a, a.node(2), &filter).await?;
    until_served(far, &there, hosts, nodes).await?;
    until_served(near, &here, hosts, &near_as).await?;
    if is_routed {
        let [member, stranger] = [0, 3].map(|place| b.node(place).traffic_command());
        only_members_reach(a.node(0), &hosts[0], member, stranger).await?;
    }
    // The exporting cluster's pods would evade their egress policies by another node's port.
    if !lab.config().same_pod_range {
        only_members_reach(a.node(1), &hosts[0], b.node(0).traffic_command(), near()).await?;
    }
    the_policy_opens_one_service(lab, &pod, &hosts[..1], nodes).await?;
    until_served(far, &there, hosts, nodes).await?;
    let machine = Machine::boot(b.node(2), "vm").await?;
    if has_vm {
        until_served(|| b.node(0).traffic_command(), &there, hosts, nodes).await?;
        a_nodes_denial_holds_for_the_service(b, &there, hosts).await?;
        machine.paste(&line(b, &[]).await).await?;
        until_served(|| machine.traffic_command(), &there, hosts, nodes).await?;
    }
    ensure!(
        !last_hop.close().await?.is_empty(),
        "the filter misses clear text"
    );

    until_used(b, 4).await?;
    let begun = Instant::now();
    a.power_off_node(3).await?;
    until_used(b, 2).await?;
    promise::check(
        "a dead host leaves",
        promise::ms(begun.elapsed()),
        HOST_GONE_MS_MAX,
    )?;
    until_served(far, &there, &hosts[..1], nodes).await?;
    until_served(near, &here, &hosts[..1], &near_as).await?;
    until_status(
        a,
        &["host-down", &format!("host {}: port {PORT}/TCP", hosts[1])],
    )
    .await?;

    let begun = Instant::now();
    a.power_off_node(1).await?;
    until_served(far, &there, &hosts[..1], &nodes[..1]).await?;
    promise::check(
        "a dead node leaves",
        promise::ms(begun.elapsed()),
        NODE_GONE_MS_MAX,
    )?;

    // The kernel forwards without the agent.
    lab.cluster_mut(0)
        .node_mut(0)
        .stop_agent(Signal::SIGKILL)
        .await?;
    until_served(far, &there, &hosts[..1], &nodes[..1]).await?;
    lab.cluster_mut(0).node_mut(0).start_agent().await?;

    // The end of the export leaves neither a table nor a connection's NAT.
    let a = lab.cluster(0);
    let mut idle = Idle::to(
        || {
            let mut tool = far();
            tool.args(["idle", "--to", &there]);
            tool
        },
        &format!("{}/{}", hosts[0], nodes[0]),
    )
    .await;
    let flows = || async {
        let mut list = a.node(0).command(Path::new("cat"));
        let all = String::from_utf8(run(list.arg("/proc/net/nf_conntrack")).await?.stdout)?;
        let is_carried =
            |flow: &&str| flow.contains("ESTABLISHED") && flow.contains(&format!("sport={PORT}"));
        anyhow::Ok(all.lines().filter(is_carried).count())
    };
    ensure!(
        flows().await? > 0,
        "the node tracks no connection to the host"
    );
    a.run_cli(&["delete", "service", "shop/db"]).await?;
    until("the node forgets the export", || async {
        let tables = run(a.node(0).command(Path::new("nft")).args(["list", "tables"])).await?;
        let has_table = String::from_utf8(tables.stdout)?.contains("clustermesh_hosts");
        Ok((!has_table && flows().await? == 0).then_some(()))
    })
    .await?;
    idle.tool.kill().await.context("the idle client")?;
    nothing_in_clear(taps).await
}

#[tokio::test(flavor = "multi_thread")]
async fn exported_hosts_serve_another_cluster_and_fail_over() -> Result<()> {
    Lab::within(config()?, async |lab| exports(lab, true).await).await
}

#[tokio::test(flavor = "multi_thread")]
async fn exported_hosts_serve_a_relayed_cluster_with_the_same_pod_range() -> Result<()> {
    let config = LabConfig {
        same_pod_range: true,
        ..config()?
    };
    Lab::within(config, async |lab| {
        for place in 0..2 {
            lab.cluster_mut(place).set_server_edit(|config| {
                config.replace("allow_overlap", "relay = true\nallow_overlap")
            });
        }
        exports(lab, true).await
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn exported_hosts_serve_with_direct_routing_and_without_encryption() -> Result<()> {
    let config = LabConfig {
        routing_mode: RoutingMode::Direct,
        encryption: "",
        ..config()?
    };
    Lab::within(config, async |lab| exports(lab, false).await).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_released_peer_uses_hosts_without_an_agent() -> Result<()> {
    let earlier = tempfile::tempdir()?;
    older::lab_programs(earlier.path()).await?;
    let config = LabConfig {
        binaries: earlier.path().to_owned(),
        ..config()?
    };
    Lab::within(config, async |lab| {
        lab.cluster_mut(0).set_programs(&binaries_folder()?);
        exports(lab, false).await
    })
    .await
}

//! Clusters whose nodes have no agent. Connectors carry their exports and imports, with the capabilities that the chart gives them.

use std::collections::BTreeSet;
use std::path::Path;

use clustermesh_client::JoinToken;
use clustermesh_integration::lab::capture::{Capture, PODS_IN_CLEAR};
use clustermesh_integration::lab::cluster::Cluster;
use clustermesh_integration::lab::host::{ip_batch, run};
use clustermesh_integration::lab::machine::Machine;
use clustermesh_integration::lab::node::Node;
use clustermesh_integration::lab::process::Process;
use clustermesh_integration::lab::{Lab, LabConfig};
use clustermesh_integration::scenario::encrypted::nothing_in_clear;
use clustermesh_integration::scenario::{NAMESPACE, until, workload};
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use tokio::process::Command;

use crate::network::failover::resets::{Idle, only_these_end};

/// The ClusterIP of the exported Service, and that of the import.
const EXPORTED: &str = "10.96.0.7";
const IMPORTED: &str = "10.96.0.9";
/// The connectors' ports for them.
const EXPORT_PORT: u16 = 20_001;
const IMPORT_PORT: u16 = 20_002;
const DNS_PORT: u16 = 10_053;
/// A port of another program in a connector's pod.
const OTHER_PORT: u16 = 9_000;
const ATTEMPTS: u64 = 20;
/// A server that answers with its client's address.
pub const SERVE: [&str; 7] = ["serve", "--name", "{address}", "--tcp", "80", "--udp", "80"];

/// A pod's network: it forwards and filters as its node does, and its settings are read-only.
const POD: &str = "set -e; ln -s ../run /var/run
    sysctl -qw net.ipv4.ip_forward=1 net.ipv4.conf.default.rp_filter=1 net.ipv4.conf.eth0.rp_filter=1
    mount --bind /proc/sys /proc/sys; mount -o remount,bind,ro /proc/sys
    echo 'encryption.program = \"/lab/clustermesh-wireguard\"' > /run/settings.toml";

pub struct Connector {
    pub machine: Machine,
    pub process: Process,
    pub name: String,
    pub address: String,
}

impl Connector {
    pub async fn start(cluster: &Cluster, place: usize) -> Self {
        let (node, name) = (cluster.node(place), format!("connector-{place}"));
        let machine = Machine::boot(node, &name).await.unwrap();
        machine.paste(POD).await.unwrap();
        let label = "clustermesh.io/connector=true";
        let create = ["vm", "token", "create", "-n", "mesh", "--labels", label];
        let line = cluster.run_cli(&create).await.unwrap();
        let mut words = line.split([' ', ')', '\'', '\n']);
        let token = words.find(|word| word.parse::<JoinToken>().is_ok());
        std::fs::write(machine.root().join("run/token"), token.unwrap()).unwrap();
        let ca = cluster.authority().unwrap().join("ca.crt");
        std::fs::copy(ca, machine.root().join("run/ca.crt")).unwrap();
        let line = format!(
            "--no-new-privs --bounding-set -all,+net_admin,+net_raw /lab/clustermesh-vm connector --server {}:2381 \
             --ca /run/ca.crt --token /run/token --settings /run/settings.toml --name {name}",
            cluster.replica(0).address()
        );
        let mut command = machine.command("setpriv");
        command.args(line.split(' '));
        let log = node.folder().join("connector.log");
        Self {
            process: Process::start(&name, &mut command, &log).unwrap(),
            address: node.underlay_addresses().0,
            name,
            machine,
        }
    }

    /// The endpoint to which the cluster's service proxy leads an import's ClusterIP.
    pub fn import(&self) -> String {
        format!("{}:{IMPORT_PORT}", self.address)
    }
}

/// A Service with the ports `t` and `u`, both at 80.
pub fn service(name: &str, annotations: Value, mut spec: Value, target: u16) -> String {
    let port = |name, protocol| json!({"name": name, "protocol": protocol, "port": 80, "targetPort": target});
    spec["ports"] = json!([port("t", "TCP"), port("u", "UDP")]);
    let mut metadata = json!({"namespace": NAMESPACE, "name": name, "annotations": annotations});
    metadata["annotations"]["service.cilium.io/global"] = "true".into();
    json!({"apiVersion": "clustermesh.io/v1", "kind": "Service", "metadata": metadata, "spec": spec}).to_string()
}

/// Exports a Service as the controller does. The node has its ClusterIP, and serves it.
pub async fn export(cluster: &Cluster, node: &Node, name: &str) -> Process {
    let own = format!("address add {EXPORTED}/32 dev eth0\n");
    ip_batch(Some(node.netns()), &own).await.unwrap();
    let route = format!("route add {EXPORTED} via {}\n", node.underlay_addresses().0);
    let router = Some(cluster.router_netns());
    ip_batch(router, &route).await.unwrap();
    // Its UDP socket answers from the source of this route.
    let id = cluster.id();
    let back = format!("route replace 172.30.{id}.0/24 dev eth0 src {EXPORTED}\n");
    ip_batch(Some(node.netns()), &back).await.unwrap();
    let spec = json!({"selector": {"clustermesh.io/connector": "true"}, "clusterIPs": [EXPORTED]});
    let manifest = service(name, json!({}), spec, EXPORT_PORT);
    cluster.apply(&manifest).await.unwrap();
    let (mut serve, log) = (node.traffic_command(), node.folder().join("serve.log"));
    serve.args(SERVE);
    Process::start_ready(name, &mut serve, &log).await.unwrap()
}

/// Imports a peer's Service as the controller does.
pub async fn import(cluster: &Cluster, name: &str, peer: &str) {
    let backends = json!({"service": name, "clusters": {peer: {"t": "t", "u": "u"}}});
    let annotations =
        json!({"clustermesh.io/import": backends.to_string(), "service.cilium.io/shared": "false"});
    let spec = json!({"selector": {"imported": "true"}, "clusterIPs": [IMPORTED]});
    let manifest = service(name, annotations, spec, IMPORT_PORT);
    cluster.apply(&manifest).await.unwrap();
}

async fn report(mut tool: Command, line: &str) -> anyhow::Result<Value> {
    let output = run(tool.args(line.split(' '))).await?;
    Ok(serde_json::from_slice(&output.stdout)?)
}

/// Waits until TCP and UDP work without a failure, and the server sees `count` clients. Returns their addresses.
pub async fn until_carried(tool: impl Fn() -> Command, to: &str, count: usize) -> BTreeSet<String> {
    until(&format!("{to} answers by {count}"), || async {
        let reached = report(tool(), &format!("reach --tcp {to} --udp {to}")).await?;
        anyhow::ensure!(reached == json!({"tcp": [to], "udp": [to]}), "{reached}");
        let probe = format!("probe --to {to} --attempts {ATTEMPTS} --timeout-ms 1000");
        let counts = report(tool(), &probe).await?;
        let seen = counts["by_name"].as_object().into_iter().flatten();
        let seen: BTreeSet<String> = seen.map(|(client, _)| client.clone()).collect();
        anyhow::ensure!(counts["ok"] == ATTEMPTS && seen.len() == count, "{counts}");
        Ok(Some(seen))
    })
    .await
    .unwrap()
}

/// Two clusters of so many bare machines. If `is_relayed`, they have the same pod range and use the relay.
async fn bare_clusters(nodes: usize, is_relayed: bool) -> Lab {
    let config = LabConfig {
        nodes_per_cluster: nodes,
        agents_per_cluster: 0,
        encryption: "mode = \"inter-cluster\"",
        same_pod_range: is_relayed,
        ..LabConfig::two_by_two().unwrap()
    };
    let mut lab = Lab::build(config).await.unwrap();
    for place in 0..2 {
        lab.cluster_mut(place).set_server_edit(|config| {
            config.replace("allow_overlap", "relay = true\nallow_overlap")
        });
    }
    lab.start().await.unwrap();
    lab
}

async fn taps(lab: &Lab) -> Vec<Capture> {
    // The last two are the shared pod range, and the addresses that stand for those of a peer.
    let filter = format!("{PODS_IN_CLEAR} or net 10.50.0.0/16 or net 240.0.0.0/4");
    Capture::everywhere(lab, &filter).await.unwrap()
}

/// Cluster `a` has two connectors and an application's machine. Cluster `b` has an agent.
async fn exports_imports_and_fails_over(is_relayed: bool) {
    let mut lab = bare_clusters(3, is_relayed).await;
    lab.cluster_mut(0).open_enrolment().await.unwrap();
    lab.cluster_mut(1).node_mut(0).start_agent().await.unwrap();
    let (a, b, taps) = (lab.cluster(0), lab.cluster(1), taps(&lab).await);
    let (first, second) = (Connector::start(a, 0).await, Connector::start(a, 1).await);
    let _cart = export(a, a.node(2), "cart").await;
    import(a, "db", "b").await;
    b.apply(&workload("db-0", "db")).await.unwrap();
    for name in ["cart", "db"] {
        let manifest = service(name, json!({}), json!({"selector": {"app": name}}), 80);
        b.apply(&manifest).await.unwrap();
    }
    let pod = b.node(0).add_pod(NAMESPACE, "db-0").await.unwrap();
    let _db = pod.start("serve", &SERVE).await.unwrap();
    let (local, remote) = (|| a.node(2).traffic_command(), || pod.traffic_command());

    let cart = b.service_address(NAMESPACE, "cart", false).await.unwrap();
    let cart = format!("{cart}:80");
    let both = BTreeSet::from([first.address.clone(), second.address.clone()]);
    assert_eq!(until_carried(remote, &cart, 2).await, both);
    until_carried(local, &first.import(), 1).await;
    let in_mesh = until_carried(local, &second.import(), 1).await;
    for by in ["connected", "tcp"] {
        let (at, name) = (
            &first.address,
            format!("db.{NAMESPACE}.svc.clusterset.local"),
        );
        let lookup = format!("lookup --to {at}:{DNS_PORT} --name {name} --by {by}");
        let found = report(local(), &lookup).await.unwrap();
        assert_eq!(found[0]["addresses"], json!([IMPORTED]), "{found}");
    }

    // The peer reaches the export and nothing else, although the cluster itself reaches the other ports.
    let _other = second.machine.serve(OTHER_PORT).unwrap();
    let other = format!("probe --to {}:{OTHER_PORT} --until-success", second.address);
    report(local(), &other).await.unwrap();
    let in_mesh = in_mesh.first().unwrap();
    let exported = format!("{in_mesh}:{EXPORT_PORT}");
    until_carried(remote, &exported, 1).await;
    let others = [IMPORT_PORT, OTHER_PORT]
        .map(|port| format!("--tcp {in_mesh}:{port} --udp {in_mesh}:{port}"));
    let reached = report(remote(), &format!("reach {}", others.join(" "))).await;
    assert_eq!(reached.unwrap(), json!({"tcp": [], "udp": []}));

    let probe = ["probe", "--to", &cart, "--timeout-ms", "3000"];
    let probe = pod.start("probe", &probe).await.unwrap();
    first.machine.kill().await.unwrap();
    let left = until_carried(remote, &cart, 1).await;
    assert_eq!(left, BTreeSet::from([second.address.clone()]));
    until_carried(local, &second.import(), 1).await;
    eprintln!("across the loss: {}", probe.finish().await.unwrap());

    // A Service that is no longer exported loses its port.
    let delete = ["delete", "service", &format!("{NAMESPACE}/cart")];
    a.run_cli(&delete).await.unwrap();
    until("the port is closed", || async {
        let reach = format!("reach --tcp {exported} --udp {exported}");
        let reached = report(remote(), &reach).await?;
        Ok((reached == json!({"tcp": [], "udp": []})).then_some(()))
    })
    .await
    .unwrap();

    let log = second.process.log_tail();
    let ended = second.process.stop(Signal::SIGTERM).await.unwrap();
    assert!(ended.success(), "{log}");
    let members = a.machines().await.unwrap();
    let has_left = |of: &Value| of["name"] == "connector-1" && of["state"] == "revoked";
    assert!(members.iter().any(has_left), "{members:?}");
    // A capture ends with a packet of its node.
    let mut revive = a.node(0).command(Path::new("ip"));
    run(revive.args(["link", "set", "eth0", "up"]))
        .await
        .unwrap();
    nothing_in_clear(taps).await.unwrap();
    assert_eq!(lab.remove().await, Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread")]
async fn connectors_export_import_and_fail_over() {
    exports_imports_and_fails_over(false).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn with_the_peers_pod_range_connectors_export_import_and_fail_over() {
    exports_imports_and_fails_over(true).await;
}

/// Behind Cilium's tunnel, a pod's device has an MTU of 1,500 and its default route one of 1,450.
#[tokio::test(flavor = "multi_thread")]
async fn a_connector_heeds_the_mtu_of_its_route() {
    let mut lab = bare_clusters(1, false).await;
    lab.cluster_mut(0).open_enrolment().await.unwrap();
    let a = lab.cluster(0);
    let mut narrow = a.node(0).command(Path::new("sh"));
    let line = "ip route change $(ip route show default) mtu 1450";
    run(narrow.args(["-c", line])).await.unwrap();
    let connector = Connector::start(a, 0).await;
    until("encrypted packets fit the route", || async {
        let shown = report(connector.machine.command("ip"), "-json link show cm_wg0").await?;
        anyhow::ensure!(shown[0]["mtu"] == 1376, "{shown}");
        Ok(Some(()))
    })
    .await
    .unwrap();
    drop(connector);
    assert_eq!(lab.remove().await, Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_connector_reports_a_host_policy_that_selects_it() {
    let mut lab = bare_clusters(1, false).await;
    lab.cluster_mut(0).open_enrolment().await.unwrap();
    let a = lab.cluster(0);
    let connector = Connector::start(a, 0).await;
    let policy = "{apiVersion: cilium.io/v2, kind: CiliumClusterwideNetworkPolicy, metadata: {name: closed-hosts},
        spec: {nodeSelector: {}, ingress: [{fromEntities: [cluster]}]}}";
    a.apply(policy).await.unwrap();
    until("the status names the policy", || async {
        let said = String::from_utf8(a.try_cli(&["status"]).await?.stdout)?;
        let is_named = said.contains("closed-hosts") && said.contains("selects this connector");
        anyhow::ensure!(is_named, "{said}");
        Ok(Some(()))
    })
    .await
    .unwrap();
    drop(connector);
    assert_eq!(lab.remove().await, Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_connector_resets_the_connections_of_an_import_to_a_dead_node() {
    let mut lab = bare_clusters(2, false).await;
    lab.cluster_mut(0).open_enrolment().await.unwrap();
    for place in 0..2 {
        let node = lab.cluster_mut(1).node_mut(place);
        node.start_agent().await.unwrap();
    }
    let (a, b) = (lab.cluster(0), lab.cluster(1));
    let connector = Connector::start(a, 0).await;
    import(a, "db", "b").await;
    let manifest = service("db", json!({}), json!({"selector": {"app": "db"}}), 80);
    b.apply(&manifest).await.unwrap();
    let idle = || {
        let mut command = a.node(1).traffic_command();
        command.args(["idle", "--to", &connector.import()]);
        command
    };
    let mut backends = Vec::new();
    for (place, name) in ["db-0", "db-1"].into_iter().enumerate() {
        b.apply(&workload(name, "db")).await.unwrap();
        let pod = b.node(place).add_pod(NAMESPACE, name).await.unwrap();
        let serve = ["serve", "--name", name, "--tcp", "80"];
        backends.push((pod.start("serve", &serve).await.unwrap(), pod));
    }
    let (kept, lost) = (Idle::to(idle, "db-0").await, Idle::to(idle, "db-1").await);
    only_these_end(b, &mut [lost], &mut [kept]).await;
    drop((backends, connector));
    assert_eq!(lab.remove().await, Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread")]
async fn two_clusters_without_agents_reach_each_other_through_the_relay() {
    let mut lab = bare_clusters(2, true).await;
    for place in 0..2 {
        lab.cluster_mut(place).open_enrolment().await.unwrap();
    }
    let (a, b, taps) = (lab.cluster(0), lab.cluster(1), taps(&lab).await);
    let (of_a, of_b) = (Connector::start(a, 0).await, Connector::start(b, 0).await);
    let _cart = export(a, a.node(1), "cart").await;
    import(b, "cart", "a").await;
    let seen = until_carried(|| b.node(1).traffic_command(), &of_b.import(), 1).await;
    assert_eq!(seen, BTreeSet::from([of_a.address.clone()]));

    let shared = lab
        .cluster_mut(0)
        .set_agent_settings("encryption.port = 51999\n");
    shared.await.unwrap();
    until("the connector follows the shared settings", || async {
        of_a.machine.paste("ss -uln | grep :51999").await.map(Some)
    })
    .await
    .unwrap();
    until_carried(
        || lab.cluster(1).node(1).traffic_command(),
        &of_b.import(),
        1,
    )
    .await;
    nothing_in_clear(taps).await.unwrap();
    assert_eq!(lab.remove().await, Vec::<String>::new());
}

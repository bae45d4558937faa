//! Egress gateways, judged by an outside host: the addresses from which pods arrive there. No other address may ever
//! appear.

mod log;
mod machines;
mod shared;
pub mod upgrade;
mod ways;

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use clustermesh_integration::lab::cluster::Cluster;
use clustermesh_integration::lab::host::{command_in, ip_batch, run};
use clustermesh_integration::lab::node::Node;
use clustermesh_integration::lab::pod::Pod;
use clustermesh_integration::lab::process::Process;
use clustermesh_integration::lab::{Lab, LabConfig, RoutingMode};
use clustermesh_integration::promise;
use clustermesh_integration::scenario::outside::{self, ADDRESSES, NETWORKS, PORT, server};
use clustermesh_integration::scenario::{NAMESPACE, WAIT_MS, until, workload};
use clustermesh_integration::traffic::dial::{Outcomes, now_ms};
use nix::sys::signal::Signal;
use serde_json::Value;

use self::log::until_programs_translate;

/// Time between two new connections of a client.
const DIAL_EVERY_MS: &str = "20";
/// Enough for two retransmissions of a SYN: the first after one second, the next after two more.
const PATIENT_MS: &str = "8000";
/// Too short for a retransmission of a SYN.
const HASTY_MS: &str = "900";
/// A client that gives up soon fails for less time than this when a gateway dies.
const MISSED_MS_MAX: u64 = 4_000;
/// How long clients are watched after an event.
const WATCHED: Duration = Duration::from_secs(5);
/// A connection without an answer for this long was dropped.
const DROPPED_MS: &str = "300";

/// Pods with `app=billing` leave by these gateways, each `CLUSTER/NODE`.
fn policy(gateways: &[&str]) -> String {
    let gateways: String = gateways
        .iter()
        .filter_map(|gateway| gateway.split_once('/'))
        .map(|(cluster, node)| format!("  - {{cluster: {cluster}, node: {node}}}\n"))
        .collect();
    format!(
        "apiVersion: clustermesh.io/v1\nkind: EgressGatewayPolicy\nmetadata: {{name: billing, namespace: {NAMESPACE}}}\n\
         spec:\n  podSelector: {{matchLabels: {{app: billing}}}}\n  destinationCIDRs: [{}]\n  gateways:\n{gateways}",
        NETWORKS.map(|network| format!("\"{network}\"")).join(", ")
    )
}

/// A pod of every app on the first node of the first cluster, and the outside hosts.
struct World {
    lab: Lab,
    billing: Pod,
    other: Pod,
    _outside: Vec<Process>,
}

impl World {
    async fn open(config: LabConfig) -> Self {
        Self::within(Lab::running(config).await.unwrap()).await
    }

    async fn within(lab: Lab) -> Self {
        let is_routed = lab.config().routing_mode == RoutingMode::Direct;
        let mut outside = Vec::new();
        for cluster in lab.clusters() {
            if is_routed {
                cluster.route_to_pods().await.unwrap();
            }
            outside.push(outside::open(&lab, cluster).await.unwrap());
        }
        let home = lab.cluster(0);
        let manifests = workload("billing", "billing") + &workload("other", "other");
        home.apply(&manifests).await.unwrap();
        let billing = home.node(0).add_pod(NAMESPACE, "billing").await.unwrap();
        let other = home.node(0).add_pod(NAMESPACE, "other").await.unwrap();
        Self {
            lab,
            billing,
            other,
            _outside: outside,
        }
    }

    async fn apply(&self, manifest: &str) {
        for cluster in self.lab.clusters() {
            cluster.apply(manifest).await.unwrap();
        }
        for cluster in self.lab.clusters() {
            cluster.wait_converged().await.unwrap();
        }
    }

    async fn remove(self) {
        drop((self.billing, self.other, self._outside));
        assert_eq!(self.lab.remove().await, Vec::<String>::new());
    }
}

/// The addresses from which the pod arrives at the outside host; empty if it does not arrive.
async fn arrives_as(pod: &Pod, v6: bool) -> BTreeSet<String> {
    arrives_at(pod, &server(v6)).await
}

/// The same for another address that leads to the host.
async fn arrives_at(pod: &Pod, to: &str) -> BTreeSet<String> {
    let probe = [
        "probe",
        "--to",
        to,
        "--attempts",
        "5",
        "--timeout-ms",
        DROPPED_MS,
    ];
    sources(&pod.traffic(&probe).await.unwrap())
}

/// The same for a pod that must arrive, however long it takes.
async fn must_arrive_at(pod: &Pod, to: &str) -> BTreeSet<String> {
    let probe = ["probe", "--patient", "--to", to, "--attempts", "5"];
    sources(&pod.traffic(&probe).await.unwrap())
}

fn sources(report: &Value) -> BTreeSet<String> {
    let by_name = report["by_name"].as_object().cloned().unwrap_or_default();
    by_name.into_iter().map(|(address, _)| address).collect()
}

/// Waits until the pod arrives from the addresses of that node, in both families.
async fn until_arrives_as(pod: &Pod, node: &Node) {
    let (v4, v6) = node.underlay_addresses();
    let what = format!("{} arrives as {v4} and {v6}", pod.name());
    until(&what, || async {
        let seen = (arrives_as(pod, false).await, arrives_as(pod, true).await);
        let wanted = (BTreeSet::from([v4.clone()]), BTreeSet::from([v6.clone()]));
        Ok((seen == wanted).then_some(()))
    })
    .await
    .unwrap();
}

async fn dial(pod: &Pod, v6: bool, timeout_ms: &str) -> Process {
    let to = server(v6);
    let label = format!("dial-{v6}-{timeout_ms}");
    let arguments = [
        "dial",
        "--to",
        &to,
        "--every-ms",
        DIAL_EVERY_MS,
        "--timeout-ms",
        timeout_ms,
    ];
    pod.start(&label, &arguments).await.unwrap()
}

/// The results of a client, and the addresses from which its connections arrived.
async fn seen(dial: Process) -> (Outcomes, BTreeSet<String>) {
    let seen: Outcomes = serde_json::from_value(dial.finish().await.unwrap()).unwrap();
    let addresses = seen.outcomes.iter().filter_map(|o| o.answer.clone().ok());
    let addresses = addresses.collect();
    (seen, addresses)
}

#[tokio::test(flavor = "multi_thread")]
async fn selected_pods_leave_by_their_gateway_and_by_the_next_one_when_its_machine_dies() {
    let world = World::open(LabConfig::one_cluster(3).unwrap()).await;
    let home = world.lab.cluster(0);
    let [n1, n2, n3] = [0, 1, 2].map(|index| home.node(index));
    until_arrives_as(&world.billing, n1).await;
    world.apply(&policy(&["a/n2", "a/n3"])).await;
    until_arrives_as(&world.billing, n2).await;
    until_programs_translate(&world.billing, n2, &[false, true]).await;
    until_arrives_as(&world.other, n1).await;
    // A service with the outside host as its backend does not bypass the gateway.
    let service = format!(
        "apiVersion: clustermesh.io/v1\nkind: Service\nmetadata: {{name: bank, namespace: {NAMESPACE}}}\nspec:\n  \
         ports: [{{port: {PORT}}}]\n  endpoints:\n  - {{addresses: [{}], ports: [{{port: {PORT}}}]}}\n",
        ADDRESSES[0]
    );
    world.apply(&service).await;
    let services = home
        .run_cli(&["get", "services", "-o", "json"])
        .await
        .unwrap();
    let services: Value = serde_json::from_str(&services).unwrap();
    let mut services = services.as_array().unwrap().iter();
    let service = services.find(|service| service["name"] == "bank").unwrap();
    let address = service["addresses"][0].as_str().unwrap();
    let found = must_arrive_at(&world.billing, &format!("{address}:{PORT}")).await;
    assert_eq!(found, BTreeSet::from([n2.underlay_addresses().0]));
    // The gateway's machine dies under load.
    let dials = [
        dial(&world.billing, false, PATIENT_MS).await,
        dial(&world.billing, true, PATIENT_MS).await,
    ];
    let hasty = dial(&world.billing, false, HASTY_MS).await;
    tokio::time::sleep(Duration::from_secs(1)).await;
    let event_ms = now_ms();
    home.power_off_node(1).await.unwrap();
    let dead_ms = now_ms();
    tokio::time::sleep(WATCHED).await;
    until_arrives_as(&world.billing, n3).await;
    let address = |node: &Node, v6: bool| {
        let (v4_address, v6_address) = node.underlay_addresses();
        if v6 { v6_address } else { v4_address }
    };
    for (dial, v6) in dials.into_iter().zip([false, true]) {
        let (outcomes, addresses) = seen(dial).await;
        let [second, third] = [n2, n3].map(|node| address(node, v6));
        assert_eq!(addresses, BTreeSet::from([second, third]));
        // A connection that was under way through the gateway may fail.
        let failed: Vec<_> = outcomes
            .failed()
            .filter(|outcome| outcome.begun_ms > dead_ms)
            .filter(|outcome| !outcome.may_be_the_machines_fault())
            .collect();
        assert!(failed.is_empty(), "{failed:?}");
    }
    let (hasty, _) = seen(hasty).await;
    let missed_ms = hasty.last_failure_ms(event_ms).unwrap_or_default();
    promise::check("the next egress gateway serves", missed_ms, MISSED_MS_MAX).unwrap();
    let status = home
        .run_cli(&["egress", "status", "-o", "json"])
        .await
        .unwrap();
    let status: Value = serde_json::from_str(&status).unwrap();
    let states = [0, 1].map(|place| status[0]["gateways"][place]["state"].clone());
    assert_eq!(states, ["dead", "used"], "{status}");
    // Without any gateway all packets are dropped and counted.
    home.power_off_node(2).await.unwrap();
    until("what has no gateway is dropped", || async {
        assert!(
            arrives_as(&world.billing, false)
                .await
                .is_subset(&BTreeSet::from([address(n3, false)]))
        );
        Ok((n1.drops("no-egress-gateway").await? > 0).then_some(()))
    })
    .await
    .unwrap();
    assert_eq!(arrives_as(&world.billing, true).await, BTreeSet::new());
    until_arrives_as(&world.other, n1).await;
    let delete = ["delete", "egressgatewaypolicy", "shop/billing"];
    home.run_cli(&delete).await.unwrap();
    until_arrives_as(&world.billing, n1).await;
    world.remove().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn nothing_leaves_under_another_address_while_agents_are_away_and_pods_begin() {
    nothing_leaves_under_another_address(true).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn nothing_leaves_under_another_address_where_netfilter_translates_all() {
    nothing_leaves_under_another_address(false).await;
}

async fn nothing_leaves_under_another_address(fast_egress: bool) {
    let config = LabConfig {
        fast_egress,
        ..LabConfig::one_cluster(2).unwrap()
    };
    let mut world = World::open(config).await;
    world.apply(&policy(&["a/n2"])).await;
    until_arrives_as(&world.billing, world.lab.cluster(0).node(1)).await;
    if fast_egress {
        until_programs_translate(&world.billing, world.lab.cluster(0).node(1), &[false]).await;
    }
    let (gateway, _) = world.lab.cluster(0).node(1).underlay_addresses();
    let home = world.lab.cluster(0);
    let strays = outside::strays(&world.lab, home, home.node(1), &world.billing).await;
    assert_eq!(strays.unwrap(), Vec::<String>::new());
    let dial = dial(&world.billing, false, WAIT_MS).await;
    for index in [0, 1] {
        let node = world.lab.cluster_mut(0).node_mut(index);
        node.stop_agent(Signal::SIGKILL).await.unwrap();
        tokio::time::sleep(Duration::from_millis(500)).await;
        node.start_agent().await.unwrap();
    }
    let (outcomes, addresses) = seen(dial).await;
    assert_eq!(addresses, BTreeSet::from([gateway.clone()]));
    assert_eq!(outcomes.failed().count(), 0, "{outcomes:?}");
    // The policy applies to pods with new identities from their first packet on.
    let home = world.lab.cluster(0);
    for number in 0..5 {
        let name = format!("new-{number}");
        let manifest =
            workload(&name, "billing").replace("---", &format!("    part: p{number}\n---"));
        home.apply(&manifest).await.unwrap();
        let pod = home.node(0).add_pod(NAMESPACE, &name).await.unwrap();
        assert_eq!(
            must_arrive_at(&pod, &server(false)).await,
            BTreeSet::from([gateway.clone()]),
            "{name}"
        );
    }
    // The policy is deleted under load. A connection has the gateway's address or, without a policy, the node's.
    let dial = self::dial(&world.billing, false, PATIENT_MS).await;
    let delete = ["delete", "egressgatewaypolicy", "shop/billing"];
    home.run_cli(&delete).await.unwrap();
    until_arrives_as(&world.billing, home.node(0)).await;
    let (_, addresses) = seen(dial).await;
    let own = home.node(0).underlay_addresses().0;
    assert_eq!(addresses, BTreeSet::from([gateway, own]));
    world.remove().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_gateway_of_another_cluster_serves_pods_of_an_encrypted_mesh() {
    let world = World::open(LabConfig {
        encryption: "mode = \"all\"\nstrict = true",
        ..LabConfig::two_by_two().unwrap()
    })
    .await;
    // Each cluster decides which pods its gateways serve.
    let policy = policy(&["b/n2"]);
    let [a, b] = [0, 1].map(|index| world.lab.cluster(index));
    a.apply(&policy).await.unwrap();
    a.wait_converged().await.unwrap();
    assert_eq!(arrives_as(&world.billing, false).await, BTreeSet::new());
    b.apply(&policy).await.unwrap();
    until_programs_translate(&world.billing, b.node(1), &[false, true]).await;
    until_arrives_as(&world.billing, b.node(1)).await;
    until_arrives_as(&world.other, a.node(0)).await;
    world.remove().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn packets_leave_under_the_address_that_the_policy_gives_which_the_gateway_takes() {
    const GIVEN: &str = "172.30.1.200";
    let world = World::open(LabConfig::one_cluster(2).unwrap()).await;
    let home = world.lab.cluster(0);
    let manifest = policy(&["a/n2"])
        .replace("node: n2}", &format!("node: n2, addresses: [{GIVEN}]}}"))
        .replace(NETWORKS[1], "198.51.100.0/24");
    world.apply(&manifest).await;
    until("the pod arrives under the given address", || async {
        let seen = arrives_as(&world.billing, false).await;
        assert!(seen.iter().all(|seen| seen == GIVEN), "{seen:?}");
        Ok((!seen.is_empty()).then_some(()))
    })
    .await
    .unwrap();
    // Only these pods use the address, not the node. After the policy is deleted, nothing of it is left.
    until_arrives_as(&world.other, home.node(0)).await;
    let delete = ["delete", "egressgatewaypolicy", "shop/billing"];
    home.run_cli(&delete).await.unwrap();
    until("the address is given up", || async {
        let mut command = home.node(1).command(Path::new("ip"));
        let output = run(command.args(["address", "show"])).await?;
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        Ok((!text.contains(GIVEN)).then_some(()))
    })
    .await
    .unwrap();
    world.remove().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn gateways_serve_pods_that_are_routed_without_a_tunnel() {
    let world = World::open(LabConfig {
        routing_mode: RoutingMode::Direct,
        ..LabConfig::one_cluster(2).unwrap()
    })
    .await;
    world.apply(&policy(&["a/n2"])).await;
    until_arrives_as(&world.billing, world.lab.cluster(0).node(1)).await;
    until_programs_translate(&world.billing, world.lab.cluster(0).node(1), &[false, true]).await;
    // Clients in the destination networks get answers from the address that they called.
    let address = world.billing.address(false).unwrap();
    let serve = ["serve", "--name", "billing", "--tcp", "7001"];
    let served = world.billing.start("serve", &serve).await.unwrap();
    let home = world.lab.cluster(0);
    let via = home.node(0).underlay_addresses().0;
    let route = format!(
        "route replace {address}/32 via {via} src {}\n",
        ADDRESSES[0]
    );
    ip_batch(Some(home.router_netns()), &route).await.unwrap();
    let program = home.binaries().join("clustermesh-lab-traffic");
    let mut client = command_in(home.router_netns(), None, &program);
    let to = format!("{address}:7001");
    client.args(["probe", "--to", &to, "--attempts", "5"]);
    let report = run(&mut client).await.unwrap();
    let report: Value = serde_json::from_slice(&report.stdout).unwrap();
    assert_eq!(report["by_name"]["billing"], 5, "{report}");
    served.stop(Signal::SIGTERM).await.unwrap();
    // Messages of more than one segment, in both directions.
    let to = server(false);
    let stream = ["stream", "--to", &to, "--bytes", "60000"];
    let stream = world.billing.start("stream", &stream).await.unwrap();
    tokio::time::sleep(Duration::from_secs(1)).await;
    let report = stream.finish().await.unwrap();
    assert!(
        report["echoed"].as_u64().unwrap() > 0 && report["broken"] == false,
        "{report}"
    );
    world.remove().await;
}

/// State of a gateway of `shop/billing`, as `egress status` reports it.
async fn state(home: &Cluster, place: usize) -> Value {
    let status = ["egress", "status", "shop/billing", "-o", "json"];
    let status = home.run_cli(&status).await.unwrap();
    let status: Value = serde_json::from_str(&status).unwrap();
    status[0]["gateways"][place].clone()
}

#[tokio::test(flavor = "multi_thread")]
async fn connections_stay_where_they_are_translated_and_new_ones_find_the_best_gateway() {
    let world = World::open(LabConfig::one_cluster(3).unwrap()).await;
    let home = world.lab.cluster(0);
    let [n2, n3] = [1, 2].map(|index| home.node(index));
    world.apply(&policy(&["a/n2", "a/n3"])).await;
    until_arrives_as(&world.billing, n2).await;
    home.set_line_of(1, false).await.unwrap();
    until_programs_translate(&world.billing, n3, &[false]).await;
    until_arrives_as(&world.billing, n3).await;
    let to = server(false);
    let stream = ["stream", "--to", &to];
    let through_n3 = world.billing.start("through-n3", &stream).await.unwrap();
    home.set_line_of(1, true).await.unwrap();
    until_arrives_as(&world.billing, n2).await;
    let through_n2 = world.billing.start("through-n2", &stream).await.unwrap();
    tokio::time::sleep(Duration::from_secs(1)).await;
    // n2 is drained, because it will be switched off.
    n2.run_program(&["egress-drain"]).await.unwrap();
    until_arrives_as(&world.billing, n3).await;
    assert_eq!(state(home, 0).await["state"], "draining");
    let waited = n2.run_program(&["egress-drain", "--wait-seconds", "1"]);
    let refusal = format!("{:#}", waited.await.unwrap_err());
    assert!(refusal.contains("connections are left"), "{refusal}");
    for stream in [through_n2, through_n3] {
        let report = stream.finish().await.unwrap();
        let echoed = report["echoed"].as_u64().unwrap();
        assert!(echoed > 0 && report["broken"] == false, "{report}");
    }
    let waited = n2.run_program(&["egress-drain", "--wait-seconds", "150"]);
    assert!(waited.await.unwrap().contains("; 0 of this one are left"));
    n2.run_program(&["egress-drain", "--undo"]).await.unwrap();
    until_arrives_as(&world.billing, n2).await;
    // The gateway answers, but has no route to the outside any more.
    let routes = |verb: &str| NETWORKS.map(|to| format!("route {verb} unreachable {to}\n"));
    let netns = Some(n2.netns());
    ip_batch(netns, &routes("add").concat()).await.unwrap();
    until_arrives_as(&world.billing, n3).await;
    let found = state(home, 0).await;
    assert_eq!(found["state"], "unable", "{found}");
    assert!(found["fault"].as_str().unwrap().contains("no route"));
    ip_batch(netns, &routes("delete").concat()).await.unwrap();
    until_arrives_as(&world.billing, n2).await;
    // It has routes, but its packets are lost further on. Only a check shows that.
    let checks = format!("spec:\n  checks: [\"{to}\"]\n");
    world
        .apply(&policy(&["a/n2", "a/n3"]).replace("spec:\n", &checks))
        .await;
    let lose = format!(
        "table ip lose {{ chain in {{ type filter hook input priority 0; ip saddr {} tcp dport {PORT} drop; }}; }}",
        n2.underlay_addresses().0
    );
    for (rules, gateway) in [(lose.as_str(), n3), ("delete table ip lose", n2)] {
        let mut nft = command_in(home.router_netns(), None, Path::new("nft"));
        run(nft.arg(rules)).await.unwrap();
        until_arrives_as(&world.billing, gateway).await;
    }
    world.remove().await;
}

/// Waits until the pod arrives from this address.
async fn until_arrives_under(pod: &Pod, address: &str) {
    until(&format!("{} arrives as {address}", pod.name()), || async {
        let seen = arrives_as(pod, address.contains(':')).await;
        Ok((seen == BTreeSet::from([address.to_owned()])).then_some(()))
    })
    .await
    .unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn addresses_of_a_pool_stay_move_with_their_neighbours_knowledge_and_are_logged() {
    const OF_POOL: &str = "172.30.1.225";
    const TAKEN: &str = "172.30.1.230";
    let mut world = World::open(LabConfig::one_cluster(3).unwrap()).await;
    let pool = "apiVersion: clustermesh.io/v1\nkind: EgressIPPool\nmetadata: {name: bank}\n\
        spec: {cidrs: [172.30.1.224/28]}\n---\n";
    let only_v4 = |manifest: String| manifest.replace(NETWORKS[1], "198.51.100.0/24");
    let by_pool = only_v4(policy(&["a/n2"])).replace("node: n2}", "node: n2, pool: bank}");
    world.apply(&format!("{pool}{by_pool}")).await;
    until_arrives_under(&world.billing, OF_POOL).await;
    let gateway = world.lab.cluster_mut(0).node_mut(1);
    gateway.stop_agent(Signal::SIGKILL).await.unwrap();
    // The log gets the connections that began without the agent, too.
    let log = gateway.state_folder().join("egress-log/connections.json");
    std::fs::write(&log, "").unwrap();
    until_arrives_under(&world.billing, OF_POOL).await;
    gateway.start_agent().await.unwrap();
    let home = world.lab.cluster(0);
    until("the log says who had the address", || async {
        let text = std::fs::read_to_string(&log).unwrap_or_default();
        let mut lines = text
            .lines()
            .filter_map(|line| serde_json::from_str::<Value>(line).ok());
        let is_ours = |line: &Value| {
            line["address"] == OF_POOL
                && line["policy"] == "shop/billing"
                && line["pod"]["labels"]["app"] == "billing"
        };
        Ok(lines.any(|line| is_ours(&line)).then_some(()))
    })
    .await
    .unwrap();
    until_arrives_under(&world.billing, OF_POOL).await;
    // Another machine takes over the address. Its neighbours still know the first one.
    let given = |node: &str, address: &str| {
        let gateway = format!("a/{node}");
        let manifest = only_v4(policy(&[&gateway]));
        manifest.replace(
            &format!("node: {node}}}"),
            &format!("node: {node}, addresses: [{address}]}}"),
        )
    };
    world.apply(&given("n3", OF_POOL)).await;
    until_arrives_under(&world.billing, OF_POOL).await;
    // An address that another machine already uses is not taken.
    let line = format!("address add {TAKEN}/32 dev eth0\n");
    ip_batch(Some(home.node(0).netns()), &line).await.unwrap();
    world.apply(&given("n3", TAKEN)).await;
    until("the gateway says that the address is taken", || async {
        let fault = state(home, 0).await["fault"].to_string();
        Ok(fault.contains("another machine answers").then_some(()))
    })
    .await
    .unwrap();
    assert_eq!(arrives_as(&world.billing, false).await, BTreeSet::new());
    // Cilium's own policy, unchanged.
    let delete = ["delete", "egressgatewaypolicy", "shop/billing"];
    home.run_cli(&delete).await.unwrap();
    let selector = format!("{{app: billing, io.kubernetes.pod.namespace: {NAMESPACE}}}");
    let cilium = format!(
        "apiVersion: cilium.io/v2\nkind: CiliumEgressGatewayPolicy\nmetadata: {{name: bank}}\nspec:\n  selectors:\n  \
         - podSelector: {{matchLabels: {selector}}}\n  destinationCIDRs: [0.0.0.0/0]\n  egressGateway:\n    \
         nodeSelector: {{matchLabels: {{kubernetes.io/hostname: n2}}}}\n"
    );
    world.apply(&cilium).await;
    until_arrives_under(&world.billing, &home.node(1).underlay_addresses().0).await;
    assert!(!arrives_as(&world.other, false).await.is_empty());
    world.remove().await;
}

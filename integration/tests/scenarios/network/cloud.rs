//! Cloud addresses, with a mock of each provider. The lab's VPC delivers only what the mock has assigned, and checks sources.

use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use clustermesh_integration::lab::Lab;
use clustermesh_integration::lab::host::{command_in, ip_batch, netns_path, run};
use clustermesh_integration::lab::pod::Pod;
use clustermesh_integration::lab::process::Process;
use clustermesh_integration::lab::tap::in_netns;
use clustermesh_integration::scenario::announce::{backend, pool, until_reached, web};
use clustermesh_integration::scenario::cloud::{
    self, Delivery, Fault, Provider, Vpc, ZONE_PODS, until_whole,
};
use clustermesh_integration::scenario::encrypted::PORT;
use clustermesh_integration::scenario::{NAMESPACE, WAIT_SECONDS_MAX, until, workload};
use ipnetwork::IpNetwork;
use nix::sys::signal::Signal;
use serde_json::{Value, json};

/// The server's machine, which has no agent.
const HOST: &str = "172.30.1.2";

fn connect(netns: &str, to: SocketAddr) -> Result<TcpStream> {
    let connect = move || Ok(TcpStream::connect_timeout(&to, Duration::from_secs(1))?);
    in_netns(&netns_path(netns), connect).with_context(|| format!("from {netns} to {to}"))
}

/// Waits until a connection from `client` arrives at `address` in `server`, with this source.
async fn until_seen(client: &str, (server, address): (&str, &str), source: &str) -> Result<()> {
    let address: Ipv4Addr = address.parse()?;
    until(&format!("{address} sees {source}"), || async {
        let listener = in_netns(&netns_path(server), move || {
            Ok(TcpListener::bind((address, 0))?)
        })?;
        let _open = connect(client, listener.local_addr()?)?;
        let seen = listener.accept()?.1.ip().to_string();
        ensure!(seen == source, "it sees {seen}");
        Ok(Some(()))
    })
    .await
}

async fn nft(netns: &str, text: &str) -> Result<()> {
    run(command_in(netns, None, Path::new("nft")).arg(text))
        .await
        .map(drop)
}

/// All ends reach each other under their own addresses, while the VPC drops tunnel packets.
async fn all_reach(lab: &Lab, pods: &[&Pod]) -> Result<()> {
    let cluster = lab.cluster(0);
    let no_tunnel =
        "table ip vpc { chain f { type filter hook forward priority 0; udp dport 8472 drop; }; }";
    nft(cluster.router_netns(), no_tunnel).await?;
    let mut ends = vec![(cluster.server_netns(), HOST)];
    for pod in pods {
        ends.push((pod.netns(), pod.address(false)?));
    }
    for (client, source) in &ends {
        for server in ends.iter().filter(|(netns, _)| netns != client) {
            until_seen(client, *server, source).await?;
        }
    }
    let node = cluster.node(1);
    let of_node = (node.netns(), &*node.underlay_addresses().0);
    until_seen(pods[0].netns(), of_node, pods[0].address(false)?).await?;
    nft(cluster.router_netns(), "delete table ip vpc").await
}

async fn start(lab: &mut Lab, vpc: &Vpc) -> Result<Vec<(Pod, Process)>> {
    for index in 0..2 {
        vpc.add_node(lab, index);
    }
    let mut backends = Vec::new();
    for index in 0..2 {
        let node = lab.cluster_mut(0).node_mut(index);
        node.edit_config(|text| format!("kube_proxy_replacement = true\n{text}"));
        node.start_agent().await?;
    }
    for node in lab.cluster(0).nodes().iter().take(2) {
        until_whole(node).await?;
        backends.push(backend(lab.cluster(0), node).await?);
    }
    all_reach(lab, &[&backends[0].0, &backends[1].0]).await?;
    Ok(backends)
}

async fn floating_addresses_move(lab: &Lab, vpc: &Vpc, pod: &Pod) -> Result<()> {
    let cluster = lab.cluster(0);
    let [vip, egress] = [240, 241].map(|last| format!("{}.{last}", vpc.floating));
    for node in ["n1", "n2"] {
        let selector = format!("nodeSelector: {{matchLabels: {{kubernetes.io/hostname: {node}}}}}");
        let policy = format!(
            "apiVersion: clustermesh.io/v1\nkind: EgressGatewayPolicy\nmetadata: {{name: out, namespace: {NAMESPACE}}}\n\
             spec: {{destinationCIDRs: [{HOST}/32], addresses: [{egress}], gateways: [{{node: {node}}}]}}\n---\n"
        );
        let manifests =
            pool("vpc", &format!("addresses: [{vip}], {selector}")) + &web("") + &policy;
        cluster.apply(&manifests).await?;
        until(
            "the cloud delivers both addresses to their node",
            || async {
                let mut delivered = vpc.mock.delivered();
                delivered.retain(|one| one.prefix.to_string().starts_with(vpc.floating));
                ensure!(
                    delivered.len() == 2 && delivered.iter().all(|one| one.machine == node),
                    "{delivered:?}"
                );
                Ok(Some(()))
            },
        )
        .await?;
        until_reached(cluster, format!("{vip}:80").parse()?, WAIT_SECONDS_MAX).await?;
        until_seen(pod.netns(), (cluster.server_netns(), HOST), &egress).await?;
    }
    let policy = format!("{NAMESPACE}/out");
    cluster
        .run_cli(&["delete", "egressgatewaypolicy", &policy])
        .await?;
    cluster.wait_converged().await
}

/// Netfilter gives these packets the node's address after they have been routed.
async fn nat_uses_the_primary_interface(lab: &Lab, pod: &Pod) -> Result<()> {
    let (cluster, node) = (lab.cluster(0), lab.cluster(0).node(0));
    let (own, address) = (node.underlay_addresses().0, pod.address(false)?);
    let as_kube_proxy = format!(
        "table ip kube {{ chain ports {{ type nat hook prerouting priority -100; \
         ip daddr {own} tcp dport 30080 dnat to {address}:{PORT}; ip daddr 192.0.2.1 dnat to {HOST}; }}; }}"
    );
    nft(node.netns(), &as_kube_proxy).await?;
    let (host, node_port) = (cluster.server_netns(), format!("{own}:30080").parse()?);
    until("a NodePort answers", || async {
        connect(host, node_port).map(Some)
    })
    .await?;
    let listener = in_netns(&netns_path(host), || Ok(TcpListener::bind((HOST, 0))?))?;
    let service = SocketAddr::from(([192, 0, 2, 1], listener.local_addr()?.port()));
    let _open = until("a Service answers", || async {
        connect(pod.netns(), service).map(Some)
    })
    .await?;
    ensure!(listener.accept()?.1.ip().to_string() == own);
    Ok(())
}

async fn pods_start_without_cloud_and_server(lab: &mut Lab, vpc: &Vpc, old: &Pod) -> Result<()> {
    let cluster = lab.cluster_mut(0);
    cluster.apply(&workload("late", "other")).await?;
    cluster.wait_converged().await?;
    vpc.mock.set(Fault::Down, true);
    cluster.node_mut(1).stop_agent(Signal::SIGTERM).await?;
    cluster.node_mut(1).start_agent().await?;
    cluster.stop_server(Signal::SIGTERM).await?;
    let late = cluster.node(1).add_pod(NAMESPACE, "late").await?;
    until_seen(
        late.netns(),
        (cluster.server_netns(), HOST),
        late.address(false)?,
    )
    .await?;
    cluster.restart_server().await?;
    all_reach(lab, &[old, &late]).await
}

async fn cloud_nodes(lab: &Lab) -> Result<Vec<Value>> {
    let mut status = lab.cluster(0).status().await?;
    Ok(serde_json::from_value(status["cloudNodes"].take())?)
}

/// The cloud is down at first.
async fn a_node_joins_through_faults(lab: &mut Lab, vpc: &mut Vpc) -> Result<()> {
    vpc.add_node(lab, 2);
    vpc.until_event("n3", "CloudUnavailable").await?;
    vpc.mock.expire_credentials();
    vpc.mock.set(Fault::SubnetFull, true);
    vpc.mock.set(Fault::Down, false);
    let cluster = lab.cluster_mut(0);
    cluster.apply(&workload("third", "other")).await?;
    cluster
        .node_mut(2)
        .edit_config(|text| format!("session_ttl_seconds = 5\nmasquerade = \"on\"\n{text}"));
    cluster.node_mut(2).start_agent().await?;
    vpc.until_event("n3", "CloudSubnetFull").await?;
    let mut pod = cluster.node(2).prepare_pod(NAMESPACE, "third").await?;
    until("ADD says why it has no address", || async {
        let refusal = pod
            .call_cni("ADD", json!({}))
            .await?
            .err()
            .context("ADD works")?;
        ensure!(refusal.to_string().contains("add a subnet"), "{refusal}");
        Ok(Some(()))
    })
    .await?;
    let text = cluster.run_cli(&["status"]).await?;
    ensure!(text.contains("n3: Ready, 0 of 128 addresses"), "{text}");

    // The controller dies after a change of which it has no answer.
    let changes = vpc.mock.changes();
    vpc.mock.set(Fault::AnswersLost, true);
    vpc.mock.set(Fault::SubnetFull, false);
    until("a change", || async {
        Ok((vpc.mock.changes() > changes).then_some(()))
    })
    .await?;
    vpc.kill_controller().await?;
    vpc.mock.set(Fault::AnswersLost, false);
    vpc.mock.set(Fault::Throttled, true);
    vpc.start_controller(lab)?;
    vpc.until_event("n3", "CloudThrottled").await?;
    vpc.mock.set(Fault::Throttled, false);
    until_whole(lab.cluster(0).node(2)).await?;
    pod.attach().await?;
    let (cluster, node) = (lab.cluster(0), lab.cluster(0).node(2));
    until_seen(
        pod.netns(),
        (cluster.server_netns(), HOST),
        &node.underlay_addresses().0,
    )
    .await?;

    // As GCP's guest agent does.
    let local = format!(
        "route add local {} dev eth0 proto 66\n",
        node.pod_cidrs().await?[0]
    );
    ip_batch(Some(node.netns()), &local).await?;
    until("the agent notices", || async {
        let status = node.agent_status().await?.to_string();
        Ok(status.contains("for its own address").then_some(()))
    })
    .await?;
    ip_batch(Some(node.netns()), &local.replace("add", "delete")).await?;
    until_whole(node).await
}

async fn a_node_leaves(lab: &mut Lab, vpc: &Vpc) -> Result<()> {
    let has_addresses = || vpc.mock.delivered().iter().any(|one| one.machine == "n3");
    vpc.delete_node(lab.cluster(0).node(2));
    until("the node gives its addresses up", || async {
        let metrics = lab.cluster(0).node(2).metrics().await?;
        Ok(metrics
            .contains("clustermesh_node_cloud_addresses 0\n")
            .then_some(()))
    })
    .await?;
    ensure!(has_addresses(), "running pods have lost their addresses");
    let node = lab.cluster_mut(0).node_mut(2);
    node.stop_agent(Signal::SIGTERM).await?;
    node.cleanup().await?;
    let rules = run(node
        .command(Path::new("ip"))
        .args(["route", "show", "table", "all", "proto", "88"]))
    .await?;
    ensure!(
        rules.stdout.is_empty(),
        "{}",
        String::from_utf8_lossy(&rules.stdout)
    );
    until("its CloudNode is gone", || async {
        Ok((cloud_nodes(lab).await?.len() == 2).then_some(()))
    })
    .await?;
    ensure!(!has_addresses() && vpc.mock.interfaces("n3").len() == 1);
    Ok(())
}

/// The guide's steps before an uninstallation, and the way back.
async fn all_is_given_back(lab: &Lab, vpc: &Vpc) -> Result<()> {
    ensure!(vpc.mock.leftovers() > 0);
    vpc.label_for_release(true);
    until("no CloudNode is left", || async {
        Ok(cloud_nodes(lab).await?.is_empty().then_some(()))
    })
    .await?;
    ensure!(vpc.mock.leftovers() == 0, "{:?}", vpc.mock.delivered());
    let node = lab.cluster(0).node(0);
    until("new pods get no address", || async {
        let metrics = node.metrics().await?;
        Ok(metrics
            .contains("clustermesh_node_cloud_addresses 0\n")
            .then_some(()))
    })
    .await?;
    vpc.label_for_release(false);
    until_whole(node).await?;
    lab.cluster(0).apply(&workload("again", "other")).await?;
    let pod = node.add_pod(NAMESPACE, "again").await?;
    let host = (lab.cluster(0).server_netns(), HOST);
    until_seen(pod.netns(), host, pod.address(false)?).await
}

/// The controller relies on this where the winner of an address is in another subnet.
async fn the_loser_of_an_election_serves_the_address_too(lab: &Lab, vpc: &Vpc) -> Result<()> {
    let (cluster, vip) = (lab.cluster(0), format!("{}.240", vpc.floating));
    let manifests = pool("vpc", &format!("addresses: [{vip}]")) + &web("");
    cluster.apply(&manifests).await?;
    cluster.wait_converged().await?;
    let router = Some(cluster.router_netns());
    ip_batch(router, &format!("rule add to {vip} lookup 7\n")).await?;
    for node in cluster.nodes().iter().take(2) {
        let (name, address) = (node.name(), &node.underlay_addresses().0);
        let route = format!("route replace {vip} via {address} dev {name} onlink table 7\n");
        ip_batch(router, &route).await?;
        until_reached(cluster, format!("{vip}:80").parse()?, WAIT_SECONDS_MAX).await?;
    }
    ip_batch(router, &format!("rule delete to {vip} lookup 7\n")).await
}

async fn on_aws(lab: &mut Lab, vpc: &mut Vpc) -> Result<()> {
    let backends = start(lab, vpc).await?;
    let pod = &backends[0].0;
    ensure!(
        ZONE_PODS
            .parse::<IpNetwork>()?
            .contains(pod.address(false)?.parse()?)
    );
    ensure!(vpc.mock.interfaces("n1").len() == 3);
    // The VPC would have dropped the pod's packets on the primary interface.
    let by_primary = format!("route get {HOST} from {} iif n1\n", pod.address(false)?);
    let router = Some(lab.cluster(0).router_netns());
    ensure!(ip_batch(router, &by_primary).await.is_err());
    ip_batch(
        router,
        &format!("route get {HOST} from 172.30.1.11 iif n1\n"),
    )
    .await?;
    nat_uses_the_primary_interface(lab, pod).await?;
    floating_addresses_move(lab, vpc, pod).await?;
    the_loser_of_an_election_serves_the_address_too(lab, vpc).await?;
    pods_start_without_cloud_and_server(lab, vpc, pod).await
}

async fn with_faults(lab: &mut Lab, vpc: &mut Vpc) -> Result<()> {
    let _backends = start(lab, vpc).await?;
    vpc.mock.set(Fault::Down, true);
    a_node_joins_through_faults(lab, vpc).await?;
    a_node_leaves(lab, vpc).await?;
    all_is_given_back(lab, vpc).await
}

async fn briefly(lab: &mut Lab, vpc: &mut Vpc) -> Result<()> {
    let backends = start(lab, vpc).await?;
    floating_addresses_move(lab, vpc, &backends[0].0).await?;
    all_is_given_back(lab, vpc).await
}

async fn within(
    provider: Provider,
    delivery: Delivery,
    body: impl AsyncFnOnce(&mut Lab, &mut Vpc) -> Result<()>,
) {
    let scenario = async |lab: &mut Lab| {
        let mut vpc = Vpc::start(lab, provider, delivery).await?;
        let outcome = body(lab, &mut vpc).await;
        if outcome.is_err() {
            let cluster = lab.cluster(0);
            for netns in [cluster.router_netns(), cluster.node(0).netns()] {
                let mut shell = command_in(netns, None, Path::new("sh"));
                let shown =
                    run(shell.args(["-c", "ip rule; ip -4 route show table all; ip -4 neighbour"]))
                        .await?;
                eprintln!("{netns}:\n{}", String::from_utf8_lossy(&shown.stdout));
            }
        }
        outcome.with_context(|| format!("the controller: {}", vpc.log_tail()))
    };
    Lab::within(cloud::config(3).unwrap(), scenario)
        .await
        .unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pods_have_addresses_of_enis_and_floating_addresses_move() {
    within(Provider::Aws, Delivery::Interfaces, on_aws).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_joins_and_leaves_through_faults_of_cloud_and_controller() {
    within(Provider::Aws, Delivery::Interfaces, with_faults).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_same_by_alias_ranges_of_gcp() {
    within(Provider::Gcp, Delivery::Interfaces, briefly).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_same_by_secondary_addresses_of_azure() {
    within(Provider::Azure, Delivery::Interfaces, briefly).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_same_by_routes() {
    within(Provider::Aws, Delivery::Routes, briefly).await;
}

//! Pods and hosts outside the mesh.

use std::net::{IpAddr, SocketAddr};
use std::path::Path;

use clustermesh_integration::lab::host::{command_in, ip_batch, run};
use clustermesh_integration::lab::node::Node;
use clustermesh_integration::lab::pod::Pod;
use clustermesh_integration::lab::process::Process;
use clustermesh_integration::lab::{Lab, LabConfig, RoutingMode};
use clustermesh_integration::scenario::encrypted::{PORT, serve};
use clustermesh_integration::scenario::{NAMESPACE, until, workload};
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use tokio::process::Command;

const WORLD: [&str; 2] = ["203.0.113.1", "2001:db8:ffff::1"];
/// Virtual addresses that other software than the agent translates.
const VIRTUAL: [&str; 2] = ["10.101.99.99", "fd60:1::9999"];
/// A port of the node that is forwarded to a pod.
const HOST_PORT: u16 = 30_080;

/// One cluster with an outside network. The pods `client` and `near` are on its first node, `far` on its second.
async fn lab_with_world(routing_mode: RoutingMode) -> (Lab, [Pod; 3], Vec<Process>) {
    let config = LabConfig {
        routing_mode,
        ..LabConfig::one_cluster(2).unwrap()
    };
    let lab = Lab::running(config).await.unwrap();
    let cluster = lab.cluster(0);
    let world = WORLD.map(|address| format!("address add {address} dev lo\n"));
    ip_batch(Some(cluster.router_netns()), &world.concat())
        .await
        .unwrap();
    as_in_a_cloud(cluster.node(0)).await;
    let mut pods = Vec::new();
    let mut servers = Vec::new();
    for (node, name) in [(0, "client"), (0, "near"), (1, "far")] {
        cluster.apply(&workload(name, name)).await.unwrap();
        let pod = cluster.node(node).add_pod(NAMESPACE, name).await.unwrap();
        servers.push(serve(&pod, "serve").await.unwrap());
        pods.push(pod);
    }
    (lab, pods.try_into().unwrap(), servers)
}

/// Adds rules as on nodes in a cloud. kube-proxy drops packets of a connection if it has seen one direction only.
/// Some clouds choose routes by a packet's source.
async fn as_in_a_cloud(node: &Node) {
    nft(
        node,
        "table inet forwarding { chain forward { type filter hook forward priority 0; ct state invalid drop; }; }",
    )
    .await;
    let (v4, v6) = node.underlay_addresses();
    for (family, own, gateway) in [("-4", v4, "172.30.1.1"), ("-6", v6, "fd30:1::1")] {
        for line in [
            format!("rule add from {own} lookup 77 priority 10001"),
            format!("route add default via {gateway} dev eth0 table 77"),
        ] {
            let mut command = node.command(Path::new("ip"));
            command.arg(family).args(line.split(' '));
            run(&mut command).await.unwrap();
        }
    }
}

async fn nft(node: &Node, rules: &str) {
    run(node.command(Path::new("nft")).arg(rules))
        .await
        .unwrap();
}

async fn reaches_world(pod: &Pod) -> anyhow::Result<()> {
    for address in WORLD {
        pod.ping(address).await?;
    }
    Ok(())
}

async fn until_world_is_reached(pod: &Pod) {
    until("the world answers", || async {
        Ok(reaches_world(pod).await.ok())
    })
    .await
    .unwrap();
}

/// Makes the node forward the virtual addresses and its own port to a pod, as kube-proxy does.
async fn lead_to(node: &Node, pod: &Pod) {
    let mut rules =
        "add table inet proxy; delete table inet proxy; table inet proxy { chain services { \
                     type nat hook prerouting priority -100; "
            .to_owned();
    for (virtual_address, v6) in VIRTUAL.into_iter().zip([false, true]) {
        let family = if v6 { "ip6" } else { "ip" };
        let ip: IpAddr = pod.address(v6).unwrap().parse().unwrap();
        let to = SocketAddr::new(ip, PORT);
        rules += &format!("{family} daddr {virtual_address} tcp dport 80 dnat {family} to {to}; ");
        rules += &format!(
            "meta nfproto ipv{} tcp dport {HOST_PORT} dnat {family} to {to}; ",
            if v6 { 6 } else { 4 }
        );
    }
    nft(node, &(rules + "}\n}")).await;
}

/// A host sends to pods of another node from the address of `cm_host`. A machine with strict reverse path checks does
/// not answer neighbour requests from that address.
async fn neighbours_are_found(lab: &Lab, near: &Pod) {
    let node = lab.cluster(0).node(1);
    ip_batch(Some(node.netns()), "neigh flush dev eth0\n")
        .await
        .unwrap();
    let mut ping = node.command(Path::new("ping"));
    run(ping.args(["-c", "1", "-W", "2", near.address(false).unwrap()]))
        .await
        .unwrap();
}

async fn connects(pod: &Pod, address: &str, port: u16) {
    let to = SocketAddr::new(address.parse().unwrap(), port).to_string();
    let arguments = ["probe", "--to", &to, "--attempts", "5"];
    let report = pod.traffic(&arguments).await.unwrap();
    assert_eq!(report["ok"], 5, "{} to {to}: {report}", pod.name());
}

/// As [`connects`], from a machine. Waits until others know the service.
async fn machine_connects(netns: &str, binaries: &Path, address: &str, port: u16) {
    let to = SocketAddr::new(address.parse().unwrap(), port).to_string();
    let what = format!("{netns} reaches {to}");
    until(&what, || async {
        let mut command = command_in(netns, None, &binaries.join("clustermesh-lab-traffic"));
        command.args(["probe", "--attempts", "5", "--to", &to]);
        let output = run(&mut command).await?;
        let report = String::from_utf8_lossy(&output.stdout).into_owned();
        Ok(report.contains("\"ok\":5").then_some(()))
    })
    .await
    .unwrap();
}

/// The first node forwards packets for services and for its own port to pods here and on the other node.
async fn services_are_reached(lab: &Lab, [client, near, far]: &[Pod; 3]) {
    let node = lab.cluster(0).node(0);
    let (v4, v6) = node.underlay_addresses();
    for backend in [near, far] {
        lead_to(node, backend).await;
        for address in VIRTUAL {
            connects(client, address, 80).await;
        }
    }
    lead_to(node, near).await;
    let other = lab.cluster(0).node(1);
    for address in [&v4, &v6] {
        connects(far, address, HOST_PORT).await;
        machine_connects(other.netns(), node.binaries(), address, HOST_PORT).await;
    }
    for pod in [client, far] {
        until("the node answers pods that it has learnt of", || async {
            pod.ping(&v4).await?;
            pod.ping(&v6).await?;
            Ok(Some(()))
        })
        .await
        .unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn pods_speak_to_a_world_that_knows_no_way_to_them_with_the_nodes_address() {
    let (mut lab, pods, servers) = lab_with_world(RoutingMode::Tunnel).await;
    for pod in &pods {
        until_world_is_reached(pod).await;
    }
    services_are_reached(&lab, &pods).await;
    // A firewall reloads its rules.
    nft(lab.cluster(0).node(0), "flush ruleset").await;
    until_world_is_reached(&pods[0]).await;
    // Part of the outside network gets a route to the pods.
    let node = lab.cluster_mut(0).node_mut(0);
    node.edit_config(|text| format!("masquerade_except = [\"{}\"]\n{text}", WORLD[0]));
    node.stop_agent(Signal::SIGTERM).await.unwrap();
    node.start_agent().await.unwrap();
    until("the pod keeps its address", || async {
        Ok(pods[0].ping(WORLD[0]).await.err())
    })
    .await
    .unwrap();
    lab.cluster(0).route_to_pods().await.unwrap();
    until_world_is_reached(&pods[0]).await;
    // Everything goes on without the agent.
    let node = lab.cluster_mut(0).node_mut(0);
    node.stop_agent(Signal::SIGKILL).await.unwrap();
    reaches_world(&pods[0]).await.unwrap();
    node.uninstall().await.unwrap();
    let mut list = node.command(Path::new("nft"));
    let left = run(list.args(["list", "ruleset"])).await.unwrap();
    assert_eq!(String::from_utf8_lossy(&left.stdout), "");
    drop(servers);
    assert_eq!(lab.remove().await, Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_world_with_routes_to_pods_speaks_to_them_by_their_own_addresses() {
    let (lab, pods, servers) = lab_with_world(RoutingMode::Direct).await;
    let cluster = lab.cluster(0);
    cluster.route_to_pods().await.unwrap();
    until_world_is_reached(&pods[0]).await;
    let binaries = cluster.node(0).binaries();
    for v6 in [false, true] {
        let address = pods[0].address(v6).unwrap();
        machine_connects(cluster.router_netns(), binaries, address, PORT).await;
    }
    neighbours_are_found(&lab, &pods[1]).await;
    services_are_reached(&lab, &pods).await;
    drop(servers);
    assert_eq!(lab.remove().await, Vec::<String>::new());
}

const EXTERNAL: [&str; 2] = ["198.51.100.7", "2001:db8:7::7"];

/// A Service of the pods with that name. It is reached by `port` of external addresses and by `node_port`. `more` is
/// added to its `spec`.
fn open_service(name: &str, port: u16, node_port: u16, more: &str) -> String {
    let [v4, v6] = EXTERNAL;
    format!(
        "apiVersion: clustermesh.io/v1\nkind: Service\nmetadata:\n  namespace: {NAMESPACE}\n  name: {name}\nspec:\n  \
         externalIPs: [{v4}, '{v6}']\n  ports:\n    - {{port: {port}, targetPort: {PORT}, nodePort: {node_port}}}\n{more}"
    )
}

fn selecting(name: &str) -> String {
    format!("  selector:\n    app: {name}\n")
}

/// Lets the node's agent do kube-proxy's work.
async fn replace_kube_proxy(lab: &mut Lab) {
    let node = lab.cluster_mut(0).node_mut(0);
    node.edit_config(|text| format!("kube_proxy_replacement = true\n{text}"));
    node.stop_agent(Signal::SIGTERM).await.unwrap();
    node.start_agent().await.unwrap();
    let (v4, v6) = node.underlay_addresses();
    let [external_v4, external_v6] = EXTERNAL;
    let routes = format!("route add {external_v4} via {v4}\nroute add {external_v6} via {v6}\n");
    ip_batch(Some(lab.cluster(0).router_netns()), &routes)
        .await
        .unwrap();
}

/// A port of the first node that leads to a pod.
const POD_PORT: u16 = 8_081;

/// Waits until that port answers at all of these addresses, by TCP and UDP. `traffic` makes a command that can ask.
async fn port_answers(traffic: impl Fn() -> Command, addresses: &[&str]) {
    until(&format!("port {POD_PORT} of {addresses:?}"), || async {
        let mut reach = traffic();
        reach.arg("reach");
        for address in addresses {
            let to = SocketAddr::new(address.parse()?, POD_PORT).to_string();
            reach.args(["--tcp", &to, "--udp", &to]);
        }
        let report: Value = serde_json::from_slice(&run(&mut reach).await?.stdout)?;
        let is_whole = |protocol: &str| {
            let answered = report[protocol].as_array();
            answered.is_some_and(|all| all.len() == addresses.len())
        };
        Ok((is_whole("tcp") && is_whole("udp")).then_some(()))
    })
    .await
    .unwrap();
}

/// A runtime asks for the port, as for a pod with a `hostPort`.
async fn a_pod_has_a_port_of_its_node(lab: &mut Lab, [client, _, far]: &[Pod; 3]) {
    let port =
        |protocol| json!({"hostPort": POD_PORT, "containerPort": PORT, "protocol": protocol});
    let more = json!({"runtimeConfig": {"portMappings": [port("tcp"), port("udp")]}});
    let mut pods = Vec::new();
    for name in ["hosted", "late"] {
        let cluster = lab.cluster(0);
        cluster.apply(&workload(name, name)).await.unwrap();
        pods.push(cluster.node(0).prepare_pod(NAMESPACE, name).await.unwrap());
    }
    let [mut hosted, mut late] = <[Pod; 2]>::try_from(pods).unwrap();
    hosted.attach_with(more.clone()).await.unwrap();
    let server = serve(&hosted, "serve").await.unwrap();
    let (v4, v6) = lab.cluster(0).node(0).underlay_addresses();
    for _ in 0..2 {
        let (world, node) = (lab.cluster(0).router_netns(), lab.cluster(0).node(0));
        let program = node.binaries().join("clustermesh-lab-traffic");
        port_answers(|| command_in(world, None, &program), &[&v4, &v6]).await;
        port_answers(|| node.command(&program), &[&v4, &v6, "127.0.0.1", "::1"]).await;
        for pod in [client, far] {
            connects(pod, &v4, POD_PORT).await;
            connects(pod, &v6, POD_PORT).await;
        }
        let node = lab.cluster_mut(0).node_mut(0);
        node.stop_agent(Signal::SIGTERM).await.unwrap();
        node.start_agent().await.unwrap();
    }
    // The loopback of another pod is its own.
    let is_open = async |address: &str| {
        let to = format!("{address}:{POD_PORT}");
        let probe = [
            "probe",
            "--attempts",
            "1",
            "--timeout-ms",
            "300",
            "--to",
            &to,
        ];
        client.traffic(&probe).await.unwrap()["ok"] == 1
    };
    assert!(!is_open("127.0.0.1").await);
    let taken = late.attach_with(more).await.unwrap_err().to_string();
    assert!(taken.contains("taken by pod shop/hosted"), "{taken}");
    hosted.cni("DEL").await.unwrap();
    until("the port is closed", || async {
        Ok((!is_open(&v4).await).then_some(()))
    })
    .await
    .unwrap();
    drop(server);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_agent_that_replaces_kube_proxy_leads_the_world_to_pods_of_all_nodes() {
    let (mut lab, pods, servers) = lab_with_world(RoutingMode::Tunnel).await;
    replace_kube_proxy(&mut lab).await;
    let cluster = lab.cluster(0);
    let (world, node) = (cluster.router_netns(), cluster.node(0));
    let (v4, v6) = node.underlay_addresses();
    let [client, near, far] = &pods;
    // Backends that are no workloads are listed with their addresses.
    let endpoints = format!(
        "  endpoints:\n    - {{addresses: [{}, '{}'], ports: [{{port: {PORT}}}]}}\n",
        far.address(false).unwrap(),
        far.address(true).unwrap()
    );
    for (name, port, more) in [
        (near.name(), 80, selecting(near.name())),
        ("given", 81, endpoints),
    ] {
        let node_port = HOST_PORT + port;
        let service = open_service(name, port, node_port, &more);
        cluster.apply(&service).await.unwrap();
        for (own, external) in [&v4, &v6].into_iter().zip(EXTERNAL) {
            machine_connects(world, node.binaries(), own, node_port).await;
            machine_connects(world, node.binaries(), external, port).await;
            // Pods of both nodes connect, through their sockets and through single packets.
            connects(client, own, node_port).await;
            connects(client, external, port).await;
            connects(far, own, node_port).await;
        }
    }
    a_pod_has_a_port_of_its_node(&mut lab, &pods).await;
    drop(servers);
    assert_eq!(lab.remove().await, Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread")]
async fn where_a_service_says_so_the_outside_gets_pods_of_the_node_by_which_it_comes() {
    const HEALTH_PORT: u16 = 32_080;
    let (mut lab, pods, servers) = lab_with_world(RoutingMode::Tunnel).await;
    replace_kube_proxy(&mut lab).await;
    let cluster = lab.cluster(0);
    let (world, node) = (cluster.router_netns(), cluster.node(0));
    let (v4, _) = node.underlay_addresses();
    let [client, near, far] = &pods;
    let apply = async |name: &str| {
        let more = format!(
            "  externalTrafficPolicy: Local\n  healthCheckNodePort: {HEALTH_PORT}\n{}",
            selecting(name)
        );
        let service = open_service("local", 80, HOST_PORT, &more);
        cluster.apply(&service).await.unwrap();
    };
    let health = async |port: u16, expected: &str| {
        until("the node says whether it has backends", || async {
            let mut curl = command_in(world, None, Path::new("curl"));
            curl.args(["--silent", "--max-time", "5", "--write-out", "%{http_code}"]);
            curl.arg(format!("http://{v4}:{port}/healthz"));
            let Ok(output) = run(&mut curl).await else {
                return Ok(None);
            };
            let text = String::from_utf8_lossy(&output.stdout).into_owned();
            Ok(text.ends_with(expected).then_some(()))
        })
        .await
        .unwrap();
    };
    apply(near.name()).await;
    health(HEALTH_PORT, "200").await;
    machine_connects(world, node.binaries(), &v4, HOST_PORT).await;
    apply(far.name()).await;
    health(HEALTH_PORT, "503").await;
    // kube-proxy's port speaks for the node, whatever backends it has.
    health(10_256, "200").await;
    let mut probe = command_in(
        world,
        None,
        &node.binaries().join("clustermesh-lab-traffic"),
    );
    probe.args(["probe", "--attempts", "3", "--timeout-ms", "300", "--to"]);
    let output = run(probe.arg(format!("{v4}:{HOST_PORT}"))).await.unwrap();
    let report = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(report.contains("\"ok\":0"), "{report}");
    let mut probe = node.traffic_command();
    probe.args(["probe", "--attempts", "3", "--to"]);
    let output = run(probe.arg(format!("127.0.0.1:{HOST_PORT}")))
        .await
        .unwrap();
    let report = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(report.contains("\"ok\":3"), "at localhost: {report}");
    // Pods still get any backend.
    connects(client, &v4, HOST_PORT).await;
    drop(servers);
    assert_eq!(lab.remove().await, Vec::<String>::new());
}

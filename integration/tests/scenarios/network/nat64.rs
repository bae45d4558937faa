//! NAT64 at an egress gateway, and Services whose backends have the other family.

use std::path::Path;

use clustermesh_ebpf_abi::alias_candidate;
use clustermesh_integration::lab::cluster::Cluster;
use clustermesh_integration::lab::host::{command_in, ip_batch, run, run_unchecked, sh};
use clustermesh_integration::lab::node::UPSTREAM_DNS_PORT;
use clustermesh_integration::lab::pod::Pod;
use clustermesh_integration::lab::process::Process;
use clustermesh_integration::lab::{Lab, LabConfig, RoutingMode};
use clustermesh_integration::scenario::outside::{self, ADDRESSES, NETWORKS, PORT};
use clustermesh_integration::scenario::{NAMESPACE, until, workload};
use nix::sys::signal::Signal;
use serde_json::Value;
use tokio::process::Command;

use crate::verdict::Drops;

const SETTINGS: &str = "kube_proxy_replacement = true\nnat64 = {enabled = true, dns64 = true}\n";
const PREFIX: &str = "64:ff9b:1::";
/// The router of the first cluster. It replies to datagrams from this address.
const ROUTER: &str = "172.30.1.1";
/// An external address behind a narrow route.
const NARROW: &str = "203.0.113.10";

/// Sends a datagram of some size, and prints the size of the reply or the error.
const DATAGRAM: &str = "
import socket, sys
family, kind, _, _, to = socket.getaddrinfo(sys.argv[1], sys.argv[2], type=socket.SOCK_DGRAM)[0]
client = socket.socket(family, kind)
client.settimeout(1)
client.connect(to)
try:
    client.send(b'=' * int(sys.argv[3]))
    print(client.recv(65535).count(b'='))
except OSError as error:
    print(type(error).__name__)
";

/// Sends a megabyte over TCP while it reads the echo.
const BULK: &str = "
import os, socket, sys, threading
client, data = socket.create_connection((sys.argv[1], sys.argv[2]), 30), os.urandom(1 << 20)
reader = client.makefile('rb')
reader.readline()
threading.Thread(target=client.sendall, args=(data,)).start()
print(reader.read(len(data)) == data)
";

/// A server that listens in one family only.
const ONE_FAMILY: &str = "
import socket, sys
server = socket.create_server(('', 8080), family=getattr(socket, sys.argv[1]))
while True:
    client, _ = server.accept()
    client.sendall(sys.argv[1].encode() + b'\\n')
    client.close()
";

async fn python(mut command: Command, script: &str, arguments: &[&str]) -> anyhow::Result<String> {
    let output = run(command.args(["-c", script]).args(arguments)).await?;
    Ok(String::from_utf8(output.stdout)?.trim().to_owned())
}

fn python_in(pod: &Pod) -> Command {
    pod.command(Path::new("/usr/bin/python3"))
}

/// Waits until a datagram of that size gets this result. The first fragments of a path may be too big for it.
async fn until_datagram(pod: &Pod, (host, port): (&str, &str), bytes: &str, expected: &str) {
    until(&format!("{bytes} B to {host}: {expected}"), || async {
        let found = python(python_in(pod), DATAGRAM, &[host, port, bytes]).await?;
        anyhow::ensure!(found == expected, "{found}");
        Ok(Some(()))
    })
    .await
    .unwrap();
}

fn socket(address: &str, port: u16) -> String {
    std::net::SocketAddr::new(address.parse().unwrap(), port).to_string()
}

/// Waits until a client gets that name from `to`.
async fn until_answered(client: impl Fn() -> Command, to: &str, name: &str) {
    until(&format!("{name} answers at {to}"), || async {
        let probe = ["probe", "--attempts=2", "--timeout-ms=1000", "--to", to];
        let report: Value = serde_json::from_slice(&run(client().args(probe)).await?.stdout)?;
        anyhow::ensure!(report["by_name"][name] == 2, "{report}");
        Ok(Some(()))
    })
    .await
    .unwrap();
}

async fn start(lab: &mut Lab) {
    for cluster in 0..lab.clusters().len() {
        for node in 0..lab.config().agents_per_cluster {
            let node = lab.cluster_mut(cluster).node_mut(node);
            node.edit_config(|text| format!("{SETTINGS}{text}"));
        }
    }
    lab.start().await.unwrap();
}

async fn apply(cluster: &Cluster, manifests: &str) {
    cluster.apply(manifests).await.unwrap();
    cluster.wait_converged().await.unwrap();
}

fn traffic_in(cluster: &Cluster, netns: &str) -> Command {
    let program = cluster.binaries().join("clustermesh-lab-traffic");
    command_in(netns, None, &program)
}

fn policy(app: &str, rules: &str) -> String {
    format!(
        "apiVersion: cilium.io/v2\nkind: CiliumNetworkPolicy\nmetadata: {{name: {app}, namespace: {NAMESPACE}}}\n\
         spec:\n  endpointSelector: {{matchLabels: {{app: {app}}}}}\n  {rules}\n---\n"
    )
}

fn service(app: &str, node_port: u16, more: &str) -> String {
    format!(
        "apiVersion: clustermesh.io/v1\nkind: Service\nmetadata:\n  name: {app}\n  namespace: {NAMESPACE}\n  \
         annotations: {{service.cilium.io/global: \"true\", clustermesh.io/nat46x64: \"true\"}}\n\
         spec:\n  selector: {{app: {app}}}\n  {more}\n  ports:\n  \
         - {{name: tcp, port: 80, targetPort: 8080, nodePort: {node_port}}}\n  \
         - {{name: udp, port: 80, targetPort: 8080, protocol: UDP}}\n---\n"
    )
}

fn alias_of(pod: &Pod) -> String {
    let bytes = pod
        .address(true)
        .unwrap()
        .parse::<std::net::Ipv6Addr>()
        .unwrap()
        .octets();
    let words = std::array::from_fn(|place| u32::from_ne_bytes(bytes.as_chunks().0[place]));
    std::net::Ipv4Addr::from(alias_candidate(words, 0)).to_string()
}

/// The pod has no IPv4, and the second node is its gateway.
async fn reaches_ipv4_hosts(lab: &Lab, pod: &Pod) {
    let home = lab.cluster(0);
    let (gateway, router) = (home.node(1), home.router_netns());
    let _host = outside::open(lab, home).await.unwrap();
    let mut echo = traffic_in(home, router);
    echo.args(["serve", "--name=echo", "--udp=7001"]);
    let log = lab.folder().join("echo.log");
    let _echo = Process::start_ready("echo", &mut echo, &log).await.unwrap();
    let mut names = home.node(0).traffic_command();
    names.args(["names", &format!("--listen=127.0.0.1:{UPSTREAM_DNS_PORT}")]);
    names.arg(format!("--name=bank.example.org={}", ADDRESSES[0]));
    let log = lab.folder().join("names.log");
    let _names = Process::start_ready("names", &mut names, &log)
        .await
        .unwrap();
    let [bank, near, narrow] = [ADDRESSES[0], ROUTER, NARROW].map(|v4| format!("{PREFIX}{v4}"));

    // Without an egress policy the pod is refused at once.
    until_datagram(pod, (&near, "7001"), "10", "ConnectionRefusedError").await;
    assert!(home.node(0).drops("no-egress-gateway").await.unwrap() > 0);

    let egress = format!(
        "apiVersion: clustermesh.io/v1\nkind: EgressGatewayPolicy\nmetadata: {{name: ipv4, namespace: {NAMESPACE}}}\n\
         spec:\n  podSelector: {{matchLabels: {{app: six}}}}\n  destinationCIDRs: [{}, {ROUTER}/32]\n  gateways: [{{node: n2}}]\n",
        NETWORKS[0]
    );
    apply(home, &egress).await;
    let (by_name, egress_ip) = (
        format!("bank.example.org:{PORT}"),
        gateway.underlay_addresses().0,
    );
    // The log shows when the gateway's eBPF programs have taken over from netfilter.
    let line = until("the log names the pod", || async {
        until_answered(|| pod.traffic_command(), &by_name, &egress_ip).await;
        let log =
            std::fs::read_to_string(gateway.state_folder().join("egress-log/connections.json"))?;
        let mut lines = log
            .lines()
            .filter_map(|line| serde_json::from_str::<Value>(line).ok());
        Ok(lines.find(|line| line["port"].as_u64().is_some_and(|port| port < 30_000)))
    });
    let line = line.await.unwrap();
    assert_eq!(line["podAddress"], pod.address(true).unwrap(), "{line}");
    assert_eq!(line["policy"], "shop/ipv4", "{line}");
    // The kernel segments the translated packets, as for a card without offload.
    let mut ethtool = command_in(gateway.netns(), None, Path::new("ethtool"));
    run(ethtool.args(["-K", "eth0", "tx", "off"]))
        .await
        .unwrap();
    let bulk = python(python_in(pod), BULK, &[&bank, &PORT.to_string()]).await;
    assert_eq!(bulk.unwrap(), "True");
    pod.ping(&bank).await.unwrap();
    // The reply to the second one is whole, and too big for the pod.
    for bytes in ["10", "1440", "8000"] {
        until_datagram(pod, (&near, "7001"), bytes, bytes).await;
    }
    until_datagram(pod, (&near, "7002"), "10", "ConnectionRefusedError").await;

    let route = format!("route add {NARROW} via {ROUTER} mtu lock 1300\n");
    ip_batch(Some(gateway.netns()), &route).await.unwrap();
    until("the pod learns the IPv4 path's MTU", || async {
        run_unchecked(pod.ping_command().args(["-c1", "-W1", "-s1350", &narrow])).await?;
        let route = sh("ip", &["-n", pod.netns(), "route", "get", &narrow]).await?;
        Ok(route.contains("mtu 1320").then_some(()))
    })
    .await
    .unwrap();

    // A neighbour of the gateway routes the prefix and the aliases to it, and gets nothing through.
    let (alias, (via_v4, via_v6)) = (alias_of(pod), gateway.underlay_addresses());
    let routes = format!("route add {PREFIX}/96 via {via_v6}\nroute add {alias} via {via_v4}\n");
    ip_batch(Some(router), &routes).await.unwrap();
    for address in [&alias, &near] {
        let mut ping = command_in(router, None, Path::new("ping"));
        let sent = run_unchecked(ping.args(["-c1", "-W0.3", address])).await;
        assert!(!sent.unwrap().status.success(), "{address}");
    }

    // Policies name the IPv4 address. All of IPv6 does not include it.
    let drops = Drops::of(lab);
    let (bank, near) = (socket(&bank, PORT), socket(&near, PORT));
    for (rule, allows_bank, allows_near) in [
        ("toCIDR: ['::/0']".to_owned(), false, false),
        (format!("toCIDR: [{ROUTER}/32]"), false, true),
        (
            "toFQDNs: [{matchName: bank.example.org}]".to_owned(),
            true,
            false,
        ),
    ] {
        apply(home, &policy("six", &format!("egress: [{{{rule}}}]"))).await;
        let mut lookup = pod.command(Path::new("getent"));
        run(lookup.args(["ahostsv6", "bank.example.org."]))
            .await
            .unwrap();
        drops.check_pod(pod, &bank, allows_bank).await.unwrap();
        drops.check_pod(pod, &near, allows_near).await.unwrap();
    }
    let delete = ["delete", "ciliumnetworkpolicy", "shop/six"];
    home.run_cli(&delete).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn an_ipv6_cluster_reaches_ipv4_hosts_and_shares_services_with_an_ipv4_cluster() {
    let mut lab = Lab::build(LabConfig {
        selects_all_clusters: true,
        ..LabConfig::two_by_two().unwrap()
    })
    .await
    .unwrap();
    lab.cluster_mut(0).leave_out_ranges("_v4");
    lab.cluster_mut(1).leave_out_ranges("_v6");
    start(&mut lab).await;
    let (mut pods, mut servers) = (Vec::new(), Vec::new());
    for (cluster, app) in lab.clusters().iter().zip(["six", "four"]) {
        let services = service("six", 30_006, "") + &service("four", 30_004, "");
        cluster
            .apply(&(workload(app, app) + &services))
            .await
            .unwrap();
        let pod = cluster.node(0).add_pod(NAMESPACE, app).await.unwrap();
        let serve = ["serve", "--name", app, "--tcp=8080", "--udp=8080"];
        servers.push(pod.start("serve", &serve).await.unwrap());
        assert!(pod.address(app == "four").is_err(), "{app} has one family");
        pods.push(pod);
    }
    reaches_ipv4_hosts(&lab, &pods[0]).await;

    let drops = Drops::of(&lab);
    for (from, own, other, node_port) in [(0, "six", "four", 30_004), (1, "four", "six", 30_006)] {
        let (home, there, pod, v6) = (
            lab.cluster(from),
            lab.cluster(1 - from),
            &pods[from],
            from == 0,
        );
        let vip = home.service_address(NAMESPACE, other, v6).await.unwrap();
        let to = socket(&vip, 80);
        until_answered(|| pod.traffic_command(), &to, other).await;
        let bulk = python(python_in(pod), BULK, &[&vip, "80"]).await;
        assert_eq!(bulk.unwrap(), "True");
        for bytes in ["10", "8000"] {
            until_datagram(pod, (&vip, "80"), bytes, bytes).await;
        }
        until_answered(|| home.node(1).traffic_command(), &to, other).await;
        let (node_v4, node_v6) = home.node(1).underlay_addresses();
        let external = socket(if v6 { &node_v6 } else { &node_v4 }, node_port);
        until_answered(|| traffic_in(home, home.router_netns()), &external, other).await;

        // Both ends' policies see the other one's labels. Replies need no rule.
        let peer = |app: &str, cluster: &Cluster| {
            let name = cluster.name();
            format!("[{{matchLabels: {{app: {app}, io.cilium.k8s.policy.cluster: {name}}}}}]")
        };
        let world = "ingress: [{fromEntities: [world]}]\n  egress: [{toEntities: [world]}]";
        let client = format!(
            "ingress: [{{}}]\n  egress: [{{toEndpoints: {}}}]",
            peer(other, there)
        );
        let server = format!(
            "egress: [{{}}]\n  ingress: [{{fromEndpoints: {}}}]",
            peer(own, home)
        );
        for (of_client, of_server, is_allowed) in [
            (world, &*server, false),
            (&*client, world, false),
            (&*client, &*server, true),
        ] {
            apply(home, &policy(own, of_client)).await;
            apply(there, &policy(other, of_server)).await;
            drops.check_pod(pod, &to, is_allowed).await.unwrap();
        }
        for (cluster, app) in [(home, own), (there, other)] {
            let delete = [
                "delete",
                "ciliumnetworkpolicy",
                &format!("{NAMESPACE}/{app}"),
            ];
            cluster.run_cli(&delete).await.unwrap();
        }
    }

    // The IPv4 client's node translates without its agent, and with the next one.
    let vip = lab
        .cluster(1)
        .service_address(NAMESPACE, "six", false)
        .await
        .unwrap();
    let to = socket(&vip, 80);
    until_answered(|| pods[1].traffic_command(), &to, "six").await;
    let stream = pods[1]
        .start("stream", &["stream", "--to", &to])
        .await
        .unwrap();
    let node = lab.cluster_mut(1).node_mut(0);
    node.stop_agent(Signal::SIGKILL).await.unwrap();
    until_answered(|| pods[1].traffic_command(), &to, "six").await;
    node.start_agent().await.unwrap();
    ip_batch(Some(node.netns()), "link delete cm_nat64\n")
        .await
        .unwrap();
    until_answered(|| pods[1].traffic_command(), &to, "six").await;
    let report = stream.finish().await.unwrap();
    assert_eq!(report["broken"], false, "{report}");

    // Nodes probe those of the other family through the translator.
    for cluster in lab.clusters() {
        until("the round trip to the other cluster is known", || async {
            let metrics = cluster.node(0).metrics().await?;
            let other = if cluster.name() == "a" { "b" } else { "a" };
            let series = format!("cluster_round_trip_seconds{{cluster=\"{other}\"}}");
            Ok(metrics.contains(&series).then_some(()))
        })
        .await
        .unwrap();
    }
    drop((servers, pods));
    assert_eq!(lab.remove().await, Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread")]
async fn dual_stack_pods_reach_servers_of_one_family_with_native_routing_and_strict_encryption() {
    let config = LabConfig {
        routing_mode: RoutingMode::Direct,
        encryption: "mode = \"all\"\nstrict = true",
        ..LabConfig::one_cluster(2).unwrap()
    };
    let mut lab = Lab::build(config).await.unwrap();
    start(&mut lab).await;
    let home = lab.cluster(0);
    home.apply(&(workload("near", "client") + &workload("far", "client")))
        .await
        .unwrap();
    let near = home.node(0).add_pod(NAMESPACE, "near").await.unwrap();
    let far = home.node(1).add_pod(NAMESPACE, "far").await.unwrap();
    for (app, family, node_port, frontend) in [
        ("four", "AF_INET", 30_004, "IPv6"),
        ("six", "AF_INET6", 30_006, "IPv4"),
    ] {
        let service = service(app, node_port, &format!("ipFamilies: [{frontend}]"));
        home.apply(&(workload(app, app) + &service)).await.unwrap();
        let pod = home.node(0).add_pod(NAMESPACE, app).await.unwrap();
        let log = lab.folder().join(format!("{app}.log"));
        let mut serve = python_in(&pod);
        let _server = Process::start(app, serve.args(["-c", ONE_FAMILY, family]), &log).unwrap();
        let vip = home
            .service_address(NAMESPACE, app, frontend == "IPv6")
            .await
            .unwrap();
        for client in [&near, &far] {
            until_answered(|| client.traffic_command(), &socket(&vip, 80), family).await;
        }
    }
    for node in home.nodes() {
        assert_eq!(node.drops("clear-would-leave").await.unwrap(), 0);
        assert_eq!(node.drops("clear-received").await.unwrap(), 0);
    }
    drop((near, far));
    assert_eq!(lab.remove().await, Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread")]
async fn syns_move_to_and_from_translated_backends() -> anyhow::Result<()> {
    let mut lab = Lab::build(LabConfig::two_by_two()?).await?;
    lab.cluster_mut(0).leave_out_ranges("_v4");
    lab.cluster_mut(1).leave_out_ranges("_v6");
    start(&mut lab).await;
    let (mut clients, mut backends, mut servers) = (Vec::new(), Vec::new(), Vec::new());
    let serve = async |pod: &Pod| {
        pod.start("serve", &["serve", "--name", pod.name(), "--tcp=8080"])
            .await
    };
    for (cluster, name) in lab.clusters().iter().zip(["six", "four"]) {
        cluster
            .apply(
                &(workload(name, "web")
                    + &workload("client", "client")
                    + &service("web", 30_080, "")),
            )
            .await?;
        let pod = cluster.node(0).add_pod(NAMESPACE, name).await?;
        servers.push(serve(&pod).await?);
        backends.push(pod);
        let vip = cluster
            .service_address(NAMESPACE, "web", name == "six")
            .await?;
        clients.push((
            cluster.node(1).add_pod(NAMESPACE, "client").await?,
            socket(&vip, 80),
        ));
    }
    let probe = async |(client, to): &(Pod, String)| {
        client
            .traffic(&["probe", "--attempts=20", "--timeout-ms=30000", "--to", to])
            .await
    };
    for refusing in [0, 1] {
        for client in &clients {
            until("both backends answer", || async {
                let names = &probe(client).await?["by_name"];
                Ok((names["six"].is_u64() && names["four"].is_u64()).then_some(()))
            })
            .await?;
        }
        lab.cluster_mut(refusing)
            .node_mut(0)
            .stop_agent(Signal::SIGKILL)
            .await?;
        servers.remove(0).stop(Signal::SIGKILL).await?;
        for (client, cluster) in clients.iter().zip(lab.clusters()) {
            let report = probe(client).await?;
            assert_eq!(
                report["by_name"][backends[1 - refusing].name()],
                20,
                "{report}"
            );
            until("the client's node names the real backend", || async {
                let warnings = cluster.node(1).agent_status().await?.to_string();
                let real = socket(backends[refusing].address(refusing == 0)?, 8080);
                anyhow::ensure!(warnings.contains(&real), "{warnings}");
                Ok(Some(()))
            })
            .await?;
        }
        servers.push(serve(&backends[refusing]).await?);
    }
    drop((clients, backends, servers));
    assert_eq!(lab.remove().await, Vec::<String>::new());
    Ok(())
}

//! Underlay devices that are recreated or renamed, and bridges as underlay.

use std::net::SocketAddr;
use std::path::Path;

use clustermesh_integration::lab::host::{command_in, ip_batch, run};
use clustermesh_integration::lab::node::Node;
use clustermesh_integration::lab::pod::Pod;
use clustermesh_integration::lab::{Lab, LabConfig, RoutingMode};
use clustermesh_integration::scenario::encrypted::{PORT, pods};
use clustermesh_integration::scenario::{outside, until};
use nix::sys::signal::Signal;
use serde_json::Value;
use tokio::process::Command;

/// A port of the node that netfilter forwards to a pod.
const NODE_PORT: u16 = 30_080;
/// Network devices keep their MAC address when they are recreated, so neighbours need not learn another one.
const MAC: &str = "02:00:00:00:00:11";

async fn output(mut command: Command, arguments: &[&str]) -> anyhow::Result<String> {
    Ok(String::from_utf8(
        run(command.args(arguments)).await?.stdout,
    )?)
}

pub(super) async fn on(node: &Node, program: &str, arguments: &[&str]) -> String {
    let command = node.command(Path::new(program));
    output(command, arguments).await.unwrap()
}

/// Gives the device the node's addresses and default routes.
async fn configure(node: &Node, device: &str) {
    let (v4, v6) = node.underlay_addresses();
    let lines = format!(
        "link set {device} up\naddress replace {v4}/24 dev {device}\naddress replace {v6}/64 dev {device} nodad\n\
         route replace default via 172.30.1.1 dev {device}\nroute replace default via fd30:1::1 dev {device}\n"
    );
    ip_batch(Some(node.netns()), &lines).await.unwrap();
}

/// As `ifdown` does with a bond or a VLAN.
async fn delete_device(lab: &Lab) {
    let router = lab.cluster(0).router_netns();
    ip_batch(Some(router), "link delete n1\n").await.unwrap();
}

/// As `ifup` does, for the first node.
async fn create_device(lab: &Lab) {
    let (router, node) = (lab.cluster(0).router_netns(), lab.cluster(0).node(0));
    let lines = format!(
        "link add n1 type veth peer name eth0 address {MAC} netns {}\nlink set n1 master br0 up\n",
        node.netns()
    );
    ip_batch(Some(router), &lines).await.unwrap();
    configure(node, "eth0").await;
}

pub(super) async fn until_readyz_says(node: &Node, text: &str) {
    until(&format!("/readyz says {text}"), || async {
        let page = on(node, "curl", &["-sS", "http://127.0.0.1:9964/readyz"]).await;
        Ok(page.trim().ends_with(text).then_some(()))
    })
    .await
    .unwrap();
}

pub(super) async fn until_warned(node: &Node, text: &str) {
    until(&format!("the status warns: {text}"), || async {
        let warnings = node.agent_status().await?["conditions"].to_string();
        Ok(warnings.contains(text).then_some(()))
    })
    .await
    .unwrap();
}

/// Waits until a client gets the answer of a server. `client` runs the lab's traffic program.
async fn until_answered(client: impl Fn() -> Command, address: &str, port: u16) {
    let to = SocketAddr::new(address.parse().unwrap(), port).to_string();
    until(&format!("{to} answers"), || async {
        let report = output(client(), &["probe", "--attempts", "1", "--to", &to]).await?;
        Ok((serde_json::from_str::<Value>(&report)?["ok"] == 1).then_some(()))
    })
    .await
    .unwrap();
}

pub(super) async fn until_pods_connect(lab: &Lab, pods: &[Pod]) {
    let program = lab.config().binaries.join("clustermesh-lab-traffic");
    for v6 in [false, true] {
        let address = pods[1].address(v6).unwrap();
        until_answered(|| pods[0].command(&program), address, PORT).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn pods_follow_an_underlay_device_that_is_recreated_or_renamed() {
    let mut lab = Lab::build(LabConfig::one_cluster(2).unwrap())
        .await
        .unwrap();
    let node = lab.cluster_mut(0).node_mut(0);
    // Their results would write the node map, too.
    node.edit_config(|text| format!("path_probe_seconds = 0\n{text}"));
    on(node, "ip", &["link", "set", "eth0", "address", MAC]).await;
    lab.start().await.unwrap();
    let (pods, servers) = pods(&lab).await.unwrap();
    until_pods_connect(&lab, &pods).await;

    let node = lab.cluster(0).node(0);
    delete_device(&lab).await;
    until_readyz_says(node, "a usable underlay device").await;
    create_device(&lab).await;
    until_readyz_says(node, "ok").await;
    until_pods_connect(&lab, &pods).await;

    // The configuration still names `eth0`.
    on(node, "ip", &["link", "set", "eth0", "down"]).await;
    until_readyz_says(node, "a usable underlay device").await;
    on(node, "ip", &["link", "set", "eth0", "name", "uplink"]).await;
    configure(node, "uplink").await;
    until_readyz_says(node, "ok").await;
    until_warned(node, "there is no interface eth0").await;
    until_pods_connect(&lab, &pods).await;

    // Without a server a restarted agent knows other nodes only from the node map.
    let cluster = lab.cluster_mut(0);
    cluster.stop_server(Signal::SIGKILL).await.unwrap();
    let node = cluster.node_mut(0);
    node.stop_agent(Signal::SIGKILL).await.unwrap();
    delete_device(&lab).await;
    create_device(&lab).await;
    lab.cluster_mut(0).node_mut(0).start_agent().await.unwrap();
    until_pods_connect(&lab, &pods).await;
    delete_device(&lab).await;
    create_device(&lab).await;
    until_pods_connect(&lab, &pods).await;
    drop(servers);
    assert_eq!(lab.remove().await, Vec::<String>::new());
}

/// The first node's network card joins a bridge whose packets netfilter sees, while the agent runs.
async fn pods_work_on_a_bridge(routing_mode: RoutingMode) {
    let config = LabConfig {
        routing_mode,
        ..LabConfig::one_cluster(2).unwrap()
    };
    let mut lab = Lab::build(config).await.unwrap();
    let node = lab.cluster_mut(0).node_mut(0);
    node.edit_config(|text| format!("masquerade = \"on\"\n{text}"));
    lab.start().await.unwrap();
    let cluster = lab.cluster(0);
    cluster.route_to_pods().await.unwrap();
    let (pods, servers) = pods(&lab).await.unwrap();
    let world = outside::open(&lab, cluster).await.unwrap();
    let node = cluster.node(0);
    let lines = "link add br0 type bridge\naddress flush dev eth0\nlink set eth0 master br0\n";
    ip_batch(Some(node.netns()), lines).await.unwrap();
    for version in ["ip", "ip6"] {
        let setting = format!("net.bridge.bridge-nf-call-{version}tables=1");
        on(node, "sysctl", &["-qw", &setting]).await;
    }
    configure(node, "br0").await;
    until_warned(node, "uses br0 as underlay").await;
    until_pods_connect(&lab, &pods).await;
    if routing_mode == RoutingMode::Direct {
        let remedy = "net/ipv4/conf/br0/rp_filter=2";
        until_warned(node, remedy).await;
        on(node, "sysctl", &[remedy]).await;
    }

    let program = lab.config().binaries.join("clustermesh-lab-traffic");
    let router = || command_in(cluster.router_netns(), None, &program);
    let (v4, v6) = node.underlay_addresses();
    for (family, own, is_v6) in [("ip", v4, false), ("ip6", v6, true)] {
        let server = outside::ADDRESSES[usize::from(is_v6)];
        until_answered(|| pods[0].command(&program), server, outside::PORT).await;
        // As kube-proxy does.
        let pod = pods[0].address(is_v6).unwrap();
        let backend = SocketAddr::new(pod.parse().unwrap(), PORT);
        let rules = format!(
            "table {family} proxy {{ chain ports {{ type nat hook prerouting priority -100; \
             tcp dport {NODE_PORT} dnat to {backend}; }}; }}"
        );
        on(node, "nft", &[&rules]).await;
        until_answered(router, &own, NODE_PORT).await;
        until_answered(|| pods[1].command(&program), &own, NODE_PORT).await;
        if routing_mode == RoutingMode::Direct {
            continue;
        }
        // With a tunnel, outside networks still cannot address a pod, whether or not netfilter translates the packet.
        for port in [PORT, NODE_PORT] {
            let before = node.drops("direct-forged-source").await.unwrap();
            let to = SocketAddr::new(backend.ip(), port).to_string();
            until(&format!("a packet to {to} is dropped"), || async {
                let probe = [
                    "probe",
                    "--attempts",
                    "1",
                    "--timeout-ms",
                    "100",
                    "--to",
                    &to,
                ];
                output(router(), &probe).await?;
                Ok((node.drops("direct-forged-source").await? > before).then_some(()))
            })
            .await
            .unwrap();
        }
    }
    drop((servers, world));
    assert_eq!(lab.remove().await, Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_bridge_with_netfilter_carries_tunnels_masquerading_and_node_ports() {
    pods_work_on_a_bridge(RoutingMode::Tunnel).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_bridge_with_netfilter_carries_direct_routing_masquerading_and_node_ports() {
    pods_work_on_a_bridge(RoutingMode::Direct).await;
}

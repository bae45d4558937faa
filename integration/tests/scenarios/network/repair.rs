//! Other programs change what the agent has set up on its host.

use std::path::Path;
use std::process::Stdio;

use clustermesh_integration::lab::host::ip_batch;
use clustermesh_integration::lab::node::Node;
use clustermesh_integration::lab::{Lab, LabConfig};
use clustermesh_integration::scenario::encrypted::pods;
use clustermesh_integration::scenario::{outside, until};
use nix::sys::signal::Signal;
use tokio::io::AsyncWriteExt as _;

use super::underlay::{on, until_pods_connect, until_readyz_says, until_warned};

/// Prints the host's state without the values that may change in a repair.
const STATE: &str = "ip -o link | grep -o 'cm[_a-z0-9]*[@:][^>]*> mtu [0-9]*' | sort; \
    ip -o address show dev cm_host scope global | awk '{print $4}' | sort; \
    for v in 4 6; do ip -$v route show table all proto 88 | sort; ip -$v rule | sort; done; \
    sysctl net.ipv4.ip_forward net.ipv4.conf.cm_host.rp_filter; \
    sysctl net.ipv4.conf.cm_host.forwarding net.ipv4.conf.eth0.forwarding; nft -s list table inet clustermesh";

async fn sh(node: &Node, line: &str) -> String {
    on(node, "sh", &["-c", line]).await
}

async fn state(node: &Node) -> String {
    sh(node, &format!("({STATE}) 2>&1; true")).await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_agent_undoes_changes_of_its_host_state_and_is_not_ready_while_it_cannot() {
    let lab = Lab::running(LabConfig::one_cluster(2).unwrap())
        .await
        .unwrap();
    let (pods, servers) = pods(&lab).await.unwrap();
    until_pods_connect(&lab, &pods).await;
    lab.cluster(0).wait_converged().await.unwrap();
    let node = lab.cluster(0).node(0);
    let right = state(node).await;
    for change in [
        "ip link delete cm_host",
        "ip link set cm_net down",
        "ip link set cm_host mtu 1300",
        "ip route replace $(ip route show table 88 | head -1 | sed 's/mtu.*//') mtu 900 table 88",
        "ip rule add priority 3000 from 192.0.2.1 table 88 protocol 88; ip rule delete table 88",
        "sysctl -qw net.ipv4.conf.cm_host.forwarding=0 net.ipv4.conf.eth0.forwarding=0",
        "ip link set $(ip -o link | grep -o 'cm[0-9a-f]*@' | head -1 | tr -d @) mtu 1300",
        "sysctl -qw net.ipv4.ip_forward=0 net.ipv4.conf.cm_host.rp_filter=1",
        "nft flush chain inet clustermesh postrouting",
        "nft flush set inet clustermesh mesh_ip",
    ] {
        sh(node, change).await;
        until(&format!("`{change}` is undone"), || async {
            let now = state(node).await;
            anyhow::ensure!(now == right, "found:\n{now}\nexpected:\n{right}");
            Ok(Some(()))
        })
        .await
        .unwrap();
    }
    until_pods_connect(&lab, &pods).await;
    let status = node.agent_status().await.unwrap();
    let interface = status["endpoints"][0]["interface"].as_str().unwrap();
    let bpffs = node.bpffs();
    for change in [
        "ip link set cm_host address 02:00:00:00:00:77".to_owned(),
        format!("ip link set {interface} down"),
        // One of both detaches the pod's program, depending on the kernel.
        format!(
            "find {} -name 'from_pod-*' -delete && (tc qdisc delete dev {interface} clsact; true)",
            bpffs.display()
        ),
    ] {
        sh(node, &change).await;
        until_pods_connect(&lab, &pods).await;
    }

    // A VPN's rule comes before ours.
    let hijack =
        "route add default dev eth0 table 77\nrule add priority 100 to 10.0.0.0/8 table 77\n";
    ip_batch(Some(node.netns()), hijack).await.unwrap();
    until_warned(node, "leave by eth0").await;
    sh(node, "ip rule delete priority 100").await;

    // Another program owns a table of our name for as long as it runs.
    let take = b"delete table inet clustermesh; add table inet clustermesh { flags owner; }\n";
    let mut other = node.command(Path::new("nft"));
    other.arg("-i").stdin(Stdio::piped()).stdout(Stdio::null());
    let mut other = other.kill_on_drop(true).spawn().unwrap();
    let mut input = other.stdin.take().unwrap();
    input.write_all(take).await.unwrap();
    until_readyz_says(node, "repair of the host's network").await;
    until_warned(node, "nftables table inet clustermesh").await;
    drop(input);
    other.wait().await.unwrap();
    until_readyz_says(node, "ok").await;
    drop(servers);
    assert_eq!(lab.remove().await, Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread")]
async fn connections_of_pods_outlive_a_firewall_reload_before_the_agent_repairs_anything() {
    let lab = Lab::running(LabConfig::one_cluster(2).unwrap())
        .await
        .unwrap();
    let (pods, servers) = pods(&lab).await.unwrap();
    let (cluster, to) = (lab.cluster(0), outside::server(false));
    let (node, world) = (cluster.node(0), outside::open(&lab, cluster).await.unwrap());
    let probe = ["probe", "--patient", "--attempts", "3", "--to", &to];
    assert_eq!(pods[0].traffic(&probe).await.unwrap()["ok"], 3);
    let stream = pods[0]
        .start("stream", &["stream", "--to", &to])
        .await
        .unwrap();
    node.agent().unwrap().signal(Signal::SIGSTOP).unwrap();
    sh(node, "nft flush ruleset").await;
    let report = pods[0].traffic(&probe).await.unwrap();
    assert_eq!(
        report["by_name"][node.underlay_addresses().0],
        3,
        "{report}"
    );
    node.agent().unwrap().signal(Signal::SIGCONT).unwrap();
    until("the table is back", || async {
        let tables = sh(node, "nft list tables").await;
        Ok(tables.contains("clustermesh\n").then_some(()))
    })
    .await
    .unwrap();
    let report = stream.finish().await.unwrap();
    assert!(report["broken"] == false, "{report}");
    drop((servers, world));
    assert_eq!(lab.remove().await, Vec::<String>::new());
}

/// As Vagrant sets hosts up.
#[tokio::test(flavor = "multi_thread")]
async fn nodes_whose_default_route_is_on_a_nat_card_use_the_device_that_leads_to_their_server() {
    let mut lab = Lab::build(LabConfig::one_cluster(2).unwrap())
        .await
        .unwrap();
    for index in [0, 1] {
        let node = lab.cluster_mut(0).node_mut(index);
        node.edit_config(|text| {
            let lines = text.lines().filter(|line| !line.starts_with("underlay_"));
            lines.collect::<Vec<_>>().join("\n")
        });
        let card = "link add nat0 type veth peer name nat1\nlink set nat1 up\nlink set nat0 up\n\
            address add 10.0.2.15/24 dev nat0\nroute replace default via 10.0.2.2\n";
        ip_batch(Some(node.netns()), card).await.unwrap();
    }
    lab.start().await.unwrap();
    let (pods, servers) = pods(&lab).await.unwrap();
    until_pods_connect(&lab, &pods).await;
    drop(servers);
    assert_eq!(lab.remove().await, Vec::<String>::new());
}

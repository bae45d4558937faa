//! Encrypted traffic between nodes themselves, even when others remember old keys or clocks.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::Path;
use std::time::{Duration, SystemTime};

use anyhow::Context as _;
use clustermesh_integration::lab::capture::{Capture, PODS_IN_CLEAR};
use clustermesh_integration::lab::clock::{WallClock, ahead_by_log};
use clustermesh_integration::lab::cluster::Cluster;
use clustermesh_integration::lab::host::{ip_batch, run};
use clustermesh_integration::lab::node::Node;
use clustermesh_integration::lab::process::Process;
use clustermesh_integration::lab::{Lab, LabConfig};
use clustermesh_integration::scenario::encrypted::{
    all_reach_all, kill_device, nodes_in_clear, nothing_in_clear, open_nodes, pods, until_epoch,
    until_first_reaches_all, until_traffic,
};
use clustermesh_integration::scenario::{WAIT_SECONDS, until, until_after};
use nix::sys::signal::Signal;
use serde_json::Value;

const STRICT_NODES: &str = "mode = \"all\"\nstrict = true\nnodes = true";
const KEY_FILE: &str = "wireguard.key";
/// A node may take half a minute to answer under a new key. Only then is it reported to be behind a firewall.
const WARNED_SECONDS_MAX: u64 = 60;
/// Most pings that may still be under way when ping ends: those of two seconds.
const PINGS_ON_THEIR_WAY_MAX: usize = 40;
/// Longest time to reach a device whose clock is behind.
const REACHED_MAX: Duration = Duration::from_secs(20);
/// Port of the nodes' own servers.
const PORT: u16 = 8080;

async fn two_nodes(encryption: &'static str) -> Lab {
    let config = LabConfig {
        encryption,
        ..LabConfig::one_cluster(2).unwrap()
    };
    Lab::build(config).await.unwrap()
}

/// For loops, and for nodes that must not answer.
async fn ping(from: &Node, to: &Node) -> anyhow::Result<()> {
    ping_within(from, to, "1").await
}

async fn ping_within(from: &Node, to: &Node, seconds: &str) -> anyhow::Result<()> {
    let (v4, v6) = to.underlay_addresses();
    for address in [v4, v6] {
        let mut command = from.command(Path::new("ping"));
        command.args(["-n", "-c", "2", "-i", "0.05", "-W", seconds, &address]);
        run(&mut command).await?;
    }
    Ok(())
}

/// Waits until both nodes reach each other encrypted. Returns the status of the first.
async fn until_both_reach(lab: &Lab) -> Value {
    let nodes = lab.cluster(0).nodes();
    for node in nodes {
        until_traffic(node, "encrypted", 1).await.unwrap();
    }
    until("both are reached", || async {
        ping(&nodes[0], &nodes[1]).await?;
        ping(&nodes[1], &nodes[0]).await?;
        Ok(Some(()))
    })
    .await
    .unwrap();
    nodes[0].encryption_status().await.unwrap()
}

/// Waits until the status has a warning with all these words.
async fn until_warned(node: &Node, words: &[&str]) -> anyhow::Result<()> {
    let what = format!("a warning with {words:?}");
    until_after(WARNED_SECONDS_MAX, &what, || async {
        let status = node.encryption_status().await?;
        let warnings = status["warnings"].as_array().context("warnings")?;
        let mut texts = warnings.iter().filter_map(Value::as_str);
        let is_there = texts.any(|text| words.iter().all(|word| text.contains(word)));
        Ok(is_there.then_some(()))
    })
    .await
}

/// Sends echo requests, whole and in fragments, and opens connections from every node to every other, in both families.
async fn all_talk(lab: &Lab) {
    let nodes: Vec<&Node> = lab.clusters().iter().flat_map(Cluster::nodes).collect();
    let program = nodes[0].binaries().join("clustermesh-lab-traffic");
    for from in &nodes {
        for to in nodes.iter().filter(|to| to.netns() != from.netns()) {
            ping_within(from, to, WAIT_SECONDS).await.unwrap();
            let (v4, v6) = to.underlay_addresses();
            for address in [v4, v6] {
                let mut fragments = from.command(Path::new("ping"));
                fragments.args([
                    "-n",
                    "-c",
                    "2",
                    "-i",
                    "0.05",
                    "-W",
                    WAIT_SECONDS,
                    "-s",
                    "4000",
                    &address,
                ]);
                run(&mut fragments).await.unwrap();
                let to = SocketAddr::new(address.parse().unwrap(), PORT).to_string();
                let mut command = from.command(&program);
                command.args(["probe", "--patient", "--to", &to, "--attempts", "5"]);
                let output = run(&mut command).await.unwrap();
                let text = String::from_utf8_lossy(&output.stdout).into_owned();
                let report: Value = serde_json::from_str(text.lines().last().unwrap()).unwrap();
                assert_eq!(report["failed"], 0, "{} to {to}: {report}", from.netns());
            }
        }
    }
}

/// Sends datagrams from every node to the next. The families take turns.
fn datagrams(lab: &Lab) -> Vec<Process> {
    let nodes: Vec<&Node> = lab.clusters().iter().flat_map(Cluster::nodes).collect();
    let next = nodes.iter().cycle().skip(1);
    let pairs = nodes.iter().zip(next).enumerate();
    let started = pairs.map(|(place, (from, to))| {
        let (v4, v6) = to.underlay_addresses();
        let address = if place % 2 == 0 { v4 } else { v6 };
        let to = SocketAddr::new(address.parse().unwrap(), PORT).to_string();
        let mut command = from.command(&from.binaries().join("clustermesh-lab-traffic"));
        command.args(["udp", "--to", &to, "--every-ms", "20"]);
        Process::start("udp", &mut command, &from.folder().join("udp.log")).unwrap()
    });
    started.collect()
}

/// Number of pings that were answered, by the output of ping. All up to the last answered one must be.
fn answered(text: &str) -> usize {
    let answers = text.lines().filter(|line| line.contains(" bytes from "));
    let numbers = answers.filter_map(|line| {
        let number = line.split_once("icmp_seq=")?.1.split(' ').next()?;
        number.parse().ok()
    });
    let numbers: BTreeSet<usize> = numbers.collect();
    let last = numbers.last().copied().unwrap_or_default();
    let lost: Vec<usize> = (1..last).filter(|one| !numbers.contains(one)).collect();
    assert_eq!(lost, Vec::<usize>::new(), "pings without an answer");
    last
}

/// Checks that the agent's metrics list every other node with its traffic.
async fn shows_its_peers(node: &Node, others: usize) {
    let text = node.metrics().await.unwrap();
    let above_zero = |start: &str| {
        let lines = text.lines().filter(|line| line.starts_with(start));
        let values = lines.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok());
        values.filter(|value| *value > 0.0).count()
    };
    // The kernel's device reports less about other nodes.
    let status = node.encryption_status().await.unwrap();
    let is_ours = status["devices"][0]["backend"] != "kernel";
    let kernel_has_it = Path::new("/sys/module/wireguard").exists();
    assert_eq!(is_ours, !kernel_has_it, "{status:#}");
    let ages = "clustermesh_node_wireguard_peer_last_handshake_seconds{";
    let ages = text.lines().filter(|line| line.starts_with(ages));
    // -1 means that there was no handshake.
    let shaken = ages.filter(|line| !line.ends_with(" -1"));
    assert_eq!(shaken.count(), others, "{text}");
    let mut counted = vec!["received_bytes", "sent_bytes"];
    if is_ours {
        counted.push("handshakes");
    }
    for name in counted {
        let name = format!("clustermesh_node_wireguard_peer_{name}");
        assert_eq!(above_zero(&name), others, "{name} in {text}");
    }
    for (start, count) in [
        ("clustermesh_node_wireguard_node_sent_bytes", others),
        ("clustermesh_node_wireguard_nodes{traffic=\"encrypted\"}", 1),
        ("clustermesh_node_wireguard_nodes{traffic=\"clear\"}", 0),
        (
            "clustermesh_node_wire_bytes_total{way=\"encrypted-out\"}",
            1,
        ),
        ("clustermesh_node_wire_bytes_total{way=\"encrypted-in\"}", 1),
        ("clustermesh_node_conditions{code=\"wireguard-fails\"", 0),
    ] {
        assert_eq!(above_zero(start), count, "{start} in {text}");
    }
    let has_events = text.contains("clustermesh_node_wireguard_device_events{");
    assert_eq!(has_events, is_ours, "{text}");
}

#[tokio::test(flavor = "multi_thread")]
async fn what_nodes_say_to_each_other_is_encrypted_where_that_is_wanted() {
    let config = LabConfig {
        encryption: STRICT_NODES,
        ..LabConfig::two_by_two().unwrap()
    };
    let mut lab = Lab::running(config).await.unwrap();
    open_nodes(&lab).await.unwrap();
    let port = PORT.to_string();
    let mut servers = Vec::new();
    for node in lab.clusters().iter().flat_map(Cluster::nodes) {
        until_traffic(node, "encrypted", 3).await.unwrap();
        let mut command = node.command(&node.binaries().join("clustermesh-lab-traffic"));
        command.args([
            "serve",
            "--name",
            node.name(),
            "--tcp",
            &port,
            "--udp",
            &port,
        ]);
        let log = node.folder().join("serve.log");
        let server = Process::start_ready("serve", &mut command, &log).await;
        servers.push(server.unwrap());
    }
    let taps = Capture::everywhere(&lab, &nodes_in_clear(&lab))
        .await
        .unwrap();
    all_talk(&lab).await;
    let datagrams = datagrams(&lab);
    let node = lab.cluster_mut(0).node_mut(0);
    node.stop_agent(Signal::SIGKILL).await.unwrap();
    all_talk(&lab).await;
    let node = lab.cluster_mut(0).node_mut(0);
    node.start_agent().await.unwrap();
    node.rotate_keys().await.unwrap();
    all_talk(&lab).await;
    for node in lab.clusters().iter().flat_map(Cluster::nodes) {
        until_epoch(node, 1).await.unwrap();
    }
    all_talk(&lab).await;
    for node in lab.clusters().iter().flat_map(Cluster::nodes) {
        shows_its_peers(node, 3).await;
    }
    for datagrams in datagrams {
        let report = datagrams.finish().await.unwrap();
        assert!(report["received"].as_u64() > Some(10), "{report}");
    }
    nothing_in_clear(taps).await.unwrap();
    drop(servers);
    assert_eq!(lab.remove().await, Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread")]
async fn strict_nodes_come_to_encrypt_what_is_their_own_without_losing_a_packet() {
    let mut lab = two_nodes("mode = \"all\"\nstrict = true").await;
    lab.start().await.unwrap();
    until_both_reach(&lab).await;
    let nodes = lab.cluster(0).nodes();
    let mut pings = Vec::new();
    for (from, to) in [(0, 1), (1, 0)] {
        let (to, _) = nodes[to].underlay_addresses();
        let mut ping = nodes[from].command(Path::new("ping"));
        ping.args(["-n", "-i", "0.05", "-W", "5", &to]);
        let log = nodes[from].folder().join("ping.log");
        pings.push(Process::start("ping", &mut ping, &log).unwrap());
    }
    for settings in [
        "mode = \"all\"",
        "mode = \"all\"\nnodes = true",
        STRICT_NODES,
    ] {
        for index in [0, 1] {
            let node = lab.cluster_mut(0).node_mut(index);
            node.stop_agent(Signal::SIGTERM).await.unwrap();
            node.set_encryption(settings);
            node.start_agent().await.unwrap();
            until_both_reach(&lab).await;
        }
    }
    for ping in pings {
        let log = ping.log().to_owned();
        ping.stop(Signal::SIGINT).await.unwrap();
        let text = std::fs::read_to_string(log).unwrap();
        let line = text.lines().find(|line| line.contains("received")).unwrap();
        let sent: usize = line.split(' ').next().unwrap().parse().unwrap();
        let missing = sent - answered(&text);
        assert!(sent > 100 && missing <= PINGS_ON_THEIR_WAY_MAX, "{line}");
    }
    let taps = Capture::everywhere(&lab, &nodes_in_clear(&lab))
        .await
        .unwrap();
    until_both_reach(&lab).await;
    nothing_in_clear(taps).await.unwrap();
    // A node that goes back to the old setting is no longer reached, and a warning names it.
    let node = lab.cluster_mut(0).node_mut(1);
    node.stop_agent(Signal::SIGTERM).await.unwrap();
    node.set_encryption("mode = \"all\"\nstrict = true");
    node.start_agent().await.unwrap();
    until_warned(lab.cluster(0).node(0), &["encryption.nodes", "a/n2"])
        .await
        .unwrap();
    let nodes = lab.cluster(0).nodes();
    assert!(ping(&nodes[1], &nodes[0]).await.is_err());
    assert_eq!(lab.remove().await, Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_is_installed_anew_gets_into_a_strict_mesh_with_its_new_key() {
    let mut lab = two_nodes(STRICT_NODES).await;
    lab.start().await.unwrap();
    let before = until_both_reach(&lab).await;
    let taps = Capture::everywhere(&lab, &nodes_in_clear(&lab))
        .await
        .unwrap();
    let node = lab.cluster_mut(0).node_mut(0);
    node.stop_agent(Signal::SIGKILL).await.unwrap();
    node.cleanup().await.unwrap();
    node.start_agent().await.unwrap();
    let after = until_both_reach(&lab).await;
    assert_ne!(
        before["devices"][0]["public_key"],
        after["devices"][0]["public_key"]
    );
    nothing_in_clear(taps).await.unwrap();
    assert_eq!(lab.remove().await, Vec::<String>::new());
}

/// Waits until the first node reaches all others of two clusters of two encrypted, and they reach it.
async fn all_reached_encrypted(lab: &Lab) {
    let nodes: Vec<&Node> = lab.clusters().iter().flat_map(Cluster::nodes).collect();
    for node in &nodes {
        until_traffic(node, "encrypted", 3).await.unwrap();
    }
    until("all are reached", || async {
        for other in &nodes[1..] {
            ping(nodes[0], other).await?;
            ping(other, nodes[0]).await?;
        }
        Ok(Some(()))
    })
    .await
    .unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn keys_are_learnt_from_servers_on_nodes_whose_own_keys_nobody_knows() {
    let config = LabConfig {
        encryption: STRICT_NODES,
        servers_on_nodes: true,
        ..LabConfig::two_by_two().unwrap()
    };
    let mut lab = Lab::build(config).await.unwrap();
    let taps = Capture::everywhere(&lab, &nodes_in_clear(&lab))
        .await
        .unwrap();
    lab.start().await.unwrap();
    all_reached_encrypted(&lab).await;
    // The node with the server gets another key. The other nodes can learn it only from that server.
    let node = lab.cluster_mut(0).node_mut(0);
    node.stop_agent(Signal::SIGKILL).await.unwrap();
    node.cleanup().await.unwrap();
    node.start_agent().await.unwrap();
    all_reached_encrypted(&lab).await;
    nothing_in_clear(taps).await.unwrap();
    assert_eq!(lab.remove().await, Vec::<String>::new());
}

/// Drops fragments, as many clouds and firewalls do.
const NO_FRAGMENTS: &str = "table netdev whole { chain in { type filter hook ingress device eth0 priority 0; \
     ip frag-off & 0x3fff != 0 drop; ip6 nexthdr 44 drop; }; }";

#[tokio::test(flavor = "multi_thread")]
async fn a_network_that_passes_no_fragments_carries_all_that_nodes_say() {
    let mut lab = two_nodes("mode = \"all\"\nnodes = true").await;
    lab.start().await.unwrap();
    until_both_reach(&lab).await;
    let nodes = lab.cluster(0).nodes();
    for node in nodes {
        let mut nft = node.command(Path::new("nft"));
        run(nft.arg(NO_FRAGMENTS)).await.unwrap();
    }
    let (v4, v6) = nodes[1].underlay_addresses();
    for address in [v4, v6] {
        // One full packet of the underlay, and one datagram that needs many.
        for bytes in ["1452", "20000"] {
            let what = format!("{address} answers {bytes} bytes");
            until(&what, || async {
                let mut ping = nodes[0].command(Path::new("ping"));
                ping.args(["-c", "3", "-i", "0.05", "-W", "2", "-s", bytes, &address]);
                Ok(run(&mut ping).await.ok())
            })
            .await
            .unwrap();
        }
    }
    assert_eq!(lab.remove().await, Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_device_that_somebody_changes_is_set_up_again() {
    let mut lab = two_nodes(STRICT_NODES).await;
    lab.start().await.unwrap();
    until_both_reach(&lab).await;
    let node = lab.cluster(0).node(0);
    for change in ["link set cm_wg0 down", "link set cm_wg0 mtu 700"] {
        ip_batch(Some(node.netns()), change).await.unwrap();
        until("it is as it was", || async {
            let mut command = node.command(Path::new("ip"));
            let output = run(command.args(["-j", "link", "show", "cm_wg0"])).await?;
            let link: Value = serde_json::from_slice(&output.stdout)?;
            let is_up = link[0]["flags"].to_string().contains("\"UP\"");
            Ok((is_up && link[0]["mtu"].as_u64() > Some(1_400)).then_some(()))
        })
        .await
        .unwrap();
        until_both_reach(&lab).await;
    }
    assert_eq!(lab.remove().await, Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_gets_another_address_is_reached_there_encrypted() {
    let mut lab = two_nodes("mode = \"all\"\nstrict = true").await;
    // Without this setting the agent uses all addresses that its device has.
    lab.cluster_mut(0).node_mut(0).edit_config(|text| {
        let lines = text
            .lines()
            .filter(|line| !line.starts_with("underlay_addresses"));
        lines.collect::<Vec<_>>().join("\n")
    });
    lab.start().await.unwrap();
    for node in lab.cluster(0).nodes() {
        until_traffic(node, "encrypted", 1).await.unwrap();
    }
    let (pods, servers) = pods(&lab).await.unwrap();
    all_reach_all(&pods).await.unwrap();
    let taps = Capture::everywhere(&lab, PODS_IN_CLEAR).await.unwrap();
    let node = lab.cluster(0).node(0);
    let (mut held, _) = node.underlay_addresses();
    for next in ["172.30.1.101", "172.30.1.102", "172.30.1.103"] {
        // The routes disappear with the address.
        let lines = format!(
            "addr del {held}/24 dev eth0\naddr add {next}/24 dev eth0\nroute add default via 172.30.1.1\n"
        );
        ip_batch(Some(node.netns()), &lines).await.unwrap();
        held = next.to_owned();
        until("the other node knows the address", || async {
            // The node's record must have it. WireGuard itself learns the new address earlier, from incoming packets.
            let status = lab.cluster(0).node(1).encryption_status().await?;
            let allowed = status["peers"][0]["allowed_ips"].as_array().cloned();
            let is_there = |ip: &Value| *ip == format!("{held}/32");
            Ok(allowed
                .unwrap_or_default()
                .iter()
                .any(is_there)
                .then_some(()))
        })
        .await
        .unwrap();
        until_first_reaches_all(&pods).await.unwrap();
        all_reach_all(&pods).await.unwrap();
    }
    nothing_in_clear(taps).await.unwrap();
    drop(servers);
    assert_eq!(lab.remove().await, Vec::<String>::new());
}

/// Address translation in front of a node: WireGuard's packets leave from other ports, and nothing unexpected reaches
/// its own ports.
const TRANSLATION: &str = "table ip translation {
    chain out {
        type nat hook postrouting priority srcnat
        udp sport 51871-51872 masquerade to :40000-40999
    }
    chain in {
        type filter hook prerouting priority mangle
        iifname eth0 udp dport 51871-51872 ct direction original drop
    }
}";

#[tokio::test(flavor = "multi_thread")]
async fn a_node_behind_address_translation_is_reached_as_it_keeps_the_way_open() {
    let mut lab = two_nodes("mode = \"all\"\nstrict = true\nkeepalive_seconds = 1").await;
    let node = lab.cluster(0).node(0);
    let mut nft = node.command(Path::new("nft"));
    run(nft.arg(TRANSLATION)).await.unwrap();
    lab.start().await.unwrap();
    for node in lab.cluster(0).nodes() {
        until_traffic(node, "encrypted", 1).await.unwrap();
    }
    let (pods, servers) = pods(&lab).await.unwrap();
    until_first_reaches_all(&pods).await.unwrap();
    all_reach_all(&pods).await.unwrap();
    // The other node's new agent knows only the record of this node. Its device knows the translated address.
    let node = lab.cluster_mut(0).node_mut(1);
    node.stop_agent(Signal::SIGKILL).await.unwrap();
    node.start_agent().await.unwrap();
    let status = until_traffic(node, "encrypted", 1).await.unwrap();
    let endpoint = status["peers"][0]["endpoint"].as_str().unwrap();
    assert!(endpoint.starts_with("172.30.1.11:40"), "{endpoint}");
    all_reach_all(&pods).await.unwrap();
    node.rotate_keys().await.unwrap();
    for node in lab.cluster(0).nodes() {
        until_epoch(node, 1).await.unwrap();
    }
    all_reach_all(&pods).await.unwrap();
    drop(servers);
    assert_eq!(lab.remove().await, Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_closed_second_port_is_named_and_costs_nothing_but_the_new_keys() {
    let mut lab = two_nodes("mode = \"all\"\nstrict = true\nclusters = { wset = \"off\" }").await;
    lab.start().await.unwrap();
    until_both_reach(&lab).await;
    let nodes = lab.cluster(0).nodes();
    let closed = "table inet closed { chain input { type filter hook input priority 0; udp dport 51872 drop; }; }";
    let mut nft = nodes[1].command(Path::new("nft"));
    run(nft.arg(closed)).await.unwrap();
    nodes[0].rotate_keys().await.unwrap();
    for words in [["a/n2", "51872"], ["wset", "typing error"]] {
        until_warned(&nodes[0], &words).await.unwrap();
    }
    ping(&nodes[0], &nodes[1]).await.unwrap();
    ping(&nodes[1], &nodes[0]).await.unwrap();
    let mut nft = nodes[1].command(Path::new("nft"));
    run(nft.arg("delete table inet closed")).await.unwrap();
    for node in nodes {
        until_epoch(node, 1).await.unwrap();
    }
    until_both_reach(&lab).await;
    assert_eq!(lab.remove().await, Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_key_changes_by_its_age_and_a_damaged_or_copied_one_is_refused_by_name() {
    let mut lab = two_nodes(STRICT_NODES).await;
    lab.start().await.unwrap();
    until_both_reach(&lab).await;
    // The key is a day and an hour old.
    let node = lab.cluster_mut(0).node_mut(0);
    let file = node.state_folder().join(KEY_FILE);
    node.stop_agent(Signal::SIGTERM).await.unwrap();
    let made = SystemTime::now() - Duration::from_secs(25 * 3_600);
    let key = std::fs::File::options().append(true).open(&file).unwrap();
    key.set_modified(made).unwrap();
    node.start_agent().await.unwrap();
    for node in lab.cluster(0).nodes() {
        until_epoch(node, 1).await.unwrap();
    }
    until_both_reach(&lab).await;

    let first = std::fs::read(&file).unwrap();
    let node = lab.cluster_mut(0).node_mut(1);
    let file = node.state_folder().join(KEY_FILE);
    node.stop_agent(Signal::SIGTERM).await.unwrap();
    let own = std::fs::read(&file).unwrap();
    std::fs::write(&file, "garbage").unwrap();
    let config = node.config_text().to_owned();
    let (code, log) = node.failing_agent("damaged", &config).await.unwrap();
    assert_ne!(code, Some(0));
    assert!(log.contains(KEY_FILE) && log.contains("damaged"), "{log}");

    // The same key as on another node, as on machines that were copied from one image.
    std::fs::write(&file, &first).unwrap();
    node.start_agent().await.unwrap();
    let copy = lab.cluster(0).node(1);
    until("the server's refusal in the copy's log", || async {
        let log = std::fs::read_to_string(copy.agent()?.log())?;
        Ok(log
            .contains("its WireGuard key belongs to node a/n1")
            .then_some(()))
    })
    .await
    .unwrap();
    let node = lab.cluster_mut(0).node_mut(1);
    node.stop_agent(Signal::SIGTERM).await.unwrap();
    std::fs::write(&file, &own).unwrap();
    node.start_agent().await.unwrap();
    until_both_reach(&lab).await;
    assert_eq!(lab.remove().await, Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_device_that_starts_with_an_earlier_clock_is_reached_within_seconds() {
    let mut lab =
        two_nodes("backend = \"userspace\"\nmode = \"all\"\nstrict = true\nnodes = true").await;
    let clock = WallClock::new(lab.folder(), "n1").await.unwrap();
    clock.give_to_node(lab.cluster_mut(0).node_mut(0));
    lab.start().await.unwrap();
    until_both_reach(&lab).await;
    // Half an hour back, because the lab's certificates became valid an hour ago.
    clock.set_ahead_seconds(-1_800).unwrap();
    let node = lab.cluster(0).node(0);
    kill_device(node).await.unwrap();
    until("the new device's first line half an hour ago", || async {
        let log = node.agent()?.log_tail();
        let of_device = |line: &&str| line.contains("::program: WireGuard device is ready");
        let last = log.lines().rev().find(of_device).and_then(ahead_by_log);
        // The line was written some time ago, so the difference may be larger.
        Ok(last.filter(|ahead| (-1_900..=-1_800).contains(ahead)))
    })
    .await
    .unwrap();
    let reached = tokio::time::timeout(REACHED_MAX, until_both_reach(&lab));
    reached.await.unwrap();
    assert_eq!(lab.remove().await, Vec::<String>::new());
}

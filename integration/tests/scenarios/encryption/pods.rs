//! Encryption between nodes, judged by captures at the routers' ports and by the connections of pods.

use std::path::Path;
use std::time::Instant;

use clustermesh_ebpf_abi::LAYOUT_VERSION;
use clustermesh_integration::lab::capture::{Capture, PODS_IN_CLEAR, WIREGUARD};
use clustermesh_integration::lab::cluster::Cluster;
use clustermesh_integration::lab::host::run;
use clustermesh_integration::lab::node::Node;
use clustermesh_integration::lab::pod::Pod;
use clustermesh_integration::lab::process::Process;
use clustermesh_integration::lab::{Lab, LabConfig};
use clustermesh_integration::promise;
use clustermesh_integration::scenario::encrypted::{
    ECHO_MS_MAX, Streams, all_backends_answer, all_reach_all, kill_device, nodes_reach_pods,
    nothing_in_clear, pods, pods_reach_nodes, serve, until_epoch, until_first_reaches_all,
    until_traffic,
};
use clustermesh_integration::scenario::{NAMESPACE, WAIT_SECONDS, until, workload};
use futures_util::future::join_all;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json};

/// Echo requests while keys change: half a minute of them.
const ECHOES: &str = "1500";
/// TCP doubles its pauses, so an echo may take twice the outage. This is for the first pause and a busy machine, milliseconds.
const OUTAGE_SLACK_MS: u64 = 10_000;

async fn lab_with(encryption: &'static str, underlay_v6: bool) -> Lab {
    let config = LabConfig {
        encryption,
        underlay_v6,
        ..LabConfig::two_by_two().unwrap()
    };
    Lab::running(config).await.unwrap()
}

async fn everything_is_encrypted(underlay_v6: bool) {
    let mut lab = lab_with("mode = \"all\"\nstrict = true", underlay_v6).await;
    let taps = Capture::everywhere(&lab, PODS_IN_CLEAR).await.unwrap();
    for cluster in lab.clusters() {
        for node in cluster.nodes() {
            until_traffic(node, "encrypted", 3).await.unwrap();
        }
    }
    let (pods, servers) = pods(&lab).await.unwrap();
    all_reach_all(&pods).await.unwrap();
    all_backends_answer(&lab, &pods).await.unwrap();
    nodes_reach_pods(&lab, &pods).await.unwrap();
    pods_reach_nodes(&lab, &pods).await.unwrap();
    let streams = Streams::begin(&pods).await.unwrap();
    // The device outlives the agent, so connections notice neither the agent's death nor its return.
    let node = lab.cluster_mut(0).node_mut(0);
    let before = node.encryption_status().await.unwrap();
    node.stop_agent(Signal::SIGKILL).await.unwrap();
    all_reach_all(&pods).await.unwrap();
    let node = lab.cluster_mut(0).node_mut(0);
    node.start_agent().await.unwrap();
    let after = until_traffic(lab.cluster(0).node(0), "encrypted", 3)
        .await
        .unwrap();
    assert_eq!(
        before["devices"][0]["public_key"],
        after["devices"][0]["public_key"]
    );
    all_reach_all(&pods).await.unwrap();
    streams.finish().await.unwrap();
    for cluster in lab.clusters() {
        for node in cluster.nodes() {
            let status = node.encryption_status().await.unwrap();
            assert_eq!(status["encrypted_percent"], 100.0, "{status}");
            for peer in status["peers"].as_array().unwrap() {
                assert_eq!(peer["session"], "established", "{peer}");
                assert!(peer["sent_bytes"].as_u64().unwrap() > 0, "{peer}");
            }
        }
    }
    nothing_in_clear(taps).await.unwrap();
    drop(servers);
    assert_eq!(lab.remove().await, Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread")]
async fn nothing_between_pods_leaves_in_clear_over_ipv4_also_without_the_agent() {
    everything_is_encrypted(false).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn nothing_between_pods_leaves_in_clear_over_ipv6_also_without_the_agent() {
    everything_is_encrypted(true).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn between_clusters_alone_is_encrypted_where_no_more_is_wanted() {
    let lab = lab_with("mode = \"inter-cluster\"\nstrict = true", false).await;
    for cluster in lab.clusters() {
        for node in cluster.nodes() {
            until_traffic(node, "encrypted", 2).await.unwrap();
            until_traffic(node, "clear", 1).await.unwrap();
        }
    }
    let across =
        "(net 172.30.1.0/24 and net 172.30.2.0/24) or (net fd30:1::/64 and net fd30:2::/64)";
    let across = format!("udp port 8472 and ({across})");
    let across = Capture::everywhere(&lab, &across).await.unwrap();
    let any = Capture::everywhere(&lab, PODS_IN_CLEAR).await.unwrap();
    let (pods, servers) = pods(&lab).await.unwrap();
    all_reach_all(&pods).await.unwrap();
    all_backends_answer(&lab, &pods).await.unwrap();
    for tap in any {
        assert!(
            !tap.close().await.unwrap().is_empty(),
            "nothing is in clear"
        );
    }
    nothing_in_clear(across).await.unwrap();
    drop(servers);
    assert_eq!(lab.remove().await, Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_turns_encryption_on_and_off_again_node_by_node() {
    let set = async |lab: &mut Lab, place, settings| {
        let node = lab.cluster_mut(0).node_mut(place);
        node.stop_agent(Signal::SIGTERM).await.unwrap();
        node.set_encryption(settings);
        node.start_agent().await.unwrap();
    };
    let mut lab = Lab::running(LabConfig::one_cluster(2).unwrap())
        .await
        .unwrap();
    lab.cluster(0).wait_converged().await.unwrap();
    set(&mut lab, 0, "mode = \"all\"").await;
    let taps = Capture::everywhere(&lab, PODS_IN_CLEAR).await.unwrap();
    until_traffic(lab.cluster(0).node(0), "clear", 1)
        .await
        .unwrap();
    let (pods, servers) = pods(&lab).await.unwrap();
    all_reach_all(&pods).await.unwrap();
    let streams = Streams::begin(&pods).await.unwrap();
    // The capture does see unencrypted packets.
    for tap in taps {
        let seen = tap.close().await.unwrap();
        assert!(seen.len() > 100, "{seen:?}");
    }
    set(&mut lab, 1, "mode = \"all\"").await;
    for node in lab.cluster(0).nodes() {
        until_traffic(node, "encrypted", 1).await.unwrap();
    }
    let taps = Capture::everywhere(&lab, PODS_IN_CLEAR).await.unwrap();
    all_reach_all(&pods).await.unwrap();
    nothing_in_clear(taps).await.unwrap();
    // Now back again, the first node before the second loses its key. The device is removed when nobody sends to it any more.
    set(&mut lab, 0, "mode = \"inter-cluster\"").await;
    set(&mut lab, 1, "").await;
    until_traffic(lab.cluster(0).node(0), "clear", 1)
        .await
        .unwrap();
    all_reach_all(&pods).await.unwrap();
    until("the device is gone", || async {
        let node = lab.cluster(0).node(1);
        let links = run(node.command(Path::new("ip")).arg("link")).await?;
        let has_link = String::from_utf8(links.stdout)?.contains("cm_wg");
        Ok((!has_link && node.wireguard_pid().is_err()).then_some(()))
    })
    .await
    .unwrap();
    all_reach_all(&pods).await.unwrap();
    streams.finish().await.unwrap();
    drop(servers);
    assert_eq!(lab.remove().await, Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_device_that_dies_is_started_again_and_nothing_leaves_in_clear_meanwhile() {
    let mut lab = lab_with(
        "backend = \"userspace\"\nmode = \"all\"\nstrict = true",
        false,
    )
    .await;
    let taps = Capture::everywhere(&lab, PODS_IN_CLEAR).await.unwrap();
    for cluster in lab.clusters() {
        for node in cluster.nodes() {
            until_traffic(node, "encrypted", 3).await.unwrap();
        }
    }
    let (pods, servers) = pods(&lab).await.unwrap();
    all_reach_all(&pods).await.unwrap();
    let streams = Streams::begin(&pods).await.unwrap();
    let node = lab.cluster(0).node(0);
    kill_device(node).await.unwrap();
    until_traffic(node, "encrypted", 3).await.unwrap();
    until_first_reaches_all(&pods).await.unwrap();
    all_reach_all(&pods).await.unwrap();
    streams.finish_within(ECHO_MS_MAX).await.unwrap();
    // Agent and device die together, as when a container ends. Only the kernel's programs are left.
    let streams = Streams::begin(&pods).await.unwrap();
    let device = node.wireguard_pid().unwrap();
    let node = lab.cluster_mut(0).node_mut(0);
    node.stop_agent(Signal::SIGKILL).await.unwrap();
    let died = Instant::now();
    kill(device, Signal::SIGKILL).unwrap();
    until("the device is gone", || async {
        let runs = lab.cluster(0).node(0).wireguard_pid();
        Ok(runs.is_err().then_some(()))
    })
    .await
    .unwrap();
    nobody_is_reached(lab.cluster(0).node(0), &pods[0], &pods[1..]).await;
    let node = lab.cluster_mut(0).node_mut(0);
    node.start_agent().await.unwrap();
    until_first_reaches_all(&pods).await.unwrap();
    let echo_ms_max = 2 * promise::ms(died.elapsed()) + OUTAGE_SLACK_MS;
    all_reach_all(&pods).await.unwrap();
    streams.finish_within(echo_ms_max).await.unwrap();
    nothing_in_clear(taps).await.unwrap();
    drop(servers);
    assert_eq!(lab.remove().await, Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread")]
async fn who_has_a_key_is_never_sent_to_in_clear_also_without_strict() {
    let mut lab = lab_with("backend = \"userspace\"\nmode = \"all\"", false).await;
    for node in lab.clusters().iter().flat_map(Cluster::nodes) {
        until_traffic(node, "encrypted", 3).await.unwrap();
    }
    let taps = Capture::everywhere(&lab, PODS_IN_CLEAR).await.unwrap();
    let (mut pods, mut servers) = pods(&lab).await.unwrap();
    all_reach_all(&pods).await.unwrap();
    let streams = Streams::begin(&pods[1..]).await.unwrap();
    // A device dies.
    let node = lab.cluster(0).node(0);
    kill_device(node).await.unwrap();
    until_first_reaches_all(&pods).await.unwrap();
    // The keys change, so that a node that boots does not know the new ones.
    let mut rotate = node.command(&node.binaries().join("clustermesh"));
    rotate.args(["encryption", "rotate", "--wait", "--timeout", "60s"]);
    run(rotate.arg("--socket").arg(node.socket()))
        .await
        .unwrap();
    let status = node.encryption_status().await.unwrap();
    assert_eq!(status["devices"].as_array().unwrap().len(), 1);
    for node in lab.clusters().iter().flat_map(Cluster::nodes) {
        until_epoch(node, 1).await.unwrap();
    }
    let node = lab.cluster_mut(0).node_mut(0);
    node.stop_agent(Signal::SIGKILL).await.unwrap();
    drop(servers.remove(0));
    let pod = pods.remove(0);
    let name = pod.name().to_owned();
    pod.delete().await.unwrap();
    node.uninstall().await.unwrap();
    node.start_agent().await.unwrap();
    pods.insert(0, node.add_pod(NAMESPACE, &name).await.unwrap());
    until_first_reaches_all(&pods).await.unwrap();
    streams.finish_within(ECHO_MS_MAX).await.unwrap();
    nothing_in_clear(taps).await.unwrap();
    drop(servers);
    assert_eq!(lab.remove().await, Vec::<String>::new());
}

/// Everything that decides how a node's packets are encrypted: the device's process, its keys, and the keys of other
/// nodes.
async fn keys_of(node: &Node) -> (Option<Pid>, Value) {
    let status = until_traffic(node, "encrypted", 3).await.unwrap();
    let keys = |list: &str| -> Vec<Value> {
        let of = status[list].as_array().unwrap().iter();
        of.map(|one| json!([one["public_key"], one["epoch"]]))
            .collect()
    };
    let (mut devices, mut peers) = (keys("devices"), keys("peers"));
    for list in [&mut devices, &mut peers] {
        list.sort_by_key(Value::to_string);
    }
    (
        // There is no process if the kernel runs the device.
        node.wireguard_pid().ok(),
        json!({"devices": devices, "peers": peers}),
    )
}

#[tokio::test(flavor = "multi_thread")]
async fn an_agent_with_another_map_layout_takes_over_without_a_new_key_or_clear_text() {
    let mut lab = lab_with("mode = \"all\"\nstrict = true", false).await;
    let other = lab.config().binaries.join("layout-next/clustermesh-node");
    let nodes: Vec<&Node> = lab.clusters().iter().flat_map(Cluster::nodes).collect();
    let mut before = Vec::new();
    for node in nodes {
        before.push(keys_of(node).await);
    }
    let (pods, servers) = pods(&lab).await.unwrap();
    all_reach_all(&pods).await.unwrap();
    let late = workload("late", "late");
    lab.cluster(0).apply(&late).await.unwrap();
    let taps = Capture::everywhere(&lab, PODS_IN_CLEAR).await.unwrap();
    let sealed = Capture::everywhere(&lab, WIREGUARD).await.unwrap();
    let streams = Streams::begin(&pods).await.unwrap();
    let own = lab.config().binaries.join("clustermesh-node");
    let mut layouts = Vec::new();
    // To the other build and back, because a downgrade is a change of layout, too.
    for program in [&other, &own] {
        let node = lab.cluster_mut(0).node_mut(0);
        node.stop_agent(Signal::SIGTERM).await.unwrap();
        node.start_agent_of(program).await.unwrap();
        // A pod may start while the new maps are being filled. It must be reachable as soon as others know it.
        let node = lab.cluster(0).node(0);
        let late = node.add_pod(NAMESPACE, "late").await.unwrap();
        until("others know the pod", || async {
            for v6 in [false, true] {
                pods[1].ping(late.address(v6)?).await?;
                late.ping(pods[2].address(v6)?).await?;
            }
            Ok(Some(()))
        })
        .await
        .unwrap();
        late.delete().await.unwrap();
        lab.cluster(0).wait_converged().await.unwrap();
        let status = lab.cluster(0).node(0).agent_status().await.unwrap();
        layouts.push(status["map_layout_version"].clone());
        all_reach_all(&pods).await.unwrap();
        let nodes = lab.clusters().iter().flat_map(Cluster::nodes);
        for (node, before) in nodes.zip(&before) {
            assert_eq!(keys_of(node).await, *before, "{}", node.netns());
        }
    }
    assert_ne!(layouts[0], layouts[1], "both builds have the same layout");
    assert_eq!(layouts[1], LAYOUT_VERSION);
    streams.finish().await.unwrap();
    for tap in sealed {
        assert!(!tap.close().await.unwrap().is_empty(), "nothing is sealed");
    }
    nothing_in_clear(taps).await.unwrap();
    drop(servers);
    assert_eq!(lab.remove().await, Vec::<String>::new());
}

/// Sends echo requests between every two pods, a hundred a second. Each process ends by itself.
fn pings(pods: &[Pod], folder: &Path) -> Vec<(Process, String)> {
    let mut pings = Vec::new();
    for from in pods {
        for to in pods.iter().filter(|to| to.name() != from.name()) {
            let v6 = from.name() < to.name();
            let what = format!("{} to {} v6 {v6}", from.name(), to.name());
            let mut command = from.command(Path::new("ping"));
            command.args(["-n", "-q", "-i", "0.02", "-c", ECHOES, "-W", "10"]);
            command.arg(to.address(v6).unwrap());
            let log = folder.join(format!("ping-{}-{}.log", from.name(), to.name()));
            pings.push((Process::start(&what, &mut command, &log).unwrap(), what));
        }
    }
    pings
}

#[tokio::test(flavor = "multi_thread")]
async fn keys_change_on_every_node_without_losing_a_packet() {
    let lab = lab_with("mode = \"all\"\nstrict = true", false).await;
    let taps = Capture::everywhere(&lab, PODS_IN_CLEAR).await.unwrap();
    let nodes: Vec<&Node> = lab.clusters().iter().flat_map(Cluster::nodes).collect();
    let mut before = Vec::new();
    for node in &nodes {
        let status = until_traffic(node, "encrypted", 3).await.unwrap();
        before.push(status["devices"][0]["public_key"].clone());
    }
    let (pods, servers) = pods(&lab).await.unwrap();
    all_reach_all(&pods).await.unwrap();
    let streams = Streams::begin(&pods).await.unwrap();
    // A container that ended without a DEL does not stop the change of keys.
    lab.cluster(0)
        .apply(&workload("lost", "lost"))
        .await
        .unwrap();
    let lost = nodes[0].add_pod(NAMESPACE, "lost").await.unwrap();
    let mut command = lost.command(Path::new("ip"));
    run(command.args(["link", "delete", "eth0"])).await.unwrap();
    let pings = pings(&pods, lab.folder());
    nodes[0].rotate_keys().await.unwrap();
    for (node, before) in nodes.iter().zip(&before) {
        let status = until_epoch(node, 1).await.unwrap();
        assert_ne!(status["devices"][0]["public_key"], *before);
    }
    for (ping, what) in pings {
        let log = ping.log().to_owned();
        ping.wait().await.unwrap();
        let text = std::fs::read_to_string(log).unwrap();
        let all = format!("{ECHOES} packets transmitted, {ECHOES} received");
        assert!(text.contains(&all), "{what}: {text}");
    }
    for node in &nodes {
        let status = until_traffic(node, "encrypted", 3).await.unwrap();
        let peers = status["peers"].as_array().unwrap();
        assert!(peers.iter().all(|peer| peer["epoch"] == 1), "{status:#}");
    }
    all_reach_all(&pods).await.unwrap();
    streams.finish().await.unwrap();
    nothing_in_clear(taps).await.unwrap();
    drop(servers);
    assert_eq!(lab.remove().await, Vec::<String>::new());
}

/// Tries every way to pods of other nodes, from a pod and from the host. None may reach them.
async fn nobody_is_reached(node: &Node, pod: &Pod, others: &[Pod]) {
    let ways = others.iter().flat_map(|to| [(to, false), (to, true)]);
    let tried = ways.map(|(to, v6)| async move {
        let address = to.address(v6).unwrap();
        for mut ping in [
            pod.command(Path::new("ping")),
            node.command(Path::new("ping")),
        ] {
            ping.args(["-n", "-c", "3", "-i", "0.05", "-W", "1", address]);
            let reached = run(&mut ping).await;
            assert!(reached.is_err(), "{} is reached", to.name());
        }
    });
    join_all(tried).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_boots_while_its_server_is_away_sends_nothing_in_clear() {
    let mut lab = lab_with("mode = \"all\"\nstrict = true", false).await;
    for cluster in lab.clusters() {
        for node in cluster.nodes() {
            until_traffic(node, "encrypted", 3).await.unwrap();
        }
    }
    let (mut pods, mut servers) = pods(&lab).await.unwrap();
    all_reach_all(&pods).await.unwrap();
    let node = lab.cluster(0).node(0);
    until("three nodes and the own range", || async {
        let status = node.agent_status().await?;
        let prefixes = status["map_entries"]["mesh"].as_u64().unwrap_or(0);
        Ok((prefixes >= 16).then_some(()))
    })
    .await
    .unwrap();
    // The node reboots without a server. Only its state folder is left.
    lab.cluster_mut(0)
        .stop_server(Signal::SIGKILL)
        .await
        .unwrap();
    let node = lab.cluster_mut(0).node_mut(0);
    node.stop_agent(Signal::SIGKILL).await.unwrap();
    drop(servers.remove(0));
    let pod = pods.remove(0);
    let name = pod.name().to_owned();
    pod.delete().await.unwrap();
    // The records let the pod start, but cover no address of another node.
    let prefixes = ["clustermesh.io/workloads/", "cilium/state/identities/"];
    let cached = crate::cache::with_only(node, &prefixes).unwrap();
    node.uninstall().await.unwrap();
    std::fs::write(crate::cache::path(node), cached).unwrap();
    assert!(!node.bpffs().join("clustermesh").exists(), "pins are left");
    let taps = Capture::everywhere(&lab, PODS_IN_CLEAR).await.unwrap();
    let node = lab.cluster_mut(0).node_mut(0);
    node.start_agent().await.unwrap();
    let node = lab.cluster(0).node(0);
    let pod = node.add_pod(NAMESPACE, &name).await.unwrap();
    nobody_is_reached(node, &pod, &pods).await;
    // Three echo requests to each of three pods, in both families, from pod and host. The host has no route for some of
    // them.
    let dropped = node.drops("mesh-unknown").await.unwrap();
    assert!(dropped >= 18, "{dropped}");
    nothing_in_clear(taps).await.unwrap();
    // Outside addresses can be reached, and so can the node's own pod.
    let (router, own) = (
        format!("172.30.{}.1", lab.cluster(0).id()),
        pod.address(false).unwrap().to_owned(),
    );
    let mut ping = node.command(Path::new("ping"));
    run(ping.args(["-n", "-c", "1", "-W", WAIT_SECONDS, &router]))
        .await
        .unwrap();
    let mut ping = node.command(Path::new("ping"));
    run(ping.args(["-n", "-c", "1", "-W", WAIT_SECONDS, &own]))
        .await
        .unwrap();
    let taps = Capture::everywhere(&lab, PODS_IN_CLEAR).await.unwrap();
    lab.cluster_mut(0).restart_server().await.unwrap();
    until_traffic(lab.cluster(0).node(0), "encrypted", 3)
        .await
        .unwrap();
    pods.insert(0, pod);
    servers.push(serve(&pods[0], "serve-again").await.unwrap());
    until_first_reaches_all(&pods).await.unwrap();
    all_reach_all(&pods).await.unwrap();
    nothing_in_clear(taps).await.unwrap();
    drop(servers);
    assert_eq!(lab.remove().await, Vec::<String>::new());
}

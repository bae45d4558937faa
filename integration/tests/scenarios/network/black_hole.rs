//! A path that drops large packets without any notice. Connections go on, and the alarm names both ends.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;

use clustermesh_integration::lab::host::{run, sh};
use clustermesh_integration::lab::node::Node;
use clustermesh_integration::lab::pod::Pod;
use clustermesh_integration::lab::process::Process;
use clustermesh_integration::lab::{Lab, LabConfig};
use clustermesh_integration::scenario::{NAMESPACE, until, workload};
use serde_json::Value;

/// Largest packet that passes the wide-area link at first, bytes.
const NARROW_BYTES: usize = 1_420;
/// Port of the pods' servers.
const PORT: u16 = 8080;
/// Many full segments, so that a black hole stops the connection.
const MESSAGE_BYTES: &str = "60000";
/// Each connection must receive this much after the path has become narrow, bytes: twenty messages.
const RECEIVED_BYTES_MIN: u64 = 1_200_000;
/// Longest time for one message, milliseconds. The black hole must be found, and the sender's timer must expire.
const MESSAGE_MS_MAX: f64 = 60_000.0;
/// A wide path is tried again less and less often. That may take this many waits.
const WAITS_MAX: usize = 5;
/// Paths are probed this often, to keep the test short.
const PROBE_SECONDS: u32 = 2;

async fn path(from: &Node, cluster: &str, to: &str) -> anyhow::Result<Value> {
    let status = from.agent_status().await?;
    let paths = status["paths"].as_array().cloned().unwrap_or_default();
    let mut found = paths
        .into_iter()
        .filter(|path| path["cluster"] == cluster && path["node"] == to);
    Ok(found.next().unwrap_or_default())
}

async fn until_path(
    from: &Node,
    to: (&str, &str),
    what: &str,
    wanted: impl Fn(&Value) -> bool,
) -> Value {
    for _ in 0..WAITS_MAX {
        let seen = until(what, || async {
            let path = path(from, to.0, to.1).await?;
            Ok(wanted(&path).then_some(path))
        });
        if let Ok(path) = seen.await {
            return path;
        }
    }
    panic!(
        "{what}: {:?}; {}",
        path(from, to.0, to.1).await,
        from.agent().unwrap().log_tail()
    )
}

async fn pod_with_server(lab: &Lab, place: usize) -> (Pod, Process) {
    let cluster = lab.cluster(place);
    let name = format!("web-{}", cluster.name());
    cluster.apply(&workload(&name, "web")).await.unwrap();
    let pod = cluster.node(0).add_pod(NAMESPACE, &name).await.unwrap();
    let port = PORT.to_string();
    let arguments = ["serve", "--name", &name, "--tcp", &port];
    let server = pod.start("serve", &arguments).await.unwrap();
    (pod, server)
}

async fn transfer(from: &Pod, to: &Pod, v6: bool) -> Process {
    let server = SocketAddr::new(to.address(v6).unwrap().parse().unwrap(), PORT).to_string();
    let label = format!("transfer-{v6}");
    let arguments = [
        "stream",
        "--to",
        &server,
        "--every-ms",
        "20",
        "--bytes",
        MESSAGE_BYTES,
    ];
    from.start(&label, &arguments).await.unwrap()
}

/// Bytes that each of the pod's connections has received, by the connection's own address.
async fn received(pod: &Pod) -> anyhow::Result<BTreeMap<String, u64>> {
    let mut command = pod.command(Path::new("ss"));
    let wanted = format!("dport = :{PORT}");
    let output = run(command.args(["-OHtin", "state", "established", &wanted])).await?;
    let text = String::from_utf8(output.stdout)?;
    let connections = text.lines().filter_map(|line| {
        let bytes = line.split_once("bytes_received:")?.1.split(' ').next()?;
        let address = line.split_whitespace().nth(2)?;
        Some((address.to_owned(), bytes.parse().ok()?))
    });
    Ok(connections.collect())
}

async fn until_all_go_on(pod: &Pod, connections: usize) {
    let before = received(pod).await.unwrap();
    assert_eq!(before.len(), connections, "{before:?}");
    for _ in 0..WAITS_MAX {
        let seen = until("messages on all connections", || async {
            let now = received(pod).await?;
            let goes_on = |(address, bytes): (&String, &u64)| {
                now.get(address)
                    .is_some_and(|now| *now >= bytes + RECEIVED_BYTES_MIN)
            };
            Ok(before.iter().all(goes_on).then_some(()))
        });
        if seen.await.is_ok() {
            return;
        }
    }
    panic!("{before:?}, and now {:?}", received(pod).await);
}

async fn connections_outlive_a_black_hole(encryption: &'static str, device_bytes: u64) {
    let config = LabConfig {
        nodes_per_cluster: 1,
        agents_per_cluster: 1,
        encryption,
        ..LabConfig::two_by_two().unwrap()
    };
    let mut lab = Lab::build(config).await.unwrap();
    for place in 0..2 {
        let node = lab.cluster_mut(place).node_mut(0);
        node.edit_config(|text| format!("path_probe_seconds = {PROBE_SECONDS}\n{text}"));
    }
    lab.start().await.unwrap();
    let (a, b) = (lab.cluster(0).node(0), lab.cluster(1).node(0));
    let ways = [(a, ("b", "n1")), (b, ("a", "n1"))];
    for (from, to) in ways {
        let is_whole = |path: &Value| {
            path["answers"] == true
                && path["black_hole"] == false
                && path["mtu_bytes"] == device_bytes
        };
        until_path(from, to, "a path as its devices say", is_whole).await;
    }
    let ((pod_a, server_a), (pod_b, server_b)) = (
        pod_with_server(&lab, 0).await,
        pod_with_server(&lab, 1).await,
    );
    for cluster in lab.clusters() {
        cluster.wait_converged().await.unwrap();
    }
    let transfers = [
        transfer(&pod_a, &pod_b, false).await,
        transfer(&pod_b, &pod_a, true).await,
    ];
    lab.wan().swallow_over(Some(NARROW_BYTES));
    for (from, to) in ways {
        let path = until_path(from, to, "an alarm", |path| path["black_hole"] == true).await;
        let bytes = path["mtu_bytes"].as_u64().unwrap();
        assert!(bytes < device_bytes, "{path}");
        let other = format!("{}/{}", to.0, to.1);
        let named = |line: &&str| line.contains("black hole") && line.contains(&other);
        // The status shows the black hole before the log does.
        let log = until("the alarm's line", || async {
            let log = from.agent()?.log_tail();
            let is_there = log.lines().any(|line| named(&line));
            Ok(is_there.then_some(log))
        });
        let log = log.await.unwrap();
        assert_eq!(log.lines().filter(named).count(), 1, "{log}");
        let status = from.encryption_status().await.unwrap();
        let shown = &status["black_holes"][0];
        assert_eq!(
            (&shown["cluster"], &shown["node"]),
            (&to.0.into(), &to.1.into()),
            "{status:#}"
        );
    }
    // New connections learn the size when they start, and the old ones go on.
    let fresh = transfer(&pod_a, &pod_b, true).await;
    let mut sizes = Vec::new();
    for (from, to) in ways {
        let is_measured = |path: &Value| {
            let bytes = path["mtu_bytes"].as_u64().unwrap_or(0);
            path["black_hole"] == true && bytes > 1_280 && bytes < device_bytes
        };
        let path = until_path(from, to, "what passes is measured", is_measured).await;
        sizes.push(path["mtu_bytes"].as_u64().unwrap());
    }
    // A sender notices at its next retransmission. The waits between these get longer and longer.
    until_all_go_on(&pod_a, 2).await;
    until_all_go_on(&pod_b, 1).await;
    for (from, to) in [(&pod_a, &pod_b), (&pod_b, &pod_a)] {
        // Packets as large as reported must pass unfragmented. The pods' route cache would keep the smaller size of the
        // beginning for ten minutes.
        let forget = ["-n", from.netns(), "route", "flush", "cache"];
        sh("ip", &forget).await.unwrap();
        let mut ping = from.command(Path::new("ping"));
        let bytes = (sizes[0].min(sizes[1]) - 28).to_string();
        ping.args(["-n", "-c", "3", "-M", "do", "-W", "5", "-s", &bytes]);
        ping.arg(to.address(false).unwrap());
        run(&mut ping).await.unwrap();
    }
    lab.wan().swallow_over(None);
    for (from, to) in ways {
        let is_whole =
            |path: &Value| path["black_hole"] == false && path["mtu_bytes"] == device_bytes;
        until_path(from, to, "the alarm's end", is_whole).await;
    }
    for transfer in transfers.into_iter().chain([fresh]) {
        let report = transfer.finish().await.unwrap();
        assert_eq!(report["broken"], false, "{report}");
        let longest = report["echo_ms_max"].as_f64().unwrap();
        assert!(longest < MESSAGE_MS_MAX, "{report}");
    }
    drop((server_a, server_b));
    assert_eq!(lab.remove().await, Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread")]
async fn connections_outlive_a_black_hole_under_encryption_and_the_alarm_names_the_other_end() {
    connections_outlive_a_black_hole("mode = \"all\"\nstrict = true", 1_390).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn connections_outlive_a_black_hole_in_the_tunnel_alone() {
    connections_outlive_a_black_hole("", 1_450).await;
}

//! Continuity for longer than a crash takes. An agent and its server are away for four times the session's time to
//! live, the agent for one time more.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use clustermesh_integration::lab::pod::Pod;
use clustermesh_integration::lab::process::Process;
use clustermesh_integration::lab::store::gone;
use clustermesh_integration::lab::{AttachMode, Lab, LabConfig};
use clustermesh_integration::scenario::encrypted::{Streams, all_backends_answer, pods};
use clustermesh_integration::scenario::{NAMESPACE, one_cluster, until, workload};
use nix::sys::signal::Signal;

/// How long agent and server are away; the session's time to live is 15 s.
const AWAY: Duration = Duration::from_secs(60);
/// Longest time for one echo, milliseconds. It is far shorter than any outage that this test looks for. Without its
/// programs the node is cut off all the time. Without its records it is cut off once the time to live has passed.
const ECHO_MS_MAX: f64 = 5_000.0;
/// The same for a new connection.
const CONNECT_MS_MAX: &str = "5000";
/// Port of the servers.
const PORT: u16 = 8080;

fn socket_address(address: &str, port: u16) -> String {
    SocketAddr::new(address.parse().unwrap(), port).to_string()
}

async fn finish_stream(stream: Process, what: &str) {
    let report = stream.finish().await.unwrap();
    assert_eq!(report["broken"], false, "{what}: {report}");
    assert!(report["echoed"].as_u64().unwrap() > 500, "{what}: {report}");
    // A connection that stood still for long has not survived.
    let longest = report["echo_ms_max"].as_f64().unwrap();
    assert!(longest < ECHO_MS_MAX, "{what}: {report}");
}

async fn begin_connects(from: &Pod, label: &str, to: &str) -> Process {
    let mut arguments = vec!["probe", "--to", to, "--every-ms", "50"];
    arguments.extend(["--timeout-ms", CONNECT_MS_MAX]);
    from.start(label, &arguments).await.unwrap()
}

async fn finish_connects(connects: Process, what: &str) {
    let report = connects.finish().await.unwrap();
    assert_eq!(report["failed"], 0, "{what}: {report}");
    assert!(report["ok"].as_u64().unwrap() > 500, "{what}: {report}");
}

async fn agent_and_server_are_away(attach_mode: AttachMode, signal: Signal) {
    let config = LabConfig {
        attach_mode,
        ..LabConfig::two_by_two().unwrap()
    };
    let mut lab = Lab::running(config).await.unwrap();
    let mut pods = BTreeMap::new();
    for (name, cluster, node) in [
        ("web-a", 0, 0),
        ("side-a", 0, 0),
        ("far-a", 0, 1),
        ("web-b", 1, 0),
    ] {
        let cluster = lab.cluster(cluster);
        let app = name.split('-').next().unwrap_or_default();
        cluster.apply(&workload(name, app)).await.unwrap();
        pods.insert(
            name,
            cluster.node(node).add_pod(NAMESPACE, name).await.unwrap(),
        );
    }
    let service = format!(
        "apiVersion: clustermesh.io/v1\nkind: Service\nmetadata:\n  namespace: {NAMESPACE}\n  name: web\n  annotations:\n    service.cilium.io/global: \"true\"\nspec:\n  selector:\n    app: web\n  ports:\n    - name: http\n      protocol: TCP\n      port: 80\n      targetPort: {PORT}\n"
    );
    let mut servers = Vec::new();
    let port = PORT.to_string();
    for name in ["web-a", "web-b"] {
        servers.push(
            pods[name]
                .start("serve", &["serve", "--name", name, "--tcp", &port])
                .await
                .unwrap(),
        );
    }
    for cluster in lab.clusters() {
        cluster.apply(&service).await.unwrap();
        cluster.wait_converged().await.unwrap();
    }
    let virtual_address = lab
        .cluster(0)
        .service_address(NAMESPACE, "web", false)
        .await
        .unwrap();
    let virtual_address = socket_address(&virtual_address, 80);
    until("both backends answer", || async {
        let report = pods["side-a"]
            .traffic(&["probe", "--to", &virtual_address, "--attempts", "20"])
            .await?;
        let of = |name: &str| report["by_name"][name].as_u64().unwrap_or(0);
        Ok((report["failed"] == 0 && of("web-a") > 0 && of("web-b") > 0).then_some(()))
    })
    .await
    .unwrap();
    let own = ["cilium/state/", "clustermesh.io/"];
    let copies = ["cilium/cache/"];
    let own_before = lab.cluster(0).store().unwrap().made(&own).await.unwrap();
    let copies_before = lab.cluster(1).store().unwrap().made(&copies).await.unwrap();
    assert!(own_before.len() > 10 && copies_before.len() > 10);

    // Established and new connections from and to the node whose agent stops, in both families, within and between
    // clusters.
    let to_a = |v6| socket_address(pods["web-a"].address(v6).unwrap(), PORT);
    let to_b = |v6| socket_address(pods["web-b"].address(v6).unwrap(), PORT);
    let mut streams = Vec::new();
    let mut connects = Vec::new();
    for v6 in [false, true] {
        for (pod, to) in [
            ("web-b", to_a(v6)),
            ("side-a", to_b(v6)),
            ("far-a", to_a(v6)),
        ] {
            let family = if v6 { 6 } else { 4 };
            let label = format!("stream{family}");
            let arguments = ["stream", "--to", &to, "--every-ms", "50"];
            let stream = pods[pod].start(&label, &arguments).await.unwrap();
            streams.push((stream, format!("{pod} to {to}")));
            let label = format!("connects{family}");
            let probe = begin_connects(&pods[pod], &label, &to).await;
            connects.push((probe, format!("{pod} to {to}")));
        }
    }
    for pod in ["side-a", "far-a"] {
        let probe = begin_connects(&pods[pod], "service", &virtual_address).await;
        connects.push((probe, format!("{pod} to the service")));
    }

    let a = lab.cluster_mut(0);
    a.node_mut(0).stop_agent(signal).await.unwrap();
    a.stop_server(signal).await.unwrap();
    // Traffic must go on for this long without agent and server.
    tokio::time::sleep(AWAY).await;
    let copies_away = lab.cluster(1).store().unwrap().made(&copies).await.unwrap();
    assert_eq!(gone(&copies_before, &copies_away), Vec::<String>::new());
    let a = lab.cluster_mut(0);
    a.restart_server().await.unwrap();
    // The server starts first. Without the agent for its time to live, the node becomes stale and keeps all that it
    // has.
    let a = lab.cluster(0);
    until("the node is stale", || async {
        let status = a.status().await?;
        let states: Vec<_> = status["nodes"].as_array().into_iter().flatten().collect();
        Ok((states[0]["state"] == "stale" && states[1]["state"] == "connected").then_some(()))
    })
    .await
    .unwrap();
    let own_stale = a.store().unwrap().made(&own).await.unwrap();
    assert_eq!(gone(&own_before, &own_stale), Vec::<String>::new());
    let a = lab.cluster_mut(0);
    a.node_mut(0).start_agent().await.unwrap();
    for cluster in lab.clusters() {
        cluster.wait_converged().await.unwrap();
    }
    let own_after = lab.cluster(0).store().unwrap().made(&own).await.unwrap();
    let copies_after = lab.cluster(1).store().unwrap().made(&copies).await.unwrap();
    assert_eq!(gone(&own_before, &own_after), Vec::<String>::new());
    assert_eq!(gone(&copies_before, &copies_after), Vec::<String>::new());
    for (stream, what) in streams {
        finish_stream(stream, &what).await;
    }
    for (probe, what) in connects {
        finish_connects(probe, &what).await;
    }
    drop(servers);
    assert_eq!(lab.remove().await, Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread")]
async fn sixty_seconds_without_agent_and_server_break_nothing_with_tcx() {
    agent_and_server_are_away(AttachMode::Tcx, Signal::SIGTERM).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn sixty_seconds_without_agent_and_server_break_nothing_with_clsact() {
    agent_and_server_are_away(AttachMode::Clsact, Signal::SIGKILL).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_agent_with_another_map_layout_takes_over_without_a_failed_connection() {
    let mut lab = one_cluster(2).await.unwrap();
    let (pods, servers) = pods(&lab).await.unwrap();
    all_backends_answer(&lab, &pods).await.unwrap();
    let vip = lab
        .cluster(0)
        .service_address(NAMESPACE, "web", false)
        .await;
    let vip = socket_address(&vip.unwrap(), 80);
    let streams = Streams::begin(&pods).await.unwrap();
    let probe = ["probe", "--patient", "--to", &vip, "--every-ms", "5"];
    let connects = pods[0].start("connects", &probe).await.unwrap();
    let mut layouts = Vec::new();
    // To the other build and back, because a downgrade is a change of layout, too.
    for program in ["layout-next/clustermesh-node", "clustermesh-node"] {
        let program = lab.config().binaries.join(program);
        let node = lab.cluster_mut(0).node_mut(0);
        node.stop_agent(Signal::SIGTERM).await.unwrap();
        node.start_agent_of(&program).await.unwrap();
        let cluster = lab.cluster(0);
        cluster.wait_converged().await.unwrap();
        let status = cluster.node(0).agent_status().await.unwrap();
        layouts.push(status["map_layout_version"].clone());
    }
    assert_ne!(layouts[0], layouts[1], "both builds have the same layout");
    streams.finish().await.unwrap();
    let report = connects.finish().await.unwrap();
    assert!(report["failed"] == 0 && report["ok"] != 0, "{report}");
    drop(servers);
    assert_eq!(lab.remove().await, Vec::<String>::new());
}

//! Server and agents of the earlier release are replaced by today's while pods exchange data.

use std::path::Path;

use anyhow::Result;
use clustermesh_ebpf_abi::LAYOUT_VERSION;
use clustermesh_integration::lab::cluster::Cluster;
use clustermesh_integration::lab::host::run;
use clustermesh_integration::lab::node::Node;
use clustermesh_integration::lab::store::{Made, gone};
use clustermesh_integration::lab::{Lab, LabConfig, binaries_folder};
use clustermesh_integration::older;
use clustermesh_integration::scenario::encrypted::{
    Streams, all_backends_answer, all_reach_all, pods,
};
use clustermesh_integration::scenario::{NAMESPACE, until, workload};
use nix::sys::signal::Signal;
use nix::unistd::Pid;
use serde_json::Value;
use tokio::process::Command;

use super::reports::Reports;

/// Maps that must stay the same, because pods and sockets use them while programs are replaced.
const MAPS_KEPT: [&str; 3] = ["endpoints", "interfaces", "tcp_choices"];
/// Fields of a pod in the agent's status that must not change.
const POD_KEPT: [&str; 4] = ["name", "identity", "addresses", "interface"];
/// Prefixes of nodes, addresses, identities, services and manifests.
const PREFIXES: [&str; 3] = [
    "cilium/",
    "clustermesh.io/workloads/",
    "clustermesh.io/services/",
];

async fn maps(node: &Node) -> Vec<Value> {
    let mut ids = Vec::new();
    for map in MAPS_KEPT {
        let pin = node
            .bpffs()
            .join(format!("clustermesh/{map}_v{LAYOUT_VERSION}"));
        let mut command = Command::new("bpftool");
        command.args(["-j", "map", "show", "pinned"]).arg(pin);
        let shown = run(&mut command).await.unwrap();
        let shown: Value = serde_json::from_slice(&shown.stdout).unwrap();
        ids.push(shown["id"].clone());
    }
    ids
}

/// State that an upgrade must not change.
#[derive(Debug, PartialEq)]
struct Kept {
    nodes: Vec<OnNode>,
    identities: Vec<Value>,
}

#[derive(Debug, PartialEq)]
struct OnNode {
    maps: Vec<Value>,
    pods: Vec<[Value; 4]>,
    /// The process of the WireGuard device.
    device: Option<Pid>,
}

async fn kept(cluster: &Cluster) -> Kept {
    let mut nodes = Vec::new();
    for node in cluster.nodes() {
        let status = node.agent_status().await.unwrap();
        assert_eq!(status["map_layout_version"], LAYOUT_VERSION, "{status}");
        let pods = status["endpoints"].as_array().unwrap();
        let pods = pods
            .iter()
            .map(|pod| POD_KEPT.map(|field| pod[field].clone()));
        nodes.push(OnNode {
            maps: maps(node).await,
            pods: pods.collect(),
            device: node.wireguard_pid().ok(),
        });
    }
    let identities = cluster.get("identities").await.unwrap();
    Kept { nodes, identities }
}

async fn made(cluster: &Cluster) -> Made {
    cluster.store().unwrap().made(&PREFIXES).await.unwrap()
}

/// Starts a lab with the programs of the last release. They lie in the folder.
pub async fn earlier_lab(config: LabConfig) -> (tempfile::TempDir, Lab) {
    let (earlier, config) = earlier_config(config).await;
    (earlier, Lab::running(config).await.unwrap())
}

/// The release's programs last as long as the directory.
pub async fn earlier_config(config: LabConfig) -> (tempfile::TempDir, LabConfig) {
    let earlier = tempfile::tempdir().unwrap();
    older::lab_programs(earlier.path()).await.unwrap();
    let binaries = earlier.path().to_owned();
    (earlier, LabConfig { binaries, ..config })
}

pub async fn upgrade_server(cluster: &mut Cluster, today: &Path) {
    cluster.stop_server(Signal::SIGTERM).await.unwrap();
    let program = today.join("clustermesh-server");
    cluster.replica_mut(0).set_program(&program);
    cluster.restart_server().await.unwrap();
}

async fn under_traffic(encryption: &'static str) -> Result<()> {
    let today = binaries_folder().unwrap();
    let config = LabConfig {
        encryption,
        ..LabConfig::one_cluster(2).unwrap()
    };
    let (_earlier, mut lab) = earlier_lab(config).await;
    let (pods, servers) = pods(&lab).await.unwrap();
    all_backends_answer(&lab, &pods).await.unwrap();
    let cluster = lab.cluster(0);
    cluster.apply(&workload("late", "late")).await.unwrap();
    let before = kept(cluster).await;
    let made_before = made(cluster).await;
    let reports = Reports::of(cluster).await;

    let streams = Streams::begin(&pods).await.unwrap();
    let service = cluster.service_address(NAMESPACE, "web", false).await;
    let service = format!("{}:80", service.unwrap());
    let connects = ["probe", "--to", &service, "--every-ms", "50"];
    let connects = [&connects[..], &["--timeout-ms", "5000"]].concat();
    let connects = pods[1].start("connects", &connects).await.unwrap();

    upgrade_server(lab.cluster_mut(0), &today).await;
    // The earlier agents work with today's server, even for a new pod.
    let cluster = lab.cluster(0);
    let mut late = cluster.node(0).add_pod(NAMESPACE, "late").await.unwrap();
    until("the new pod and an old one reach each other", || async {
        pods[1].ping(late.address(false)?).await?;
        late.ping(pods[1].address(true)?).await?;
        Ok(Some(()))
    })
    .await
    .unwrap();
    cluster.wait_converged().await.unwrap();

    for (index, signal) in [(0, Signal::SIGTERM), (1, Signal::SIGKILL)] {
        let node = lab.cluster_mut(0).node_mut(index);
        node.stop_agent(signal).await.unwrap();
        let program = today.join("clustermesh-node");
        node.start_agent_of(&program).await.unwrap();
        // One node runs the earlier agent, the other one today's.
        let cluster = lab.cluster(0);
        cluster.wait_converged().await.unwrap();
        all_reach_all(&pods).await.unwrap();
    }
    lab.cluster_mut(0).set_programs(&today);
    // Today's plugin removes what the earlier one made.
    late.set_programs(&today);
    late.delete().await.unwrap();
    let cluster = lab.cluster(0);
    cluster.wait_converged().await.unwrap();

    streams.finish().await.unwrap();
    let connects = connects.finish().await.unwrap();
    assert_eq!(connects["failed"], 0, "{connects}");
    assert!(connects["ok"].as_u64() > Some(0), "{connects}");
    let lost = gone(&made_before, &made(cluster).await);
    assert_eq!(lost, Vec::<String>::new());
    assert_eq!(kept(cluster).await, before);
    all_backends_answer(&lab, &pods).await.unwrap();
    reports.are_still_told_by(cluster).await;
    drop(servers);
    assert_eq!(lab.remove().await, Vec::<String>::new());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn agents_are_replaced_without_a_lost_connection() -> Result<()> {
    under_traffic("").await
}

#[tokio::test(flavor = "multi_thread")]
async fn agents_that_encrypt_are_replaced_without_a_lost_connection_or_a_new_key() -> Result<()> {
    under_traffic("mode = \"all\"\nstrict = true").await
}

//! A node leaves an encrypted mesh while others still send packets to its pods.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use clustermesh_integration::lab::capture::{Capture, PODS_IN_CLEAR};
use clustermesh_integration::lab::host::run;
use clustermesh_integration::lab::node::Node;
use clustermesh_integration::lab::pod::Pod;
use clustermesh_integration::lab::process::Process;
use clustermesh_integration::lab::{Lab, LabConfig};
use clustermesh_integration::scenario::NAMESPACE;
use clustermesh_integration::scenario::encrypted::{
    PORT, nothing_in_clear, pods, until_first_reaches_all, until_traffic,
};
use nix::sys::signal::Signal;

/// The node that leaves.
const REMOVED: usize = 1;
/// How long others send packets to a node on which nothing of ours is left.
const WITHOUT_AGENT: Duration = Duration::from_secs(2);

/// Sends datagrams in both families, one every millisecond.
async fn speak(from: &Pod, to: &Pod) -> Vec<Process> {
    let mut speakers = Vec::new();
    for v6 in [false, true] {
        let to = SocketAddr::new(to.address(v6).unwrap().parse().unwrap(), PORT).to_string();
        let arguments = ["udp", "--to", &to, "--every-ms", "1"];
        let label = format!("speak-{v6}");
        speakers.push(from.start(&label, &arguments).await.unwrap());
    }
    speakers
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_leaves_an_encrypted_mesh_says_nothing_of_its_pods_in_clear() {
    let config = LabConfig {
        encryption: "mode = \"all\"",
        ..LabConfig::one_cluster(2).unwrap()
    };
    let mut lab = Lab::build(config).await.unwrap();
    // Many machines do not check reverse paths. Their hosts would forward packets that pods still send.
    let mut unchecked = lab.cluster(0).node(REMOVED).command(Path::new("sysctl"));
    run(unchecked.arg("-qw").arg("net.ipv4.conf.all.rp_filter=0"))
        .await
        .unwrap();
    lab.start().await.unwrap();
    for node in lab.cluster(0).nodes() {
        until_traffic(node, "encrypted", 1).await.unwrap();
    }
    let (mut pods, mut servers) = pods(&lab).await.unwrap();
    until_first_reaches_all(&pods).await.unwrap();
    let taps = Capture::everywhere(&lab, PODS_IN_CLEAR).await.unwrap();

    // The pod works again as soon as an agent runs.
    let speakers = [
        speak(&pods[0], &pods[1]).await,
        speak(&pods[1], &pods[0]).await,
    ];
    let node = lab.cluster_mut(0).node_mut(REMOVED);
    node.stop_agent(Signal::SIGKILL).await.unwrap();
    node.uninstall().await.unwrap();
    tokio::time::sleep(WITHOUT_AGENT).await;
    node.start_agent().await.unwrap();
    until_first_reaches_all(&pods).await.unwrap();
    pods[REMOVED].cni("CHECK").await.unwrap();

    node_is_cleaned(lab.cluster_mut(0).node_mut(REMOVED)).await;
    // The pod's interface is gone, so the runtime ends the pod and makes another one.
    drop(speakers);
    drop(servers.remove(REMOVED));
    let pod = pods.remove(REMOVED);
    let name = pod.name().to_owned();
    pod.delete().await.unwrap();
    let pod = lab.cluster(0).node(REMOVED).add_pod(NAMESPACE, &name).await;
    pods.insert(REMOVED, pod.unwrap());
    until_first_reaches_all(&pods).await.unwrap();
    nothing_in_clear(taps).await.unwrap();
    drop(servers);
    assert_eq!(lab.remove().await, Vec::<String>::new());
}

async fn node_is_cleaned(node: &mut Node) {
    node.stop_agent(Signal::SIGTERM).await.unwrap();
    // Flows name pods and addresses.
    let flows = node.state_folder().join("flows");
    std::fs::create_dir_all(&flows).unwrap();
    node.cleanup().await.unwrap();
    assert!(!flows.exists());
    tokio::time::sleep(WITHOUT_AGENT).await;
    node.start_agent().await.unwrap();
}

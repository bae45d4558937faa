//! An agent that does without the addresses of other clusters' pods, until a policy needs them.

use std::net::{IpAddr, SocketAddr};

use clustermesh_ebpf::Maps;
use clustermesh_integration::lab::pod::Pod;
use clustermesh_integration::lab::{Lab, LabConfig, RoutingMode};
use clustermesh_integration::scenario::encrypted::{PORT, all_backends_answer, pods};
use clustermesh_integration::scenario::{NAMESPACE, ipcache_identity, until, workload};
use nix::sys::signal::Signal;
use serde_json::Value;

use super::stale_addresses::{UDP_PORT, ask_and_answer, socket};
use crate::verdict::Drops;

/// A connection attempt that takes longer has failed.
const CONNECT_MS_MAX: &str = "5000";

/// That of the second cluster.
const ANONYMOUS: u32 = 2 << 16;

/// Pods of the first cluster may only talk with those that have the same label, in whatever cluster, and with the world.
const POLICY: &str = "\
apiVersion: cilium.io/v2
kind: CiliumNetworkPolicy
metadata: {name: web, namespace: shop}
spec:
  endpointSelector: {matchLabels: {app: web}}
  ingress:
  - fromEndpoints: [{matchLabels: {app: web}}, {matchLabels: {app: client}}]
  - fromEntities: [world]
  egress:
  - toEndpoints: [{matchLabels: {app: web}}]
  - toEntities: [world]
";

/// Waits until the first node of the first cluster takes the pod for one of that kind.
async fn until_identity(lab: &Lab, address: IpAddr, what: &str, wanted: impl Fn(u32) -> bool) {
    let bpffs = lab.cluster(0).node(0).bpffs();
    let seen = until(what, || async {
        let identity = ipcache_identity(&bpffs, address).await?;
        Ok(identity.filter(|identity| wanted(*identity)))
    });
    seen.await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn pods_are_reached_without_their_addresses_until_a_policy_needs_these() {
    run(RoutingMode::Tunnel).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn native_routing_also_takes_the_pods_that_ingress_rules_name() {
    run(RoutingMode::Direct).await;
}

/// The next owner of the address would inherit them.
async fn flows_end_with_their_pod(lab: &Lab, near: &Pod, far: &Pod) {
    ask_and_answer(&socket(near).unwrap(), &socket(far).unwrap()).unwrap();
    let maps = Maps::open_pinned(&lab.cluster(0).node(0).bpffs()).unwrap();
    let flows = || maps.connections_where(|key| key.source_port_be == UDP_PORT.to_be_bytes());
    assert!(!flows().unwrap().is_empty());
    far.cni("DEL").await.unwrap();
    let flushed = until("the flow to a selected pod is flushed", || async {
        Ok(flows()?.is_empty().then_some(()))
    });
    flushed.await.unwrap();
}

async fn run(routing_mode: RoutingMode) {
    let mut lab = Lab::build(LabConfig {
        selects_all_clusters: true,
        routing_mode,
        ..LabConfig::two_by_two().unwrap()
    })
    .await
    .unwrap();
    for index in 0..2 {
        let node = lab.cluster_mut(0).node_mut(index);
        node.edit_config(|text| format!("remote_pods_max = 1\n{text}\n[hubble]\nenabled = true\n"));
    }
    lab.start().await.unwrap();
    let (pods, servers) = pods(&lab).await.unwrap();
    if routing_mode == RoutingMode::Direct {
        for cluster in lab.clusters() {
            cluster.route_to_pods().await.unwrap();
        }
    }
    let add = async |lab: &Lab, name: &str| {
        let b = lab.cluster(1);
        b.apply(&workload(name, name)).await.unwrap();
        let pod = b.node(0).add_pod(NAMESPACE, name).await.unwrap();
        lab.cluster(0).wait_converged().await.unwrap();
        let address: IpAddr = pod.address(false).unwrap().parse().unwrap();
        (pod, address)
    };
    let (stranger, of_stranger) = add(&lab, "stranger").await;
    let (near, far) = (&pods[0], &pods[2]);
    let address: IpAddr = far.address(false).unwrap().parse().unwrap();

    // When the agents began, the other cluster had no pods.
    let is_unknown = |identity| identity == ANONYMOUS;
    until_identity(&lab, address, "the address is left out", is_unknown).await;
    all_backends_answer(&lab, &pods).await.unwrap();

    let to = SocketAddr::new(address, PORT).to_string();
    let mut probe = vec!["probe", "--to", &to, "--every-ms", "50"];
    probe.extend(["--timeout-ms", CONNECT_MS_MAX]);
    let connects = near.start("connects", &probe).await.unwrap();
    let name = format!("shop/{}", far.name());
    let flows = ["flows", "-o", "json", "--node", "n1", "--to", &name];
    let flow = until("a flow with the pod's name", || async {
        let text = lab.cluster(0).run_cli(&flows).await?;
        let first = text.lines().next().map(serde_json::from_str::<Value>);
        Ok(first.transpose()?)
    });
    let flow = flow.await.unwrap();
    assert_eq!(flow["flow"]["destination"]["cluster_name"], "b", "{flow}");

    // The policy knows the pods by their labels, and no connection fails meanwhile.
    lab.cluster(0).apply(POLICY).await.unwrap();
    let is_pod = |identity| identity > ANONYMOUS;
    until_identity(&lab, address, "the pod has its identity", is_pod).await;
    let converged = lab.cluster(0).wait_converged().await;
    converged.unwrap();
    all_backends_answer(&lab, &pods).await.unwrap();

    // Other pods stay left out, and do not pass for the world.
    let drops = Drops::at(lab.cluster(0).node(0).bpffs());
    let to_near = format!("{}:{PORT}", near.address(false).unwrap());
    until_identity(&lab, of_stranger, "it stays left out", is_unknown).await;
    drops
        .check_pod(near, &format!("{of_stranger}:{PORT}"), false)
        .await
        .unwrap();
    drops.check_pod(&stranger, &to_near, false).await.unwrap();

    // A restart keeps the selected addresses, and an identity that comes later gets its own.
    let node = lab.cluster_mut(0).node_mut(0);
    node.stop_agent(Signal::SIGTERM).await.unwrap();
    node.start_agent().await.unwrap();
    let (client, of_client) = add(&lab, "client").await;
    let is_needed = routing_mode == RoutingMode::Direct;
    until_identity(
        &lab,
        of_client,
        "only native routing needs a sender",
        |identity| is_pod(identity) == is_needed,
    )
    .await;
    drops.check_pod(&client, &to_near, true).await.unwrap();
    let report = connects.finish().await.unwrap();
    assert_eq!(report["failed"], 0, "{report}");
    assert!(report["ok"].as_u64() > Some(0), "{report}");

    flows_end_with_their_pod(&lab, near, far).await;
    for server in servers {
        server.stop(Signal::SIGTERM).await.unwrap();
    }
    assert_eq!(lab.remove().await, Vec::<String>::new());
}

//! An agent that does without the addresses of other clusters' pods, until a policy needs them.

use std::net::{IpAddr, SocketAddr};

use clustermesh_ebpf_abi::{IDENTITY_WORLD, RESERVED_IDENTITY_MAX};
use clustermesh_integration::lab::{Lab, LabConfig};
use clustermesh_integration::scenario::encrypted::{PORT, all_backends_answer, pods};
use clustermesh_integration::scenario::{ipcache_identity, until};
use nix::sys::signal::Signal;
use serde_json::Value;

/// A connection attempt that takes longer has failed.
const CONNECT_MS_MAX: &str = "5000";

/// Pods of the first cluster may only send to those with the same label, in whatever cluster.
const POLICY: &str = "\
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: web, namespace: shop}
spec:
  podSelector: {matchLabels: {app: web}}
  policyTypes: [Egress]
  egress:
  - to: [{podSelector: {matchLabels: {app: web}}}]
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
    let mut lab = Lab::build(LabConfig::two_by_two().unwrap()).await.unwrap();
    for index in 0..2 {
        let node = lab.cluster_mut(0).node_mut(index);
        node.edit_config(|text| format!("remote_pods_max = 1\n{text}\n[hubble]\nenabled = true\n"));
    }
    lab.start().await.unwrap();
    let (pods, servers) = pods(&lab).await.unwrap();
    let (near, far) = (&pods[0], &pods[2]);
    let address: IpAddr = far.address(false).unwrap().parse().unwrap();

    // When the agents began, the other cluster had no pods.
    let node = lab.cluster_mut(0).node_mut(0);
    node.stop_agent(Signal::SIGTERM).await.unwrap();
    node.start_agent().await.unwrap();
    let is_unknown = |identity| identity == IDENTITY_WORLD;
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
    let is_pod = |identity| identity > RESERVED_IDENTITY_MAX;
    until_identity(&lab, address, "the pod has its identity", is_pod).await;
    let converged = lab.cluster(0).wait_converged().await;
    converged.unwrap();
    all_backends_answer(&lab, &pods).await.unwrap();
    let report = connects.finish().await.unwrap();
    assert_eq!(report["failed"], 0, "{report}");
    assert!(report["ok"].as_u64() > Some(0), "{report}");

    for server in servers {
        server.stop(Signal::SIGTERM).await.unwrap();
    }
    assert_eq!(lab.remove().await, Vec::<String>::new());
}

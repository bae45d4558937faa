//! A node sends under the identity of a workload that it does not run, and honest nodes are ahead of the records.

use anyhow::{Result, ensure};
use clustermesh_integration::lab::cluster::Cluster;
use clustermesh_integration::lab::host::run;
use clustermesh_integration::lab::node::Node;
use clustermesh_integration::lab::pod::Pod;
use clustermesh_integration::lab::{Lab, LabConfig, RoutingMode};
use clustermesh_integration::scenario::encrypted::until_traffic;
use clustermesh_integration::scenario::{NAMESPACE, until, workload};
use nix::sys::signal::Signal;

use crate::verdict::Drops;

const FORGED: &str = "tunnel-forged-identity";
const POLICY: &str = "
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {namespace: shop, name: db}
spec:
  podSelector: {matchLabels: {app: db}}
  ingress: [{from: [{podSelector: {matchExpressions: [{key: app, operator: In, values: [web, next, late]}]}}]}]
";

/// The second node of a cluster runs only `other`. It sends to a pod of the receiver as `web`, from three addresses of its own.
async fn forge(lab: &Lab, cluster: &Cluster, other: &Pod, to: &Pod) -> Result<()> {
    let (sender, receiver) = (cluster.node(1), lab.cluster(0).node(0));
    let identity = cluster
        .workload_identity(NAMESPACE, "web")
        .await?
        .to_string();
    let device = if lab.config().encryption.is_empty() {
        "eth0"
    } else {
        "cm_wg0"
    };
    let recorded = other.address(false)?;
    let network = recorded.rsplit_once('.').map_or("", |(network, _)| network);
    let expected = receiver.drops(FORGED).await? + 3;
    for source in [recorded, &format!("{network}.200"), &format!("{network}.1")] {
        let mut tool = sender.traffic_command();
        tool.args([
            "forge",
            "--count=1",
            "--device",
            device,
            "--identity",
            &identity,
        ]);
        tool.args(["--from", &sender.underlay_addresses().0]);
        tool.args(["--to", &format!("{}:8472", receiver.underlay_addresses().0)]);
        tool.args([
            "--inner-source",
            source,
            "--inner-destination",
            to.address(false)?,
        ]);
        run(&mut tool).await?;
    }
    until("all three are dropped and counted", || async {
        let counted = receiver.drops(FORGED).await?;
        ensure!(counted == expected, "{counted} of {expected}");
        Ok(Some(()))
    })
    .await
}

/// Waits until the receiver checks the identities of so many kinds of clusters: none, the own, or all.
async fn until_checked(lab: &Lab, kinds: usize) -> Result<()> {
    until(
        "the receiver checks identities as far as it can",
        || async {
            let metrics = lab.cluster(0).node(0).metrics().await?;
            let gauges = metrics
                .lines()
                .filter(|line| line.starts_with("clustermesh_node_identities_checked{"));
            Ok((gauges.filter(|line| line.ends_with(" 1")).count() == kinds).then_some(()))
        },
    )
    .await
}

async fn start_with(node: &mut Node, setting: &str) -> Result<()> {
    node.edit_config(|text| format!("{setting}\n{text}"));
    node.start_agent().await
}

async fn scenario(lab: &mut Lab) -> Result<()> {
    lab.start().await?;
    let apps = [
        ("db", "db"),
        ("web", "web"),
        ("next", "next"),
        ("other", "other"),
        ("web-1", "web"),
        ("web-2", "web"),
    ];
    let (mut webs, mut others) = (Vec::new(), Vec::new());
    for cluster in lab.clusters() {
        cluster
            .apply(&apps.map(|(name, app)| workload(name, app)).concat())
            .await?;
        webs.push(cluster.node(0).add_pod(NAMESPACE, "web").await?);
        others.push(cluster.node(1).add_pod(NAMESPACE, "other").await?);
    }
    let db = lab.cluster(0).node(0).add_pod(NAMESPACE, "db").await?;
    let _server = db
        .start("db", &["serve", "--name=db", "--tcp=5432", "--udp=5432"])
        .await?;
    let (to, bpffs) = (
        format!("{}:5432", db.address(false)?),
        lab.cluster(0).node(0).bpffs(),
    );
    let drops = Drops::at(bpffs);
    let is_tunnel = lab.config().routing_mode == RoutingMode::Tunnel;
    if !is_tunnel {
        until_traffic(lab.cluster(0).node(0), "encrypted", 3).await?;
    }
    lab.cluster(0).apply(POLICY).await?;
    for cluster in lab.clusters().iter().rev() {
        cluster.wait_converged().await?;
    }
    until_checked(lab, 2).await?;
    drops.check_pod(&webs[1], &to, true).await?;
    for (cluster, other) in lab.clusters().iter().zip(&others) {
        forge(lab, cluster, other, &db).await?;
    }

    // The receiver learns nothing more. A new replica and a relabelled pod of the sender keep their permissions.
    let first = lab.cluster(0).node(1).add_pod(NAMESPACE, "web-1").await?;
    lab.cluster(0).wait_converged().await?;
    lab.cluster_mut(0)
        .node_mut(0)
        .stop_agent(Signal::SIGKILL)
        .await?;
    let (a, sender) = (lab.cluster(0), lab.cluster(0).node(1));
    // Direct routing knows senders only by their recorded addresses.
    if is_tunnel {
        drops
            .check_pod(&sender.add_pod(NAMESPACE, "web-2").await?, &to, true)
            .await?;
    }
    a.apply(&workload("web-1", "next")).await?;
    let web = a.workload_identity(NAMESPACE, "web").await?;
    until("the sender has relabelled its pod", || async {
        let next = a.workload_identity(NAMESPACE, "web-1").await?;
        ensure!(next != web, "the record has the old identity");
        let status = sender.agent_status().await?;
        let mut all = status["endpoints"].as_array().into_iter().flatten();
        Ok(all.any(|pod| pod["identity"] == next).then_some(()))
    })
    .await?;
    drops.check_pod(&first, &to, true).await?;

    // In a large mesh the receiver lacks the other cluster's addresses, and believes its nodes.
    start_with(lab.cluster_mut(0).node_mut(0), "remote_pods_max = 1").await?;
    until_checked(lab, 1).await?;
    drops.check_pod(&webs[1], &to, true).await?;

    // Without the server, the sender starts its first pod with an identity.
    if is_tunnel {
        let a = lab.cluster_mut(0);
        a.apply(&workload("web-3", "late")).await?;
        a.wait_converged().await?;
        a.stop_server(Signal::SIGKILL).await?;
        until_checked(lab, 0).await?;
        let late = lab.cluster(0).node(1).add_pod(NAMESPACE, "web-3").await?;
        drops.check_pod(&late, &to, true).await?;
        lab.cluster_mut(0).restart_server().await?;
    }

    // The strict check holds all addresses, and needs no policy.
    let node = lab.cluster_mut(0).node_mut(0);
    node.stop_agent(Signal::SIGTERM).await?;
    start_with(node, "identity_check = \"strict\"").await?;
    until_checked(lab, 2).await?;
    drops.check_pod(&first, &to, true).await?;
    forge(lab, lab.cluster(1), &others[1], &webs[0]).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn forged_identities_are_dropped_and_honest_pods_lose_nothing() {
    Lab::within(
        LabConfig {
            selects_all_clusters: true,
            ..LabConfig::two_by_two().unwrap()
        },
        scenario,
    )
    .await
    .unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn forged_identities_are_dropped_with_wireguard_and_direct_routing() {
    let config = LabConfig {
        selects_all_clusters: true,
        routing_mode: RoutingMode::Direct,
        encryption: "mode = \"all\"\nstrict = true",
        ..LabConfig::two_by_two().unwrap()
    };
    Lab::within(config, scenario).await.unwrap();
}

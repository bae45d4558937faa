//! Checks of where Kubernetes' scheduler puts pods: replicas in different zones, and nothing on a node without its agent.

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};

use super::cluster::KubeCluster;
use super::manifests::NAMESPACE;
use super::requests::PRODUCT_NAMESPACE;
use crate::lab::host::run;
use crate::scenario::until;

const TAINT: &str = "node.kubernetes.io/network-unavailable";

/// Waits until exactly these nodes have the taint of the condition NetworkUnavailable.
pub(super) async fn until_unavailable(cluster: &KubeCluster, expected: &[&str]) -> Result<()> {
    until("the nodes' taints follow their agents", || async {
        for node in cluster.nodes() {
            let taints = cluster
                .kubectl(&format!(
                    "get node {node} --output=jsonpath={{.spec.taints}}"
                ))
                .await?;
            ensure!(
                taints.contains(TAINT) == expected.contains(&node),
                "{node} has the taints {taints:?}"
            );
        }
        Ok(Some(()))
    })
    .await
}

/// Keeps the agent of `node` down until the returned pod is deleted. The image's name is invalid, so nothing is pulled.
pub(super) async fn break_agent(cluster: &KubeCluster, node: &str) -> Result<String> {
    let find = format!(
        "get pods -n {PRODUCT_NAMESPACE} -l app.kubernetes.io/name=clustermesh-node --field-selector=spec.nodeName={node} --output=name"
    );
    let pod = cluster.kubectl(&find).await?.trim().to_owned();
    cluster
        .kubectl(&format!(
            "set image {pod} agent=INVALID -n {PRODUCT_NAMESPACE}"
        ))
        .await?;
    Ok(pod)
}

/// Leaves a node as a controller does that ends while the agent there is down.
pub(super) async fn strand_node(cluster: &KubeCluster) -> Result<()> {
    let (node, name) = (
        cluster.nodes().next().context("no node")?,
        "clustermesh-controller",
    );
    cluster
        .kubectl(&format!(
            "scale deployment/{name} --replicas=0 -n {PRODUCT_NAMESPACE}"
        ))
        .await?;
    until("the controllers have ended", || async {
        let list = format!(
            "get pods -n {PRODUCT_NAMESPACE} -l app.kubernetes.io/name={name} --output=name"
        );
        Ok(cluster.kubectl(&list).await?.is_empty().then_some(()))
    })
    .await?;
    let patch = json!({"status": {"conditions": [{"type": "NetworkUnavailable", "status": "True", "reason": "ClustermeshIsDown"}]}});
    cluster
        .kubectl(&format!(
            "patch node {node} --subresource=status --patch={patch}"
        ))
        .await?;
    until_unavailable(cluster, &[node]).await
}

/// Schedules three pods with the server's rules on Nodes without machines. The first zone has room for all, and the larger Nodes.
pub(super) async fn replicas_spread(binaries: &Path, cluster: &KubeCluster) -> Result<()> {
    let mut manifest = cluster.outside_command(&binaries.join("clustermesh-kubernetes"));
    let chart = String::from_utf8(
        run(manifest.args(["manifest", "--set", "server.replicas=3"]))
            .await?
            .stdout,
    )?;
    let set = chart
        .split("\n---\n")
        .find(|object| object.contains("\nkind: StatefulSet\n"));
    let set: Value = serde_saphyr::from_str(set.context("the chart has no StatefulSet")?)?;
    let template = &set["spec"]["template"];
    let mut objects = Vec::new();
    for (name, cpus) in [
        ("x1", "64"),
        ("x2", "64"),
        ("x3", "64"),
        ("y1", "4"),
        ("z1", "4"),
    ] {
        // Without the label of an operating system, they get no pod of the chart.
        let labels = json!({"zoned": "true", "kubernetes.io/hostname": name, "topology.kubernetes.io/zone": &name[..1]});
        let room = json!({"cpu": cpus, "memory": "8Gi", "pods": "10"});
        objects.push(json!({
            "apiVersion": "v1", "kind": "Node", "metadata": {"name": name, "labels": labels}, "status": {"capacity": room, "allocatable": room},
        }));
    }
    for replica in 0..3 {
        let container =
            json!({"name": "server", "image": "INVALID", "resources": {"requests": {"cpu": "1"}}});
        let mut pod = json!({
            "apiVersion": "v1", "kind": "Pod",
            "metadata": {"namespace": NAMESPACE, "name": format!("zoned-{replica}"), "labels": template["metadata"]["labels"]},
            "spec": {"nodeSelector": {"zoned": "true"}, "containers": [container]},
        });
        pod["metadata"]["labels"]["zoned"] = "true".into();
        for key in [
            "affinity",
            "hostNetwork",
            "tolerations",
            "topologySpreadConstraints",
        ] {
            pod["spec"][key] = template["spec"][key].clone();
        }
        objects.push(pod);
    }
    // Separately, so that the scheduler knows all Nodes before the first pod.
    for items in objects.chunk_by(|one, other| one["kind"] == other["kind"]) {
        let list = json!({"apiVersion": "v1", "kind": "List", "items": items});
        cluster.apply("zoned", &list.to_string()).await?;
    }
    let zoned = format!("-l zoned -n {NAMESPACE}");
    cluster
        .wait(&format!("wait --for=condition=PodScheduled pods {zoned}"))
        .await?;
    let nodes = cluster
        .kubectl(&format!(
            "get pods {zoned} --output=jsonpath={{.items[*].spec.nodeName}}"
        ))
        .await?;
    cluster
        .kubectl(&format!("delete pods,nodes {zoned} --force"))
        .await?;
    let zones = BTreeSet::from_iter(nodes.split(' ').map(|node| node.get(..1)));
    ensure!(zones.len() == 3, "replicas share a zone: {nodes}");
    Ok(())
}

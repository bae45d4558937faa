//! HTTP rules of a policy, enforced by the node's proxy.

use anyhow::Result;

use super::flows::hubble_line;
use super::report::Measured;
use super::scene::{NAMESPACE, Scene};
use crate::lab::pod::Pod;
use crate::scenario::http::{POLICY, add_api, flows_of, reads_only};

/// The clients are on the first node of each cluster.
const API_NODE: usize = 1;

pub async fn enforced(scene: &mut Scene) -> Result<Measured> {
    let cluster = scene.lab.cluster(0);
    let _proxy = cluster.node(API_NODE).start_proxy().await?;
    let (api, server) = add_api(cluster, API_NODE).await?;
    // With sabotage the rule allows every method.
    let method = if scene.sabotaged() { "'.*'" } else { "GET" };
    let everywhere =
        "{app: web}, matchExpressions: [{key: io.cilium.k8s.policy.cluster, operator: Exists}]";
    let policy = POLICY
        .replace("GET", method)
        .replace("{app: web}", everywhere);
    cluster.apply(&policy).await?;
    let flows = judge(scene, &api).await;
    // Later rows count pods. The Workload stays, or the server would release its identity while a row checks that no record goes.
    drop(server);
    api.delete().await?;
    let name = format!("{NAMESPACE}/api");
    cluster
        .run_cli(&["delete", "ciliumnetworkpolicy", &name])
        .await?;
    cluster.wait_converged().await?;
    let flows = flows?;
    scene.flows.extend(flows.iter().map(hubble_line));
    let summary = flows[0]["flow"]["Summary"].as_str().unwrap_or_default();
    Ok(Measured::statement(format!(
        "from another node and cluster, with the client's address: {summary}"
    )))
}

async fn judge(scene: &Scene, api: &Pod) -> Result<[serde_json::Value; 2]> {
    for cluster in scene.lab.clusters() {
        cluster.wait_converged().await?;
    }
    for client in ["web-a", "web-b"] {
        reads_only(scene.pod(client)?, api).await?;
    }
    flows_of(
        scene.lab.cluster(0),
        scene.pod("web-b")?,
        api,
        scene.seconds_max(),
    )
    .await
}

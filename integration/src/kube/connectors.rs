//! Cluster A keeps a CNI plugin that `install` takes for one without a hook. B has agents.

use anyhow::{Context as _, Result, ensure};
use serde_json::json;

use super::cluster::KubeCluster;
use super::images::TRAFFIC;
use super::manifests::{self, NAMESPACE, PORT};
use super::modes::{self, until_answered, with_values};
use super::rows::{self, CLIENT, PRODUCT_NAMESPACE, REQUESTS, connect_command};
use super::{Scene, chaining, family};
use crate::demo::Measured;
use crate::lab::host::run;
use crate::scenario::until;

pub async fn connectors(scene: &mut Scene) -> Result<Measured> {
    modes::up(scene).await?;
    chaining::give_first_plugin(scene).await?;
    let ([a, b], tools) = (rows::clusters(scene)?, &scene.tools);
    let labels = json!({"app": "anetd"});
    let container =
        json!({"name": "anetd", "image": TRAFFIC, "args": ["serve", "--name", "anetd"]});
    let template = json!({"metadata": {"labels": labels}, "spec": {"containers": [container]}});
    let plugin = json!({
        "apiVersion": "apps/v1", "kind": "DaemonSet", "metadata": {"namespace": NAMESPACE, "name": "anetd"},
        "spec": {"selector": {"matchLabels": labels}, "template": template},
    });
    a.apply("plugin", &plugin.to_string()).await?;
    a.wait(&format!("rollout status daemonset/anetd -n {NAMESPACE}"))
        .await?;
    // The machine's kernel may lack WireGuard.
    let of_a = json!({"connector": {"tun": true}});
    tokio::try_join!(
        with_values(tools, a, "install", of_a),
        with_values(tools, b, "install", json!({}))
    )?;
    let agents = in_product(a, "get daemonsets --output=name").await?;
    ensure!(agents.trim().is_empty(), "A has {agents}");
    run(connect_command(tools, a, b).arg("--timeout=60s")).await?;
    rows::attach(scene).await?;

    let [a, b] = rows::clusters(scene)?;
    for cluster in [a, b] {
        cluster.apply("exported", &manifests::exported()).await?;
    }
    let (of_a, of_b) = (import_address(a).await?, import_address(b).await?);
    let both_answer = async || {
        for (cluster, address) in [(a, &of_a), (b, &of_b)] {
            until_answered(cluster, &family::with_port(address, PORT), &["a", "b"]).await?;
        }
        anyhow::Ok(())
    };
    both_answer().await?;
    let resolver = in_product(
        a,
        "get service clustermesh-dns --output=jsonpath={.spec.clusterIP}",
    );
    let lookup = format!(
        "exec {CLIENT} -n {NAMESPACE} -- clustermesh-lab-traffic lookup --to {}:53 --by connected \
         --name exported.{NAMESPACE}.svc.clusterset.local",
        resolver.await?.trim()
    );
    let found = a.kubectl(&lookup).await?;
    ensure!(found.contains(&format!("\"{of_a}\"")), "{found}");
    // `web` is global by its annotation only.
    until("an event says what connectors do not carry", || async {
        let events = a.kubectl(&format!("get events -n {NAMESPACE}")).await?;
        Ok(events.contains("valid ServiceExport").then_some(()))
    })
    .await?;

    let pods = "pods --selector=app.kubernetes.io/name=clustermesh-connector";
    let first = format!("get {pods} --output=jsonpath={{.items[0].metadata.name}}");
    let first = in_product(a, &first).await?;
    in_product(
        a,
        &format!("delete pod {first} --grace-period=1 --wait=false"),
    )
    .await?;
    until("the connector's pod is gone", || async {
        let left = in_product(a, &format!("get {pods}")).await?;
        Ok((!left.contains(&first)).then_some(()))
    })
    .await?;
    both_answer().await?;
    Ok(Measured::statement(format!(
        "both clusters answer {REQUESTS} requests of each, also after a connector was killed"
    )))
}

async fn in_product(cluster: &KubeCluster, line: &str) -> Result<String> {
    let line = format!("{line} -n {PRODUCT_NAMESPACE}");
    cluster.kubectl(&line).await
}

async fn import_address(cluster: &KubeCluster) -> Result<String> {
    until("the import has an address", || async {
        let import = cluster.get("serviceimport exported").await?;
        let address = import["spec"]["ips"][0].as_str();
        Ok(Some(address.context(import.to_string())?.to_owned()))
    })
    .await
}

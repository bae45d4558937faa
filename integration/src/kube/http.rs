//! The chart's proxy enforces the HTTP rules of a `CiliumNetworkPolicy`.

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context as _, Result, ensure};

use super::images::TRAFFIC;
use super::manifests::NAMESPACE;
use super::rows::{PRODUCT_NAMESPACE, clusters};
use super::{Scene, family};
use crate::demo::Measured;
use crate::lab::host::run;
use crate::scenario::until;

/// The client is another node, because the lab's image has no HTTP client.
fn pod_and_policy(node: &str) -> String {
    format!(
        r#"apiVersion: v1
kind: Pod
metadata: {{namespace: {NAMESPACE}, name: orders, labels: {{app: orders}}}}
spec:
  nodeName: {node}
  terminationGracePeriodSeconds: 0
  containers: [{{name: orders, image: "{TRAFFIC}", args: [http, --port, "80"]}}]
---
apiVersion: cilium.io/v2
kind: CiliumNetworkPolicy
metadata: {{namespace: {NAMESPACE}, name: orders}}
spec:
  endpointSelector: {{matchLabels: {{app: orders}}}}
  ingress:
  - fromEntities: [remote-node]
    toPorts: [{{ports: [{{port: "80", protocol: TCP}}], rules: {{http: [{{method: GET, path: /orders/.*}}]}}}}]
"#
    )
}

/// Starts the pod, and returns a URL that its policy allows.
async fn enforce(scene: &Scene) -> Result<String> {
    let [_, b] = clusters(scene)?;
    let client = scene.lab.cluster(1).node(1);
    let first = b.nodes().next().context("no node")?;
    b.apply("orders", &pod_and_policy(first)).await?;
    let pod = format!("pod/orders --namespace={NAMESPACE}");
    b.wait(&format!("wait {pod} --for=condition=Ready")).await?;
    let address = b
        .kubectl(&format!("get {pod} --output=jsonpath={{.status.podIP}}"))
        .await?;
    let url = format!("http://{}/orders/7", family::with_port(&address, 80));
    // The refusal comes first: it shows that the policy is in force.
    for (method, answer) in [("DELETE", "Access denied"), ("GET", "GET /orders/7")] {
        until(&format!("{method} is answered with {answer:?}"), || async {
            let mut curl = client.command(Path::new("curl"));
            curl.args(["--silent", "--show-error", "--globoff", "--noproxy", "*"]);
            curl.args(["--max-time", "5", "--request", method, &url]);
            let got = run(&mut curl).await?.stdout;
            Ok(String::from_utf8_lossy(&got).contains(answer).then_some(()))
        })
        .await?;
    }
    Ok(url)
}

async fn remove(scene: &Scene) -> Result<()> {
    let [_, b] = clusters(scene)?;
    let path = b.folder().join("orders.yaml");
    let delete = format!("delete --wait=false --filename {}", path.display());
    b.kubectl(&delete).await.map(drop)
}

pub async fn http(scene: &Scene) -> Result<Measured> {
    let url = enforce(scene).await?;
    remove(scene).await?;
    Ok(Measured::statement(format!(
        "GET {url} passes, and DELETE is refused"
    )))
}

pub async fn proxy_replaced(scene: &Scene) -> Result<Measured> {
    const BATCH: usize = 20;
    let [_, b] = clusters(scene)?;
    let url = format!("{}?[1-{BATCH}]", enforce(scene).await?);
    let is_done = AtomicBool::new(false);
    let load = async {
        let mut asked = 0;
        while !is_done.load(Ordering::Relaxed) {
            let mut curl = scene.lab.cluster(1).node(1).command(Path::new("curl"));
            curl.args(["--silent", "--show-error", "--fail-early", "--noproxy", "*"]);
            curl.args(["--max-time", "20", "--rate", "100/s", &url]);
            let got = String::from_utf8(run(&mut curl).await?.stdout)?;
            ensure!(got.matches("GET /orders/7").count() == BATCH, "{got}");
            asked += BATCH;
        }
        Ok(asked)
    };
    let replace = async {
        let proxies = format!("daemonset/clustermesh-proxy --namespace={PRODUCT_NAMESPACE}");
        let pods = format!(
            "pods --selector=app.kubernetes.io/name=clustermesh-proxy --namespace={PRODUCT_NAMESPACE}"
        );
        b.kubectl(&format!("rollout restart {proxies}")).await?;
        b.wait(&format!("rollout status {proxies}")).await?;
        // This returns when the pods are gone, also those of before the rollout.
        b.kubectl(&format!("delete {pods}")).await?;
        b.wait(&format!("rollout status {proxies}")).await?;
        is_done.store(true, Ordering::Relaxed);
        anyhow::Ok(())
    };
    let (asked, ()) = tokio::try_join!(load, replace)?;
    remove(scene).await?;
    Ok(Measured::statement(format!(
        "{asked} requests, none failed"
    )))
}

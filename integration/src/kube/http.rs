//! The chart's proxy enforces the HTTP rules of a `CiliumNetworkPolicy`.

use std::path::Path;

use anyhow::{Context as _, Result};

use super::images::TRAFFIC;
use super::manifests::NAMESPACE;
use super::rows::clusters;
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

pub async fn http(scene: &Scene) -> Result<Measured> {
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
    let path = b.folder().join("orders.yaml");
    b.kubectl(&format!(
        "delete --wait=false --filename {}",
        path.display()
    ))
    .await?;
    Ok(Measured::statement(format!(
        "GET {url} passes, and DELETE is refused"
    )))
}

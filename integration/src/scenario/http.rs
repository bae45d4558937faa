//! A pod `api` under HTTP rules, for the demo and the scenarios.

use anyhow::{Result, ensure};
use serde_json::Value;

use super::{NAMESPACE, until_after, workload};
use crate::lab::cluster::Cluster;
use crate::lab::pod::Pod;
use crate::lab::process::Process;

/// Port of `api`.
pub const PORT: u16 = 8000;

/// Pods with `app=web` may read orders, and nothing else.
pub const POLICY: &str = "\
apiVersion: cilium.io/v2
kind: CiliumNetworkPolicy
metadata: {name: api, namespace: shop}
spec:
  endpointSelector: {matchLabels: {app: api}}
  ingress:
  - fromEndpoints: [{matchLabels: {app: web}}]
    toPorts:
    - ports: [{port: '8000', protocol: TCP}]
      rules:
        http:
        - {method: GET, path: /orders/.*}
";

/// Adds the pod to a node, and starts its server.
///
/// # Errors
/// When either fails.
pub async fn add_api(cluster: &Cluster, node: usize) -> Result<(Pod, Process)> {
    cluster.apply(&workload("api", "api")).await?;
    let api = cluster.node(node).add_pod(NAMESPACE, "api").await?;
    let server = api
        .start("http", &["http", "--port", &PORT.to_string()])
        .await?;
    Ok((api, server))
}

/// A URL of the pod.
///
/// # Errors
/// When it has no address of that family.
pub fn url(api: &Pod, v6: bool, target: &str) -> Result<String> {
    let address = std::net::SocketAddr::new(api.address(v6)?.parse()?, PORT);
    Ok(format!("http://{address}{target}"))
}

/// Checks in both families that `GET` arrives from the client's own address, and that `DELETE` gets status 403.
///
/// # Errors
/// When that is not so.
pub async fn reads_only(client: &Pod, api: &Pod) -> Result<()> {
    for v6 in [false, true] {
        let (name, order) = (client.name(), url(api, v6, "/orders/7?token=secret")?);
        let got = client.curl(&[&order]).await?;
        let seen = format!(
            "{} GET /orders/7?token=secret HTTP/1.1",
            client.address(v6)?
        );
        ensure!(got == (200, seen), "GET from {name} to {order}: {got:?}");
        let got = client.curl(&["--request", "DELETE", &order]).await?;
        ensure!(got.0 == 403, "DELETE from {name} to {order}: {got:?}");
    }
    Ok(())
}

/// Waits until the cluster's flows show both requests of [`reads_only`] without their token. Returns the flows of the allowed
/// request's response, and of the denied request.
///
/// # Errors
/// When they do not.
pub async fn flows_of(
    cluster: &Cluster,
    client: &Pod,
    api: &Pod,
    seconds_max: u64,
) -> Result<[Value; 2]> {
    let (pod, order) = (
        format!("{NAMESPACE}/{}", client.name()),
        url(api, false, "/orders/7?token=*")?,
    );
    until_after(seconds_max, "the flows of both requests", || async {
        let arguments = [
            "flows",
            "--protocol",
            "http",
            "--pod",
            &pod,
            "--last",
            "100",
            "-o",
            "json",
        ];
        let text = cluster.run_cli(&arguments).await?;
        ensure!(!text.contains("secret"), "a flow has the token: {text}");
        let all: Vec<Value> = text
            .lines()
            .map(serde_json::from_str)
            .collect::<Result<_, _>>()?;
        let find = |method: &str, status: Option<u64>, verdict: &str| {
            let found = all.iter().find(|message| {
                let (flow, l7) = (&message["flow"], &message["flow"]["l7"]);
                let http = &l7["http"];
                http["method"] == method
                    && http["url"] == order
                    && http["code"].as_u64() == status
                    && l7["latency_ns"].is_string() == status.is_some()
                    && flow["verdict"] == verdict
            });
            found.cloned()
        };
        let refusal = find("DELETE", Some(403), "FORWARDED").and(find("DELETE", None, "DROPPED"));
        Ok(find("GET", Some(200), "FORWARDED")
            .zip(refusal)
            .map(<[Value; 2]>::from))
    })
    .await
}

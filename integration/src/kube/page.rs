//! The page of `clustermesh ui` as a Deployment, opened as its documentation says.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use serde_json::{Value, json};

use super::Scene;
use super::cluster::KubeCluster;
use super::manifests::NAMESPACE;
use super::requests::{PRODUCT_NAMESPACE, clusters};
use crate::demo::Measured;
use crate::lab::host::run;
use crate::lab::process::Process;

/// Everything that the page's map has.
const MAP: &str = "http://127.0.0.1:9968/api/flows?both=1";
/// Agents report their flows every 10 s, and the page asks the servers as often.
const MAP_SECONDS_MAX: u64 = 60;

/// The Service by which the page's pod finds the server.
const SERVER: &str = "clustermesh-ui-server";

/// Names that Service in the hosts file of the page's pod. The cluster has no DNS.
pub async fn name_server(cluster: &KubeCluster) -> Result<()> {
    let namespace = format!("--namespace={PRODUCT_NAMESPACE}");
    let field = "jsonpath={.spec.clusterIP}";
    let ask = format!("get service {SERVER} {namespace} --output={field}");
    let alias = json!({"ip": cluster.kubectl(&ask).await?, "hostnames": [SERVER]});
    let patch = json!({"spec": {"template": {"spec": {"hostAliases": [alias]}}}});
    // The text of the patch has no white space.
    let patch = format!("patch deployment clustermesh-ui {namespace} --patch={patch}");
    cluster.kubectl(&patch).await.map(drop)
}

/// Clients of cluster A have used the global Service in the row before.
pub async fn page(scene: &mut Scene) -> Result<Measured> {
    let [a, b] = clusters(scene)?;
    let ready = "rollout status deployment/clustermesh-ui --namespace";
    a.wait(&format!("{ready}={PRODUCT_NAMESPACE}")).await?;
    let pods = "get pods --selector=app.kubernetes.io/name=clustermesh-ui";
    let field = "jsonpath={.items[*].status.containerStatuses[*].restartCount}";
    let restarts = format!("{pods} --namespace={PRODUCT_NAMESPACE} --output={field}");
    let restarts = a.kubectl(&restarts).await?;
    // The server has started again since the page was there.
    ensure!(
        restarts.split_whitespace().all(|count| count == "0"),
        "containers of the page have started again: {restarts} times"
    );
    let mut forward = a.outside_command(&scene.tools.programs.join("kubectl"));
    forward.args(["port-forward", "deployment/clustermesh-ui", "9968"]);
    forward.args(["--namespace", PRODUCT_NAMESPACE]);
    let log = a.folder().join("port-forward.log");
    let _forwards = Process::start("kubectl port-forward", &mut forward, &log)?;
    let begun = Instant::now();
    loop {
        let mut curl = a.outside_command(Path::new("curl"));
        let answer = run(curl.args(["-sS", "--fail", MAP])).await;
        let answer = answer.and_then(|answer| Ok(serde_json::from_slice(&answer.stdout)?));
        let map: Value = match answer {
            Ok(map) => map,
            Err(error) => format!("{error:#}").into(),
        };
        let edges = map["edges"].as_array().map_or(&[][..], Vec::as_slice);
        let is_known = edges.iter().any(|edge| {
            let (from, to) = (&edge["from"], &edge["to"]);
            from["name"] == format!("{NAMESPACE}/client")
                && to["name"] == format!("{NAMESPACE}/web")
                && to["cluster"] == b.name()
        });
        // Only the servers' map has whole minutes.
        if is_known && map["minutes"].is_u64() {
            let text = format!("{} connections on its map, also to pods of B", edges.len());
            return Ok(Measured::statement(text));
        }
        ensure!(
            begun.elapsed().as_secs() < MAP_SECONDS_MAX,
            "the page does not show who uses the global Service: {map}"
        );
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}

//! Pods mount the Workload API's socket as the guide says, and run the SPIFFE project's Python client.

use anyhow::{Result, ensure};
use serde_json::{Value, json};

use super::Scene;
use super::images::TRAFFIC;
use super::manifests::NAMESPACE;
use super::rows::clusters;
use crate::demo::Measured;
use crate::scenario::spiffe::{CLIENT, SOCKET, environment};

/// The lab has no image with Python, so the pod mounts the node's.
fn pod(name: &str, node: &str, has_host_network: bool) -> Result<Value> {
    let directory = SOCKET
        .rsplit_once('/')
        .map_or(SOCKET, |(directory, _)| directory);
    Ok(json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": {"namespace": NAMESPACE, "name": name},
        "spec": {
            "nodeName": node, "hostNetwork": has_host_network, "serviceAccountName": "spiffe", "restartPolicy": "Never",
            "securityContext": {"runAsUser": 1000},
            "containers": [{
                "name": "client", "image": TRAFFIC,
                "command": ["/client/bin/python", "-W", "ignore", "-c", CLIENT, "fetch", "/tmp"],
                "env": [{"name": "SPIFFE_ENDPOINT_SOCKET", "value": format!("unix://{SOCKET}")}],
                "volumeMounts": [
                    {"name": "spiffe", "mountPath": directory, "readOnly": true},
                    {"name": "usr", "mountPath": "/usr", "readOnly": true},
                    {"name": "client", "mountPath": "/client", "readOnly": true},
                    {"name": "tmp", "mountPath": "/tmp"},
                ],
            }],
            "volumes": [
                {"name": "spiffe", "hostPath": {"path": directory, "type": "DirectoryOrCreate"}},
                {"name": "usr", "hostPath": {"path": "/usr"}},
                {"name": "client", "hostPath": {"path": environment()?}},
                {"name": "tmp", "emptyDir": {}},
            ],
        },
    }))
}

pub async fn spiffe(scene: &Scene) -> Result<Measured> {
    let [a, b] = clusters(scene)?;
    let (node, namespace) = (
        scene.lab.cluster(0).node(0).name(),
        format!("--namespace={NAMESPACE}"),
    );
    a.kubectl(&format!("create serviceaccount spiffe {namespace}"))
        .await?;
    let pods = [pod("spiffe", node, false)?, pod("spiffe-host", node, true)?];
    let list = json!({"apiVersion": "v1", "kind": "List", "items": pods});
    a.apply("spiffe", &list.to_string()).await?;
    let report = async |name: &str| {
        let has_ended = "--for=jsonpath={.status.containerStatuses[0].state.terminated.reason}";
        a.wait(&format!("wait pod/{name} {namespace} {has_ended}"))
            .await?;
        a.kubectl(&format!("logs {name} {namespace}")).await
    };
    let (own, host) = (report("spiffe").await?, report("spiffe-host").await?);
    let got: Value = serde_json::from_str(&own).unwrap_or_default();
    let id = format!("spiffe://{}/ns/{NAMESPACE}/sa/spiffe", a.name());
    ensure!(
        got["id"] == id && got["domains"] == json!([a.name(), b.name()]),
        "the pod got: {own}"
    );
    ensure!(
        host.contains("hostNetwork pods get no SVID"),
        "the hostNetwork pod got: {host}"
    );
    a.kubectl(&format!("delete pod spiffe spiffe-host {namespace}"))
        .await?;
    Ok(Measured::statement(format!(
        "{id}, and the bundles of both clusters"
    )))
}

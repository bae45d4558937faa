//! A TracingPolicy of Kubernetes, and containers of containerd.

use anyhow::{Result, ensure};
use serde_json::{Value, json};

use super::Scene;
use super::images::TRAFFIC;
use super::manifests::NAMESPACE;
use super::rows::{PRODUCT_NAMESPACE, clusters};
use crate::demo::Measured;
use crate::lab::host::run;
use crate::scenario::runtime::{forbidding, policy};
use crate::scenario::until;

const BINARY: &str = "/usr/local/bin/clustermesh-lab-traffic";

/// The binary is the first process of two new pods. The policy selects one of them.
pub async fn runtime(scene: &mut Scene) -> Result<Measured> {
    let program = scene.tools.binaries.join("clustermesh");
    let [a, _] = clusters(scene)?;
    let cli = async |line: &str| {
        let output = run(a.outside_command(&program).args(line.split(' '))).await?;
        anyhow::Ok(String::from_utf8(output.stdout)?)
    };
    a.wait(&format!(
        "rollout status daemonset/clustermesh-runtime --namespace={PRODUCT_NAMESPACE}"
    ))
    .await?;
    a.apply(
        "tracing-policy",
        &policy("no-traffic", "forbidden", forbidding(&[BINARY])),
    )
    .await?;
    until("the policy in the store", || async {
        Ok(cli("get tracingpolicies")
            .await?
            .contains("no-traffic")
            .then_some(()))
    })
    .await?;
    cli("status --wait").await?;
    let pods = ["forbidden", "allowed"].map(|app| {
        let pod = json!({"apiVersion": "v1", "kind": "Pod",
            "metadata": {"namespace": NAMESPACE, "name": app, "labels": {"app": app}},
            "spec": {"restartPolicy": "Never", "containers": [{"name": app, "image": TRAFFIC, "args": ["--help"]}]}});
        pod.to_string()
    });
    a.apply("traced-pods", &pods.join("\n")).await?;
    for (name, expected) in [("forbidden", 137), ("allowed", 0)] {
        let code = until("the end of the container", || async {
            let pod = a.get(&format!("pod {name}")).await?;
            Ok(pod["status"]["containerStatuses"][0]["state"]["terminated"]["exitCode"].as_i64())
        })
        .await?;
        ensure!(
            code == expected,
            "the container of {name} ended with {code}"
        );
    }
    let event: Value =
        serde_json::from_str(&cli("events --policy no-traffic --last 1 -o json").await?)?;
    let (matched, process) = (
        &event["process_kprobe"],
        &event["process_kprobe"]["process"],
    );
    ensure!(
        matched["action"] == "KPROBE_ACTION_SIGKILL"
            && process["pod"]["name"] == "forbidden"
            && process["arguments"] == "--help",
        "{event}"
    );
    a.kubectl(&format!(
        "delete pod forbidden allowed --namespace={NAMESPACE}"
    ))
    .await?;
    Ok(Measured::statement(format!(
        "exit code 137 in the selected pod, 0 in the other; `events` names the parent {}",
        matched["parent"]["binary"]
    )))
}

//! A network policy: pods that it admits, wherever they run, and pods that it does not.

use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;

use super::flows::{hubble_line, latest};
use super::report::Measured;
use super::scene::{BACKEND_PORT, NAMESPACE, Scene};
use crate::scenario::{WAIT_MS, until_after};

/// Connections of each pod.
const CONNECTIONS: u32 = 5;
/// A connection without an answer for this long was dropped.
const DROPPED_MS: &str = "300";
/// A pod that the policy does not admit.
const STRANGER: &str = "side-b";

/// Applies the policy, which stays for the next row.
pub async fn enforced(scene: &mut Scene) -> Result<Measured> {
    // With sabotage the policy is for pods that do not exist.
    let app = if scene.sabotaged() { "nobody" } else { "web" };
    let policy = format!(
        "apiVersion: networking.k8s.io/v1\nkind: NetworkPolicy\nmetadata:\n  namespace: {NAMESPACE}\n  name: web\n\
         spec:\n  podSelector:\n    matchLabels:\n      app: {app}\n  ingress:\n    - from:\n        - podSelector:\n            \
         matchLabels:\n              app: client\n            matchExpressions:\n              \
         - {{key: io.cilium.k8s.policy.cluster, operator: Exists}}\n      ports:\n        - port: {BACKEND_PORT}\n"
    );
    let cluster = scene.lab.cluster(0);
    let begun = Instant::now();
    cluster.apply(&policy).await?;
    cluster.wait_converged().await?;
    let in_force_ms = begun.elapsed().as_secs_f64() * 1e3;
    judge(scene).await?;
    Ok(Measured::new(
        in_force_ms,
        "ms until in force",
        format!(
            "clients of another node and another cluster let in, two others dropped; in force after {in_force_ms:.0} ms"
        ),
    ))
}

pub async fn named(scene: &mut Scene) -> Result<Measured> {
    let found = dropped_flow(scene).await;
    // Later rows need connections from all pods.
    let name = format!("{NAMESPACE}/web");
    let cluster = scene.lab.cluster(0);
    cluster.run_cli(&["delete", "networkpolicy", &name]).await?;
    cluster.wait_converged().await?;
    let flow = found?;
    let summary = flow["flow"]["Summary"].as_str().unwrap_or_default();
    let text = format!("{STRANGER} of cluster b: {summary}");
    scene.flows.push(hubble_line(&flow));
    Ok(Measured::statement(text))
}

/// Connects until the flows of all nodes have the drop with the policy's name.
async fn dropped_flow(scene: &Scene) -> Result<Value> {
    let to = scene.backend("web-a", false)?;
    let from = format!("{NAMESPACE}/{STRANGER}");
    let stranger = scene.pod(STRANGER)?;
    until_after(scene.seconds_max(), "a drop with its policy", || async {
        let once = [
            "probe",
            "--to",
            &to,
            "--attempts",
            "1",
            "--timeout-ms",
            DROPPED_MS,
        ];
        stranger.traffic(&once).await?;
        let flow = latest(scene, &["--dropped", "--from", &from]).await?;
        Ok(flow.filter(|flow| flow["flow"]["ingress_denied_by"][0]["name"] == "web"))
    })
    .await
}

async fn judge(scene: &Scene) -> Result<()> {
    for (pod, is_let_in) in [
        ("client-a", true),
        ("client-b", true),
        ("side-a", false),
        ("side-b", false),
    ] {
        for v6 in [false, true] {
            let to = scene.backend("web-a", v6)?;
            let attempts = CONNECTIONS.to_string();
            let patience_ms = if is_let_in { WAIT_MS } else { DROPPED_MS };
            let probe = [
                "probe",
                "--to",
                &to,
                "--attempts",
                &attempts,
                "--timeout-ms",
                patience_ms,
            ];
            let report = scene.pod(pod)?.traffic(&probe).await?;
            let ok = report["ok"].as_u64().context("no count")?;
            let expected = if is_let_in { CONNECTIONS.into() } else { 0 };
            ensure!(
                ok == expected,
                "{pod} to {to}: {ok} of {CONNECTIONS} connections, {expected} expected"
            );
        }
    }
    Ok(())
}

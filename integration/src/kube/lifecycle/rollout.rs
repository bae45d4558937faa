//! Processor shares for a rollout, and its timeline after a failure.

use anyhow::Result;
use tokio::process::Command;

use super::mesh::REPLICAS;
use crate::kube::Scene;
use crate::kube::cluster::KubeCluster;
use crate::kube::rows::{PRODUCT_NAMESPACE, clusters};
use crate::lab::host::{cgroup_roots, run};

/// B's only node carries all relayed traffic. On real machines, the pods that start in A would not take its processor.
pub(super) fn weigh_clusters_equally(scene: &Scene) -> Result<()> {
    let [_, b] = clusters(scene)?;
    for node in b.nodes() {
        let group = format!("{}/{}-{node}", scene.lab.prefix(), b.name());
        for root in cgroup_roots() {
            for (setting, default) in [("cpu.shares", 1_024), ("cpu.weight", 100)] {
                let file = root.join(&group).join(setting);
                if file.exists() {
                    std::fs::write(file, (default * REPLICAS).to_string())?;
                }
            }
        }
    }
    Ok(())
}

/// When each pod stopped, started and became ready, by the clock of the requests' `failed_at`. Then the busiest processes.
pub(super) async fn timeline(cluster: &KubeCluster) -> String {
    let event = "T:.lastTimestamp,P:.involvedObject.name,M:.message";
    let ready = r#"T:.status.conditions[?(@.type=="Ready")].lastTransitionTime,P:.metadata.name,R:.status.conditions[?(@.type=="Ready")].status"#;
    let mut lines = Vec::new();
    for (objects, columns, note) in [
        ("events --field-selector=reason=Killing", event, ""),
        ("events --field-selector=reason=Started", event, ""),
        ("pods", ready, " (Ready)"),
    ] {
        let ask = format!(
            "get {objects} -n {PRODUCT_NAMESPACE} --no-headers --output=custom-columns={columns}"
        );
        let listed = cluster
            .kubectl(&ask)
            .await
            .unwrap_or_else(|error| format!("{error:#}"));
        lines.extend(listed.lines().map(|line| format!("{line}{note}")));
    }
    lines.sort();
    let busiest =
        "cat /proc/loadavg; ps -eo pcpu,etimes,pidns,args --sort=-pcpu | cut -c-130 | head -40";
    if let Ok(output) = run(Command::new("sh").args(["-c", busiest])).await {
        lines.push(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    lines.join("\n")
}

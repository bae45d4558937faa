//! The link between the clusters is cut, and heals.

use std::time::Instant;

use anyhow::{Result, ensure};
use nix::sys::signal::Signal;

use super::power::Load;
use super::report::Measured;
use super::scene::{NAMESPACE, Scene};
use crate::lab::process::Process;
use crate::lab::store::{Made, gone};
use crate::traffic::dial::now_ms;

pub async fn cut(scene: &mut Scene) -> Result<Measured> {
    let before = records(scene).await?;
    let inside = start_probe(scene, "client-a", &scene.backend("web-a", false)?, "inside").await?;
    let local = start_probe(
        scene,
        "client-a",
        &scene.service(0, "pay", false).await?,
        "local",
    )
    .await?;
    let global = Load::start(scene, "client-a", 0, "cart").await?;
    scene.lab.wan().cut();
    let cut_ms = now_ms();
    if scene.sabotaged() {
        scene.stop_server("web-a", Signal::SIGKILL).await?;
    }
    let global = global
        .judge(scene, "a cut link leaves the service", cut_ms, "web-a")
        .await;
    // These changes are made during the cut. They must arrive after the link heals.
    scene
        .lab
        .cluster(0)
        .apply(&format!(
            "apiVersion: clustermesh.io/v1\nkind: Workload\nmetadata:\n  namespace: {NAMESPACE}\n  name: late-a\n  labels:\n    app: late\n"
        ))
        .await?;
    let inside = inside.finish().await?;
    let local = local.finish().await?;
    if scene.sabotaged() {
        scene.start_server("web-a").await?;
    }
    for (what, report) in [("inside cluster a", &inside), ("affinity=local", &local)] {
        ensure!(
            report["failed"] == 0 && report["ok"].as_u64().unwrap_or(0) > 0,
            "{what}: {report}"
        );
    }
    let after = records(scene).await?;
    let mut kept = 0;
    for (before, after) in before.iter().zip(&after) {
        let gone = gone(before, after);
        ensure!(gone.is_empty(), "records deleted during the cut: {gone:?}");
        kept += before.len();
    }
    let Measured { text, number } = global?;
    Ok(Measured {
        number,
        text: format!(
            "{text}; inside the cluster and with affinity=local {} and {}, none failed; {kept} records kept",
            inside["ok"], local["ok"]
        ),
    })
}

pub async fn healed(scene: &mut Scene) -> Result<Measured> {
    // With sabotage the link stays cut while the row looks.
    if !scene.sabotaged() {
        scene.lab.wan().heal();
    }
    let begun = Instant::now();
    let mut result = Ok(());
    for cluster in scene.lab.clusters() {
        result = cluster.converged_within(scene.seconds_max()).await;
        if result.is_err() {
            break;
        }
    }
    let ms = begun.elapsed().as_secs_f64() * 1e3;
    scene.lab.wan().heal();
    result?;
    // The identity was made during the cut, in cluster a.
    let identity = scene.lab.cluster(1).identity_labelled("app=late").await?;
    Ok(Measured::new(
        ms,
        "ms until converged",
        format!("converged {ms:.0} ms after healing, with identity {identity} made during the cut"),
    ))
}

/// Records in each cluster's store, its own and copies.
async fn records(scene: &Scene) -> Result<Vec<Made>> {
    let mut records = Vec::new();
    for cluster in scene.lab.clusters() {
        records.push(cluster.store()?.made(&["cilium/"]).await?);
    }
    Ok(records)
}

async fn start_probe(scene: &Scene, pod: &str, to: &str, label: &str) -> Result<Process> {
    scene
        .pod(pod)?
        .start(
            label,
            &["probe", "--patient", "--to", to, "--every-ms", "5"],
        )
        .await
}

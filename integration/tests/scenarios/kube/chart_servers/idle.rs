//! A server's pod leaves the API server alone while nothing changes, and its sidecar's failures are conditions.

use std::time::Duration;

use anyhow::{Result, ensure};
use clustermesh_integration::lab::process::Process;
use clustermesh_integration::lab::{Lab, LabConfig};
use clustermesh_integration::scenario::until;
use serde_json::json;
use tokio::time::sleep;

use super::{MESH, kubernetes_of};

/// Longer than any poll that the sidecar has had, and shorter than the store's check of its copy.
const QUIET: Duration = Duration::from_secs(12);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_idle_pod_sends_no_requests_and_reports_an_unusable_volume() -> Result<()> {
    let lab = Lab::build(LabConfig::one_cluster(1)?).await?;
    let volume = lab.cluster(0).node(0).folder().join("unmounted");
    let flags = format!("--snapshots {}", volume.display());
    let (objects, machines) = kubernetes_of(lab.cluster(0), &flags);
    let machine = &machines[0];
    objects.schedule(0, machine.node);
    let server = machine.start().await;
    let sidecar = Process::start(
        "sidecar",
        &mut machine.of_pod("renew"),
        &machine.folder.join("log"),
    )?;

    until("the pod sends no request", || async {
        objects.1.requests.lock().unwrap().clear();
        sleep(QUIET).await;
        let requests = objects.1.requests.lock().unwrap().clone();
        ensure!(requests.is_empty(), "{requests:#?}");
        Ok(Some(()))
    })
    .await?;

    let secret = json!({"metadata": {"name": "clustermesh-next-ca"}, "data": {}});
    objects.put(&format!("{MESH}/secrets/clustermesh-next-ca"), secret);
    until("a watch wakes the server", || async {
        Ok(machine
            .folder
            .join("out/next-ca.crt")
            .exists()
            .then_some(()))
    })
    .await?;

    until("the status names the volume", || async {
        let status = machine.cli(&["status", "-o", "json"]).await?;
        let is_named = status.contains("kubernetes-task-fails") && status.contains("unmounted");
        ensure!(is_named, "{status}");
        Ok(Some(()))
    })
    .await?;
    drop((sidecar, server));
    drop(machines);
    assert_eq!(lab.remove().await, Vec::<String>::new());
    Ok(())
}

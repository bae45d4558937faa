//! The command, chart and image of a release set two clusters up. Today's command upgrades them one after the other.

use anyhow::{Result, ensure};
use futures_util::future::try_join_all;
use serde_json::{Value, json};

use super::cluster::KubeCluster;
use super::connectors::import_address;
use super::manifests::{self, NAMESPACE, PORT};
use super::modes::{self, until_answered, with_values};
use super::rows::{self, CLIENT, PRODUCT_NAMESPACE, REQUESTS, ask, service_address};
use super::{Scene, Tools, family, images, install};
use crate::demo::Measured;
use crate::lab::host::run;
use crate::older;
use crate::scenario::until;

/// It has the repository of today's image, so today's command needs no `--image` to replace it.
const IMAGE: &str = "clustermesh:released";
const PROGRAMS: [&str; 8] = [
    "clustermesh",
    "clustermesh-cni",
    "clustermesh-kubernetes",
    "clustermesh-node",
    "clustermesh-server",
    "clustermesh-vm",
    "clustermesh-wireguard",
    "ip",
];

/// The check before an upgrade names this change for each cluster that has a peer.
const UPGRADE: &str = "upgrade --accept nodes_closed_to_guests";

pub async fn released(scene: &mut Scene) -> Result<Measured> {
    let release = Tools {
        binaries: older::programs().await?,
        ..scene.tools.clone()
    };
    modes::up(scene).await?;
    let image = images::pack_one(&release, scene.lab.folder(), IMAGE, &PROGRAMS, "").await?;
    for (cluster, home) in scene.clusters.iter().zip(scene.lab.clusters()) {
        cluster.import_image(&image).await?;
        let own = json!({"id": home.id(), "podCIDR": family::pods(home.id())});
        let mut values = json!({"image": IMAGE, "cluster": own, "machines": {"enabled": true}});
        // A user-space WireGuard device can lose a SYN while it moves to its new pod, and this row allows no failed request.
        values["encryption"] = json!({"interCluster": false});
        with_values(&release, cluster, "install", values).await?;
    }
    let [a, b] = rows::clusters(scene)?;
    run(&mut rows::connect_command(&release, a, b)).await?;
    rows::attach(scene).await?;
    for cluster in &scene.clusters {
        cluster.apply("exported", &manifests::exported()).await?;
    }
    let imports = try_join_all(scene.clusters.iter().map(import_address)).await?;
    until_both_serve_both(scene, &imports).await?;
    let mut values = json!({});
    if older::LAST == env!("CARGO_PKG_VERSION") {
        // The command keeps the image of a cluster that already has its version.
        values["image"] = images::PRODUCT.into();
    }
    for cluster in &scene.clusters {
        let store_id = install::json(&release, cluster, "status").await?["storeID"].take();
        ensure!(
            store_id.is_string(),
            "`status` of the release has no storeID"
        );
        tokio::select! {
            upgraded = with_values(&scene.tools, cluster, UPGRADE, values.clone()) => upgraded?,
            Err(error) = ask_without_end(cluster) => return Err(error),
        }
        check_upgraded(&scene.tools, cluster, &store_id).await?;
        // Both clusters must learn of new backends, also while their releases differ.
        let backends = format!("deployment/web --namespace={NAMESPACE}");
        for cluster in &scene.clusters {
            cluster
                .kubectl(&format!("rollout restart {backends}"))
                .await?;
            cluster.wait(&format!("rollout status {backends}")).await?;
        }
        until_both_serve_both(scene, &imports).await?;
    }
    rows::failover(scene).await?;
    Ok(Measured::statement(
        "no request failed during the upgrades; values, store, peering and imports stay; new pods serve, and fail over".to_owned(),
    ))
}

/// Tries the global Service, and each cluster's ServiceImport at the address that the release has given it.
async fn until_both_serve_both(scene: &Scene, imports: &[String]) -> Result<()> {
    for (cluster, import) in scene.clusters.iter().zip(imports) {
        let to = service_address(cluster, "web").await?;
        until_answered(cluster, &to, &["a", "b"]).await?;
        until_answered(cluster, &family::with_port(import, PORT), &["a", "b"]).await?;
    }
    Ok(())
}

/// Ends only if a request fails.
async fn ask_without_end(cluster: &KubeCluster) -> Result<()> {
    let to = service_address(cluster, "web").await?;
    loop {
        let report = ask(cluster, CLIENT, &to, REQUESTS).await?;
        ensure!(
            report["failed"] == 0,
            "during the upgrade of {}: {report}",
            cluster.name()
        );
    }
}

async fn check_upgraded(tools: &Tools, cluster: &KubeCluster, store_id: &Value) -> Result<()> {
    let list =
        format!("get pods -n {PRODUCT_NAMESPACE} --output=jsonpath={{.items[*].spec..image}}");
    until("all pods have today's image", || async {
        let used = cluster.kubectl(&list).await?;
        ensure!(used.split(' ').all(|of| of == images::PRODUCT), "{used}");
        Ok(Some(()))
    })
    .await?;
    until(
        "the store and its peer are those of the release",
        || async {
            let status = install::json(tools, cluster, "status").await?;
            ensure!(status["storeID"] == *store_id, "{status}");
            ensure!(status["peers"][0]["state"] == "synced", "{status}");
            Ok(Some(()))
        },
    )
    .await?;
    let get = format!("get statefulset clustermesh-server -n {PRODUCT_NAMESPACE} --output=json");
    let server = cluster.kubectl(&get).await?;
    ensure!(
        server.contains("clustermesh.io/machine-settings"),
        "machines.enabled is lost: {server}"
    );
    Ok(())
}

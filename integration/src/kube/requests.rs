//! The two clusters of the demo, and requests from their pods.

use std::time::Instant;

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use super::cluster::KubeCluster;
use super::manifests::{NAMESPACE, PORT};
use super::{Scene, family};

/// Namespace of everything in the product's manifest.
pub(super) const PRODUCT_NAMESPACE: &str = "clustermesh";
/// Requests of one check.
pub(super) const REQUESTS: u64 = 200;
/// Longest that the clusters may need to know of a change.
pub(super) const CHANGE_SECONDS_MAX: u64 = crate::scenario::WAIT_SECONDS_MAX;
/// The pod that sends requests.
pub(super) const CLIENT: &str = "deployment/client";

pub(super) fn clusters(scene: &Scene) -> Result<[&KubeCluster; 2]> {
    match scene.clusters.as_slice() {
        [a, b] => Ok([a, b]),
        others => anyhow::bail!("two clusters are needed, not {}", others.len()),
    }
}

/// Address and port of a Service in a cluster; each cluster has its own.
pub(super) async fn service_address(cluster: &KubeCluster, name: &str) -> Result<String> {
    let service = cluster.get(&format!("service {name}")).await?;
    let address = service["spec"]["clusterIP"].as_str();
    Ok(family::with_port(address.context("no cluster IP")?, PORT))
}

/// Sends requests from a pod of a cluster.
pub(super) async fn ask(
    cluster: &KubeCluster,
    pod: &str,
    address: &str,
    attempts: u64,
) -> Result<Value> {
    let command = format!(
        "exec {pod} --namespace={NAMESPACE} -- clustermesh-lab-traffic probe --every-ms 2 --attempts {attempts} --to {address}"
    );
    let report = cluster.kubectl(&command).await?;
    serde_json::from_str(&report).with_context(|| format!("no report: {report:?}"))
}

/// Sends [`REQUESTS`] again and again until the outcome is as wanted. Returns the outcome.
pub(super) async fn ask_until(
    cluster: &KubeCluster,
    pod: &str,
    address: &str,
    is_wanted: impl Fn(&Value) -> bool,
) -> Result<Value> {
    let begun = Instant::now();
    loop {
        let report = ask(cluster, pod, address, REQUESTS).await?;
        if is_wanted(&report) {
            return Ok(report);
        }
        ensure!(
            begun.elapsed().as_secs() < CHANGE_SECONDS_MAX,
            "{pod} of {} asks {address}: {report}",
            cluster.name()
        );
    }
}

//! A store that has lost everything learns from a node which numbers are in use.

use anyhow::{Context, Result, ensure};
use clustermesh_integration::lab::cluster::Cluster;
use clustermesh_integration::scenario::{NAMESPACE, one_cluster, until, workload};
use nix::sys::signal::Signal;
use serde_json::Value;

/// Applies a Workload and a Service. Returns their identity and VIPs.
async fn allocate(cluster: &Cluster, name: &str) -> Result<Vec<Value>> {
    let service = format!(
        "apiVersion: clustermesh.io/v1\nkind: Service\nmetadata: {{namespace: {NAMESPACE}, name: {name}}}\n\
         spec: {{selector: {{app: {name}}}, ports: [{{name: http, port: 80, targetPort: 80}}]}}\n"
    );
    let mut numbers = Vec::new();
    for (kind, manifest) in [("workloads", workload(name, name)), ("services", service)] {
        cluster.apply(&manifest).await?;
        let key = format!("clustermesh.io/{kind}/v1/{NAMESPACE}/{name}");
        let record = cluster.store()?.get(&key).await?.context("no record")?;
        numbers.push(serde_json::from_slice::<Value>(&record)?["status"].take());
    }
    Ok(numbers)
}

#[tokio::test(flavor = "multi_thread")]
async fn lost_numbers_return_to_their_owners_and_to_nobody_else() -> Result<()> {
    let mut lab = one_cluster(1).await?;
    let cluster = lab.cluster_mut(0);
    let of_api = allocate(cluster, "api").await?;
    cluster.wait_converged().await?;

    cluster.node_mut(0).stop_agent(Signal::SIGTERM).await?;
    cluster.stop_server(Signal::SIGKILL).await?;
    std::fs::remove_dir_all(cluster.server_data())?;
    // With the lab's `settle_seconds = 0`, the empty store would count from the same first numbers.
    cluster.restart_server().await?;
    cluster.node_mut(0).start_agent().await?;
    let store = cluster.store()?;
    until("the reservations", || {
        store.get("clustermesh.io/alloc/reservations")
    })
    .await?;

    let of_guest = allocate(cluster, "guest").await?;
    ensure!(
        of_guest.iter().all(|number| !of_api.contains(number)),
        "{of_guest:?}"
    );
    let again = allocate(cluster, "api").await?;
    ensure!(again == of_api, "{again:?}, not {of_api:?}");
    ensure!(
        lab.remove().await.is_empty(),
        "the lab left something behind"
    );
    Ok(())
}

//! Connections to another cluster's backends, while programs are replaced and while that cluster changes how it publishes
//! them.

use anyhow::Result;
use clustermesh_api::records::{ClusterConfig, EndpointSlicesExportMode};
use clustermesh_integration::lab::cluster::Cluster;
use clustermesh_integration::lab::{LabConfig, binaries_folder};
use clustermesh_integration::scenario::encrypted::serve;
use clustermesh_integration::scenario::{NAMESPACE, until, workload};
use nix::sys::signal::Signal;

use super::agents::{earlier_lab, upgrade_server};

const CONFIG: &str = "cilium/cluster-config/a";
const SERVICE: &str = "cilium/state/services/v1/a/shop/web";
const SLICES: &str = "cilium/cache/endpointslices/v1/a/";

fn service() -> String {
    format!(
        "apiVersion: clustermesh.io/v1\nkind: Service\nmetadata:\n  namespace: {NAMESPACE}\n  name: web\n  \
         annotations:\n    service.cilium.io/global: \"true\"\nspec:\n  selector:\n    app: web\n  ports:\n    \
         - name: http\n      protocol: TCP\n      port: 80\n      targetPort: 8080\n"
    )
}

/// Cluster `a` publishes its backends in this way from now on. Returns when the agents of `b` follow.
async fn publish(a: &Cluster, b: &Cluster, mode: EndpointSlicesExportMode) {
    let has_slices = mode != EndpointSlicesExportMode::ServicesOnly;
    let (at_a, at_b) = (a.store().unwrap(), b.store().unwrap());
    let held = at_a.get(CONFIG).await.unwrap().unwrap();
    let mut config = ClusterConfig::decode(&held).unwrap();
    config.capabilities.endpoint_slices_export_mode = mode.clone();
    at_a.put(CONFIG, config.encode()).await.unwrap();
    until("the copy follows", || async {
        let copy = at_b.get(CONFIG).await?.unwrap_or_default();
        let copy = ClusterConfig::decode(&copy)?;
        let slices = at_b.list(SLICES).await?;
        let follows = copy.capabilities.endpoint_slices_export_mode == mode;
        Ok((follows && slices.is_empty() != has_slices).then_some(()))
    })
    .await
    .unwrap();
    b.wait_converged().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_peers_backends_stay_while_it_publishes_them_differently_and_programs_are_replaced()
-> Result<()> {
    use EndpointSlicesExportMode::{ServicesAndEndpointSlices, ServicesOnly};
    let today = binaries_folder().unwrap();
    let config = LabConfig {
        nodes_per_cluster: 1,
        agents_per_cluster: 1,
        ..LabConfig::two_by_two().unwrap()
    };
    let (_earlier, mut lab) = earlier_lab(config).await;
    let (a, b) = (lab.cluster(0), lab.cluster(1));
    a.apply(&workload("web-1", "web")).await.unwrap();
    b.apply(&workload("client", "client")).await.unwrap();
    for cluster in [a, b] {
        cluster.apply(&service()).await.unwrap();
    }
    // The only backend is in the other cluster.
    let backend = a.node(0).add_pod(NAMESPACE, "web-1").await.unwrap();
    let client = b.node(0).add_pod(NAMESPACE, "client").await.unwrap();
    let server = serve(&backend, "serve").await.unwrap();
    let address = b.service_address(NAMESPACE, "web", false).await.unwrap();
    let to = format!("{address}:80");
    until("the backend answers", || async {
        let report = client
            .traffic(&["probe", "--to", &to, "--attempts", "3"])
            .await?;
        Ok((report["failed"] == 0).then_some(()))
    })
    .await
    .unwrap();
    // Slices are written at once, service records at most once a second.
    let own = backend.address(false).unwrap().to_string();
    until("the service record has the backend, too", || async {
        let record = a.store()?.get(SERVICE).await?.unwrap_or_default();
        Ok(String::from_utf8_lossy(&record)
            .contains(&own)
            .then_some(()))
    })
    .await
    .unwrap();

    let connects = ["probe", "--to", &to, "--every-ms", "50"];
    let connects = [&connects[..], &["--timeout-ms", "5000"]].concat();
    let connects = client.start("connects", &connects).await.unwrap();
    upgrade_server(lab.cluster_mut(1), &today).await;
    // The earlier agent works with today's server.
    let (a, b) = (lab.cluster(0), lab.cluster(1));
    for mode in [ServicesOnly, ServicesAndEndpointSlices] {
        publish(a, b, mode).await;
    }
    let node = lab.cluster_mut(1).node_mut(0);
    node.stop_agent(Signal::SIGTERM).await.unwrap();
    let program = today.join("clustermesh-node");
    node.start_agent_of(&program).await.unwrap();
    let (a, b) = (lab.cluster(0), lab.cluster(1));
    for mode in [ServicesOnly, ServicesAndEndpointSlices] {
        publish(a, b, mode).await;
    }
    let connects = connects.finish().await.unwrap();
    assert_eq!(connects["failed"], 0, "{connects}");
    assert!(connects["ok"].as_u64() > Some(0), "{connects}");
    drop(server);
    assert_eq!(lab.remove().await, Vec::<String>::new());
    Ok(())
}

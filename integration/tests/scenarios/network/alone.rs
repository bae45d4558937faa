//! A node that reboots without its server, and then loses its state files.

use std::fs;
use std::time::{Duration, SystemTime};

use clustermesh_integration::scenario::{NAMESPACE, one_cluster, until, workload};
use nix::sys::signal::Signal;

use crate::verdict::Drops;

const MANIFESTS: &str = "
apiVersion: clustermesh.io/v1
kind: Service
metadata: {namespace: shop, name: web}
spec: {selector: {app: web}, ports: [{port: 80, targetPort: 8080}]}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {namespace: shop, name: client}
spec:
  podSelector: {matchLabels: {app: client}}
  egress: [{to: [{podSelector: {matchLabels: {app: web}}}], ports: [{port: 8080}]}]
";

#[tokio::test(flavor = "multi_thread")]
async fn a_node_survives_a_reboot_without_its_server_and_the_loss_of_a_state_file() {
    let mut lab = one_cluster(2).await.unwrap();
    let cluster = lab.cluster(0);
    for manifest in [workload("web", "web"), MANIFESTS.to_owned()] {
        cluster.apply(&manifest).await.unwrap();
    }
    let web = cluster.node(1).add_pod(NAMESPACE, "web").await.unwrap();
    let _server = web
        .start("web", &["serve", "--name", "web", "--tcp", "8080"])
        .await
        .unwrap();
    let service = cluster
        .service_address(NAMESPACE, "web", false)
        .await
        .unwrap()
        + ":80";
    let closed = format!("{}:8081", web.address(false).unwrap());
    let probe = ["probe", "--attempts", "1", "--to", &service];
    until("a ready backend", || async {
        Ok((web.traffic(&probe).await?["ok"] == 1).then_some(()))
    })
    .await
    .unwrap();
    cluster.apply(&workload("last", "client")).await.unwrap();
    let state = cluster.node(0).state_folder();
    let cache = state.join("records.log");
    let cached = until("the cache has the last change", || async {
        let bytes = fs::read(&cache).unwrap_or_default();
        Ok(String::from_utf8_lossy(&bytes)
            .contains("shop/last")
            .then_some(bytes))
    })
    .await
    .unwrap();

    lab.cluster_mut(0)
        .stop_server(Signal::SIGKILL)
        .await
        .unwrap();
    let node = lab.cluster_mut(0).node_mut(0);
    node.stop_agent(Signal::SIGTERM).await.unwrap();
    // Unlike a reboot, this also removes the cache.
    node.uninstall().await.unwrap();
    fs::write(&cache, cached).unwrap();
    let long_ago = SystemTime::now() - Duration::from_hours(400 * 24);
    fs::File::open(&cache)
        .unwrap()
        .set_modified(long_ago)
        .unwrap();
    node.start_agent().await.unwrap();
    let client = node.add_pod(NAMESPACE, "last").await.unwrap();
    let reaches = || async { Ok((client.traffic(&probe).await?["ok"] == 1).then_some(())) };
    until("the Service after the reboot", reaches)
        .await
        .unwrap();
    Drops::of(&lab)
        .check_pod(&client, &closed, false)
        .await
        .unwrap();

    let node = lab.cluster_mut(0).node_mut(0);
    node.stop_agent(Signal::SIGKILL).await.unwrap();
    fs::write(state.join("endpoints.json"), "").unwrap();
    node.start_agent().await.unwrap();
    until("the Service after the damage", reaches)
        .await
        .unwrap();
    Drops::of(&lab)
        .check_pod(&client, &closed, false)
        .await
        .unwrap();

    let node = lab.cluster_mut(0).node_mut(0);
    node.stop_agent(Signal::SIGKILL).await.unwrap();
    fs::remove_file(state.join("endpoints.json")).unwrap();
    fs::remove_file(node.socket().with_file_name("endpoints.json")).unwrap();
    node.start_agent().await.unwrap();
    lab.cluster_mut(0).restart_server().await.unwrap();
    lab.cluster(0).until_wait_fails("(pod-lost)").await.unwrap();
    assert_eq!(lab.remove().await, Vec::<String>::new());
}

//! A ServiceExport, from the API server to the packets of two clusters.

use anyhow::{Result, ensure};
use clustermesh_integration::lab::pod::Pod;
use clustermesh_integration::lab::{Lab, LabConfig};
use clustermesh_integration::scenario::{NAMESPACE, until, workload};
use nix::sys::signal::Signal;
use serde_json::{Value, json};

use super::{Answers, Api, start_controller};

const LOCAL: &str = "172.20.0.7";
const IMPORTED: &str = "172.20.0.9";

/// The exported Service `db` and its import. The API server's pods are never ready.
fn objects() -> Value {
    let metadata = json!({"namespace": NAMESPACE, "name": "db"});
    let ports = json!([{"name": "sql", "protocol": "TCP", "port": 8080}]);
    let backends = json!({"service": "db", "clusters": {"a": {"sql": "sql"}, "b": {"sql": "sql"}}});
    json!({
        "services": [
            {"metadata": metadata,
                "spec": {"clusterIPs": [LOCAL], "selector": {"app": "db"}, "ports": ports, "publishNotReadyAddresses": true}},
            {"metadata": {"namespace": NAMESPACE, "name": "clusterset-db", "labels": {"multicluster.kubernetes.io/service-name": "db"}},
                "spec": {"clusterIPs": [IMPORTED], "ports": ports}},
        ],
        "serviceexports": [{"metadata": metadata}],
        "serviceimports": [{
            "metadata": {"namespace": NAMESPACE, "name": "db", "labels": {"app.kubernetes.io/managed-by": "clustermesh"},
                "annotations": {"clustermesh.io/import": backends.to_string()}},
            "spec": {"type": "ClusterSetIP", "ips": [IMPORTED], "ports": ports},
        }],
    })
}

/// Waits until exactly these clusters answer.
async fn until_answered_by(client: &Pod, host: &str, clusters: &[&str]) -> Result<()> {
    let to = format!("{host}:8080");
    until(&format!("{clusters:?} answer at {to}"), || async {
        let probe = ["probe", "--to", &to, "--attempts", "40", "--every-ms", "2"];
        let report = client.traffic(&probe).await?;
        let names = report["by_name"].as_object().into_iter().flatten();
        let names = Vec::from_iter(names.map(|(name, _)| name.as_str()));
        ensure!(report["failed"] == 0 && names == clusters, "{report}");
        Ok(Some(()))
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_export_leaves_the_cluster_ip_local_except_in_an_upgraded_cluster() -> Result<()> {
    let mut config = LabConfig::two_by_two()?;
    (config.nodes_per_cluster, config.agents_per_cluster) = (1, 1);
    let lab = Lab::running(config).await?;
    let (a, b) = (lab.cluster(0), lab.cluster(1));
    let api = Api::start_with(a, objects()).await;
    api.turn(Answers::Well(&[]));
    let controller = start_controller(a, lab.folder());
    let global = format!(
        "apiVersion: v1\nkind: Service\nmetadata: {{namespace: {NAMESPACE}, name: db, annotations: {{service.cilium.io/global: 'true'}}}}\n\
         spec: {{selector: {{app: db}}, ipFamilies: [IPv4], ports: [{{name: sql, port: 8080}}]}}\n---\n"
    );
    b.apply(&(global + &workload("db-0", "db"))).await?;
    until("the controller has written the import", || async {
        let listed = a.run_cli(&["get", "services"]).await?;
        Ok(listed.contains("clusterset-db").then_some(()))
    })
    .await?;
    let (mut pods, mut servers) = (Vec::new(), Vec::new());
    for cluster in [a, b] {
        let pod = cluster.node(0).add_pod(NAMESPACE, "db-0").await?;
        let serve = ["serve", "--tcp", "8080", "--name", cluster.name()];
        servers.push(pod.start("server", &serve).await?);
        pods.push(pod);
    }
    let name = format!("db.{NAMESPACE}.svc.clusterset.local");
    for pod in &pods {
        until_answered_by(pod, &name, &["a", "b"]).await?;
    }
    until_answered_by(&pods[0], LOCAL, &["a"]).await?;
    let import = format!("{NAMESPACE}/clusterset-db");
    let status = a.run_cli(&["service", "status", &import]).await?;
    assert!(status.contains("2 of 2 backends"), "{status}");
    drop((servers, pods));
    controller.stop(Signal::SIGTERM).await?;
    assert_eq!(lab.remove().await, Vec::<String>::new());
    Ok(())
}

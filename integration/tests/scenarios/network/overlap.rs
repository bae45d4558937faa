//! Two clusters with the same pod range reach each other's global services.

use clustermesh_integration::lab::{Lab, LabConfig};
use clustermesh_integration::scenario::encrypted::{all_backends_answer, pods};
use clustermesh_integration::scenario::{NAMESPACE, until};
use nix::sys::signal::Signal;

/// A global service that is asked by UDP, with pods of that app.
fn asked(app: &str) -> String {
    format!(
        "apiVersion: clustermesh.io/v1\nkind: Service\nmetadata:\n  namespace: {NAMESPACE}\n  name: asked\n  annotations:\n    service.cilium.io/global: \"true\"\nspec:\n  selector:\n    app: {app}\n  ports:\n    - {{name: ask, protocol: UDP, port: 90, targetPort: 8080}}\n"
    )
}

async fn services_work_across_clusters(encryption: &'static str) {
    let config = LabConfig {
        encryption,
        same_pod_range: true,
        ..LabConfig::two_by_two().unwrap()
    };
    let lab = Lab::running(config).await.unwrap();
    let (pods, servers) = pods(&lab).await.unwrap();
    for pod in &pods {
        let address = pod.address(false).unwrap();
        assert!(address.starts_with("10.50."), "{address}");
    }
    all_backends_answer(&lab, &pods).await.unwrap();

    // By UDP, a pod of the first cluster asks a service that has pods only in the second one.
    let (a, b) = (lab.cluster(0), lab.cluster(1));
    a.apply(&asked("nobody")).await.unwrap();
    b.apply(&asked("web")).await.unwrap();
    let address = until("the service has an address", || async {
        Ok(a.service_address(NAMESPACE, "asked", false).await.ok())
    })
    .await
    .unwrap();
    let to = format!("{address}:90");
    until("a pod of the other cluster answers by UDP", || async {
        let report = pods[0].traffic(&["reach", "--udp", &to]).await?;
        let answered = report["udp"].as_array().is_some_and(|all| !all.is_empty());
        Ok(answered.then_some(()))
    })
    .await
    .unwrap();

    for server in servers {
        server.stop(Signal::SIGTERM).await.unwrap();
    }
    assert_eq!(lab.remove().await, Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread")]
async fn clusters_with_the_same_pod_range_reach_each_others_services() {
    services_work_across_clusters("").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn clusters_with_the_same_pod_range_reach_each_others_services_encrypted() {
    services_work_across_clusters("mode = \"all\"\nstrict = true").await;
}

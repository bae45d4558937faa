//! A condition of a Service, from the server to the Service's events.

use anyhow::Result;
use clustermesh_integration::scenario::{NAMESPACE, one_cluster, until};
use nix::sys::signal::Signal;
use serde_json::json;

use super::{Api, start_controller};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_service_without_backends_gets_an_event() -> Result<()> {
    let lab = one_cluster(0).await?;
    let objects = json!({"services": [{
        "metadata": {"namespace": NAMESPACE, "name": "cart", "uid": "u1", "annotations": {"service.cilium.io/global": "true"}},
        "spec": {"clusterIPs": ["172.20.0.7"], "selector": {"app": "crat"}, "ports": [{"protocol": "TCP", "port": 80}]},
    }]});
    let api = Api::start_with(lab.cluster(0), objects).await;
    let controller = start_controller(lab.cluster(0), lab.folder());
    let event = until("the Service's event", || async {
        let events = api.events.lock().unwrap().clone();
        Ok(events
            .into_iter()
            .find(|event| event["reason"] == "MeshFailing"))
    })
    .await?;
    assert_eq!(event["involvedObject"]["uid"], "u1", "{event}");
    let message = event["message"].to_string();
    assert!(
        message.contains("service-unusable: ") && message.contains("Remedy: "),
        "{message}"
    );
    controller.stop(Signal::SIGTERM).await?;
    assert_eq!(lab.remove().await, Vec::<String>::new());
    Ok(())
}

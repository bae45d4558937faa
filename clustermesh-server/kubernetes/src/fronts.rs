//! Leads the ClusterIPs of imports to the connectors, so that the cluster's own service proxy carries them there.

use std::collections::BTreeSet;
use std::time::Duration;

use clustermesh_kubernetes_admin::cluster::reason;
use clustermesh_kubernetes_core::multicluster::slices::SLICE_MANAGER_LABEL;
use clustermesh_kubernetes_core::names::CONNECTOR_MANAGER;
use clustermesh_kubernetes_core::objects::connectors::Front;
use clustermesh_kubernetes_core::translate::SERVICE_LABEL;
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::api::{Patch, PatchParams};
use kube::{Api, Client, Error};
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::time::timeout;

use crate::statuses::write_each;

/// Time limit for the calls of one import.
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);

/// Writes each of them once, until nobody sends any more.
pub async fn write_fronts(client: Client, wanted: watch::Receiver<BTreeSet<Front>>) {
    let write = |front: Front| {
        let client = client.clone();
        async move {
            let (namespace, name) = &front.service;
            let fault = match timeout(WRITE_TIMEOUT, write(&client, &front)).await {
                Ok(Ok(())) => return Ok(()),
                Ok(Err(error)) => reason(&error),
                Err(_) => "no answer".to_owned(),
            };
            Err(format!("Service {namespace}/{name}: {fault}"))
        }
    };
    write_each(
        "cannot write the way of an import to the connectors",
        wanted,
        write,
    )
    .await;
}

async fn write(client: &Client, front: &Front) -> Result<(), Error> {
    let (namespace, name) = &front.service;
    let ports = |is_target: bool| -> Vec<Value> {
        let all = front.ports.iter();
        all.map(|(name, protocol, port, target)| {
            let port = if is_target { target } else { port };
            json!({"name": name, "protocol": protocol, "port": port})
        })
        .collect()
    };
    let endpoints = front.addresses.iter();
    let endpoints =
        endpoints.map(|(ip, of)| json!({"addresses": [ip], "conditions": of.conditions()}));
    let slice_name = format!("{name}-connectors");
    let slice = Patch::Apply(json!({
        "apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice",
        "metadata": {
            "name": slice_name,
            "labels": {SERVICE_LABEL: name, SLICE_MANAGER_LABEL: CONNECTOR_MANAGER},
            "ownerReferences": [{"apiVersion": "v1", "kind": "Service", "name": name, "uid": front.uid}],
        },
        "addressType": "IPv4",
        "endpoints": endpoints.collect::<Vec<Value>>(),
        "ports": ports(true),
    }));
    let slices = Api::<EndpointSlice>::namespaced(client.clone(), namespace);
    let params = PatchParams::apply(CONNECTOR_MANAGER).force();
    slices.patch(&slice_name, &params, &slice).await?;
    if front.has_other_ports {
        // A merge patch replaces the whole list.
        let patch = Patch::Merge(json!({"spec": {"ports": ports(false)}}));
        let services = Api::<Service>::namespaced(client.clone(), namespace);
        services
            .patch(name, &PatchParams::default(), &patch)
            .await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use clustermesh_kubernetes_core::translate::endpoints::Readiness;
    use http::{Request, Response};
    use kube::client::Body;
    use tokio::sync::mpsc;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_refused_slice_is_written_again_and_then_the_ports_of_its_service() {
        let (sender, mut calls) = mpsc::channel(8);
        let mut count = 0;
        let service = tower::service_fn(move |request: Request<Body>| {
            count += 1;
            let (sender, status) = (sender.clone(), if count == 1 { 503 } else { 200 });
            async move {
                let path = request.uri().path().to_owned();
                let body = request.into_body().collect_bytes().await.unwrap();
                let sent: Value = serde_json::from_slice(&body).unwrap();
                sender.send((path, sent)).await.unwrap();
                let response = Response::builder().status(status).body(Body::from(body));
                Ok::<_, !>(response.unwrap())
            }
        });
        let front = Front {
            service: ("shop".to_owned(), "clusterset-db".to_owned()),
            uid: Some("u".to_owned()),
            ports: vec![("sql".to_owned(), "TCP", 5_432, 20_007)],
            has_other_ports: true,
            addresses: [("10.8.0.4".parse().unwrap(), Readiness::Unready)].into(),
        };
        let (_wanted, fronts) = watch::channel(BTreeSet::from([front]));
        tokio::spawn(write_fronts(Client::new(service, "mesh"), fronts));
        for _ in 0..2 {
            let (path, slice) = calls.recv().await.unwrap();
            assert!(
                path.ends_with("/shop/endpointslices/clusterset-db-connectors"),
                "{path}"
            );
            assert_eq!(slice["metadata"]["labels"][SERVICE_LABEL], "clusterset-db");
            assert_eq!(slice["ports"][0]["port"], 20_007);
            assert_eq!(slice["endpoints"][0]["addresses"], json!(["10.8.0.4"]));
            assert_eq!(slice["endpoints"][0]["conditions"]["ready"], false);
        }
        let (path, service) = calls.recv().await.unwrap();
        assert!(path.ends_with("/shop/services/clusterset-db"), "{path}");
        assert_eq!(service["spec"]["ports"][0]["port"], 5_432);
    }
}

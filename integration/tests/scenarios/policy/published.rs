//! Forms of published Cilium policies whose meaning needs the datapath, the proxy or the server's settings.

use std::net::SocketAddr;
use std::path::Path;

use clustermesh_integration::lab::host::run;
use clustermesh_integration::lab::{Lab, LabConfig, RoutingMode};
use clustermesh_integration::scenario::gateway::{Certificate, Client};
use clustermesh_integration::scenario::http::{PORT, add_api, url};
use clustermesh_integration::scenario::{NAMESPACE, WAIT_SECONDS, until, workload};
use nix::sys::signal::Signal;
use serde_json::{Value, json};

use crate::verdict::Drops;

fn policy(ingress: &str) -> String {
    format!(
        "{{apiVersion: cilium.io/v2, kind: CiliumNetworkPolicy, metadata: {{name: api, namespace: shop}},
  spec: {{endpointSelector: {{matchLabels: {{app: api}}}}, ingress: [{ingress}]}}}}"
    )
}

const GATEWAY: &str = "
apiVersion: clustermesh.io/v1
kind: Service
metadata: {namespace: shop, name: api}
spec: {selector: {app: api}, ports: [{port: 80, targetPort: 8000}]}
---
apiVersion: clustermesh.io/v1
kind: ProxyGateway
metadata: {namespace: shop, name: edge}
spec: {nodes: [NODES], listeners: [{name: http, protocol: HTTP, port: 80}]}
---
apiVersion: clustermesh.io/v1
kind: ProxyRoute
metadata: {namespace: shop, name: site}
spec: {parents: [{gateway: {name: edge}}], rules: [{backends: [{service: {name: api}, port: 80}]}]}
";

/// With direct routing, only these connections take the tunnel, whose MTU is smaller than that of the host's routes.
#[tokio::test(flavor = "multi_thread")]
async fn the_entity_ingress_admits_gateways_and_no_other_program_of_their_nodes() {
    let config = LabConfig {
        routing_mode: RoutingMode::Direct,
        ..LabConfig::one_cluster(2).unwrap()
    };
    let lab = Lab::running(config).await.unwrap();
    let (cluster, drops) = (lab.cluster(0), Drops::of(&lab));
    let (near, far) = (cluster.node(0), cluster.node(1));
    let _proxies = (
        near.start_proxy().await.unwrap(),
        far.start_proxy().await.unwrap(),
    );
    let (api, _server) = add_api(cluster, 0).await.unwrap();
    let nodes = format!("{}, {}", near.name(), far.name());
    cluster
        .apply(&GATEWAY.replace("NODES", &nodes))
        .await
        .unwrap();
    let apply = async |ingress: &str| {
        cluster.apply(&policy(ingress)).await.unwrap();
        cluster.wait_converged().await.unwrap();
    };
    let client = Client::new(cluster, lab.folder(), &[&Certificate::new("none").unwrap()]).unwrap();
    let gateways =
        [near, far].map(|node| SocketAddr::new(node.underlay_addresses().0.parse().unwrap(), 80));
    let pod = format!("{}:{PORT}", api.address(false).unwrap());

    apply("{fromEntities: [host, remote-node]}").await;
    let mut curl = far.command(Path::new("curl"));
    curl.args(["--fail", "--noproxy", "*", "--max-time", WAIT_SECONDS, &pod]);
    run(&mut curl).await.unwrap();
    for gateway in gateways {
        let dropped = drops.until_denied(drops.denied().unwrap() + 1);
        let refused = async {
            // Until the node has the backend, its gateway answers by itself.
            loop {
                let status = [
                    "--output",
                    "/dev/null",
                    "--write-out",
                    "%{http_code}",
                    "http://api/",
                ];
                assert_ne!(client.curl(gateway, &status).await.unwrap(), "200");
            }
        };
        tokio::select! {
            dropped = dropped => dropped.unwrap(),
            () = refused => {}
        }
    }

    apply("{fromEntities: [ingress]}").await;
    let (upload, body) = (
        lab.folder().join("upload"),
        "0123456789abcdef".repeat(1 << 14),
    );
    std::fs::write(&upload, &body).unwrap();
    let upload = format!("@{}", upload.display());
    for gateway in gateways {
        let echo = client
            .curl(gateway, &["--data-binary", &upload, "http://api/echo"])
            .await
            .unwrap();
        assert!(echo == body, "{gateway}: {echo:.200}");
    }
    drops
        .check(far.traffic_command(), &pod, false)
        .await
        .unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rule_for_any_request_needs_no_proxy_and_a_setting_confines_it_to_the_own_cluster() {
    let mut lab = Lab::running(LabConfig {
        selects_all_clusters: true,
        ..LabConfig::two_by_two().unwrap()
    })
    .await
    .unwrap();
    let drops = Drops::of(&lab);
    let (api, _server) = add_api(lab.cluster(0), 0).await.unwrap();
    let mut clients = Vec::new();
    for cluster in lab.clusters() {
        cluster.apply(&workload("web", "web")).await.unwrap();
        clients.push(cluster.node(1).add_pod(NAMESPACE, "web").await.unwrap());
    }
    let rule = "{fromEndpoints: [{matchLabels: {app: web}}], toPorts: [{ports: [{port: '8000'}], rules: {http: [{}]}}]}";
    lab.cluster(0).apply(&policy(rule)).await.unwrap();
    let order = url(&api, false, "/orders/7").unwrap();
    lab.cluster(0).wait_converged().await.unwrap();
    for client in &clients {
        assert_eq!(client.curl(&[&order]).await.unwrap().0, 200);
    }
    let peer = lab.cluster(1).name().to_owned();
    let admitting = async |lab: &Lab| -> Value {
        let arguments = ["policy", "admitting", &peer, "-o", "json"];
        serde_json::from_str(&lab.cluster(0).run_cli(&arguments).await.unwrap()).unwrap()
    };
    let listed = json!([{"kind": "CiliumNetworkPolicy", "namespace": "shop", "name": "api", "reason": "anyCluster"}]);
    assert_eq!(admitting(&lab).await, listed);

    let local = |text: String| {
        text.replace(
            "policy_default_local_cluster = false
",
            "",
        )
    };
    lab.cluster(0).edit_server_config(local).unwrap();
    lab.cluster_mut(0)
        .stop_server(Signal::SIGTERM)
        .await
        .unwrap();
    lab.cluster_mut(0).restart_server().await.unwrap();
    lab.cluster(0).wait_converged().await.unwrap();
    assert_eq!(admitting(&lab).await, json!([]));
    let pod = format!("{}:{PORT}", api.address(false).unwrap());
    drops.check_pod(&clients[1], &pod, false).await.unwrap();
    assert_eq!(clients[0].curl(&[&order]).await.unwrap().0, 200);

    // A proxy records the same requests.
    let node = lab.cluster(0).node(0);
    let _proxy = node.start_proxy().await.unwrap();
    until("the proxy counts a request", || async {
        let is_served = clients[0].curl(&[&order]).await.is_ok();
        let is_counted = node
            .metrics()
            .await?
            .contains(r#"verdict="forwarded",status="2xx""#);
        Ok((is_served && is_counted).then_some(()))
    })
    .await
    .unwrap();
}

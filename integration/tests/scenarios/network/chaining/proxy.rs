//! HTTP rules, routes and mTLS behind `ptp` and `bridge`, on hosts whose conntrack must see both directions.

use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use clustermesh_ebpf::abi::FROM_PROXY_MARK;
use clustermesh_integration::lab::host::run;
use clustermesh_integration::lab::{Lab, LabConfig};
use clustermesh_integration::scenario::http::{POLICY, reads_only};
use clustermesh_integration::scenario::mtls::{issue_svids, workload};
use clustermesh_integration::scenario::{NAMESPACE, until};

use super::{install_first_plugin, start_pod, until_endpoints};

/// The Service `front` has backends only by its route.
const ROUTE: &str = "---
{apiVersion: v1, kind: Service, metadata: {namespace: shop, name: front}, spec: {selector: {app: none}, ports: [{port: 80}]}}
---
{apiVersion: v1, kind: Service, metadata: {namespace: shop, name: api}, spec: {selector: {app: api}, ports: [{port: 8000}]}}
---
apiVersion: clustermesh.io/v1
kind: ProxyRoute
metadata: {namespace: shop, name: front}
spec: {parents: [{service: {name: front, port: 80}}], rules: [{backends: [{service: {name: api}, port: 8000}]}]}
";

async fn scenario(lab: &mut Lab) -> Result<()> {
    install_first_plugin(lab).await?;
    let (mut clients, mut apis, mut processes) = (vec![], vec![], vec![]);
    for node in lab.cluster(0).nodes() {
        let client = start_pod(node, &format!("web-{}", node.name())).await?;
        // If this mark left the pod, its packets would skip routes and mTLS.
        let marks = format!(
            "table inet own {{ chain out {{ type filter hook output priority 0; meta mark set {FROM_PROXY_MARK}; }}; }}"
        );
        run(client.command(Path::new("nft")).arg(marks)).await?;
        clients.push(client);
        let api = start_pod(node, &format!("api-{}", node.name())).await?;
        processes.push(api.start("http", &["http", "--port", "8000"]).await?);
        let kube_proxy = format!(
            "table inet kube {{
               chain ports {{ type nat hook prerouting priority dstnat; fib daddr type local tcp dport 30080 dnat ip to {}:8000; }}
               chain strict {{ type filter hook forward priority filter; ct state invalid drop; }}
             }}",
            api.address(false)?
        );
        run(node.command(Path::new("nft")).arg(kube_proxy)).await?;
        apis.push(api);
    }
    lab.start().await?;
    issue_svids(lab.cluster_mut(0), "").await?;
    let cluster = lab.cluster(0);
    for node in cluster.nodes() {
        processes.push(node.start_proxy().await?);
    }
    cluster.apply(&format!("{POLICY}{ROUTE}")).await?;
    let front = cluster.service_address(NAMESPACE, "front", false).await?;
    for mode in ["", "strict"] {
        for ((node, client), api) in cluster.nodes().iter().zip(&clients).zip(&apis) {
            cluster
                .apply(
                    &(workload(node, client.name(), "web", mode)
                        + &workload(node, api.name(), "api", mode)),
                )
                .await?;
            until_endpoints(node, 2).await?;
        }
        cluster.wait_converged().await?;
        for (index, client) in clients.iter().enumerate() {
            until("the route has backends", || async {
                let got = client.curl(&[&format!("http://{front}/orders/7")]).await?;
                ensure!(got.0 == 200, "{got:?}");
                Ok(Some(()))
            })
            .await?;
            for api in &apis {
                reads_only(client, api).await.with_context(|| {
                    format!("{} to {}, mode {mode:?}", client.name(), api.name())
                })?;
            }
            if mode.is_empty() {
                let url = format!(
                    "http://{}:30080/orders/7",
                    cluster.node(1 - index).underlay_addresses().0
                );
                for (method, status) in [("GET", 200), ("DELETE", 403)] {
                    let got = client.curl(&["--request", method, &url]).await?;
                    ensure!(got.0 == status, "{method} {url}: {got:?}");
                }
            }
        }
    }
    for node in cluster.nodes() {
        until("the node has counted tunnelled connections", || async {
            Ok(node
                .metrics()
                .await?
                .contains("clustermesh_node_mtls_connections_total{")
                .then_some(()))
        })
        .await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_proxy_serves_pods_of_another_plugin() {
    Lab::within(LabConfig::one_cluster(2).unwrap(), scenario)
        .await
        .unwrap();
}

//! Policies count for Services that kube-proxy serves, too: that of the API server, and one with session affinity.

use anyhow::Result;
use serde_json::{Value, json};

use super::cluster::KubeCluster;
use super::manifests::{NAMESPACE, PORT};
use super::rows::{CLIENT, REQUESTS, ask, clusters, service_address};
use super::{Scene, family, without_kube_proxy};
use crate::demo::Measured;
use crate::scenario::until;

/// The client may reach only the backends, which admit nobody else. Nobody listens at the Service's second port.
fn manifests() -> String {
    format!(
        r#"apiVersion: v1
kind: Service
metadata: {{namespace: {NAMESPACE}, name: sticky}}
spec:
  selector: {{app: web}}
  sessionAffinity: ClientIP
  ports: [{{name: http, port: {PORT}}}, {{name: unused, port: 81}}]
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {{namespace: {NAMESPACE}, name: client-to-web}}
spec:
  podSelector: {{}}
  ingress: [{{from: [{{podSelector: {{matchLabels: {{app: client}}}}}}]}}]
  egress: [{{to: [{{podSelector: {{matchLabels: {{app: web}}}}}}]}}]
"#
    )
}

pub async fn api_server(scene: &Scene) -> Result<Measured> {
    let [a, _] = clusters(scene)?;
    let cluster = scene.lab.cluster(0);
    let cluster_ip = family::api_service(cluster.id());
    let to = family::with_port(&cluster_ip, 443);
    a.apply("sticky", &manifests()).await?;
    let mut allowed = vec![(family::control_plane(cluster), 6443)];
    if !without_kube_proxy() {
        allowed.push((cluster_ip, 443));
    }
    for (address, port) in &allowed {
        until_connects(a, &to, false).await?;
        let rule = json!({"to": [{"ipBlock": {"cidr": family::alone(address)}}], "ports": [{"port": port}]});
        let policy = json!({"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy",
            "metadata": {"namespace": NAMESPACE, "name": "to-api"},
            "spec": {"podSelector": {}, "policyTypes": ["Egress"], "egress": [rule]}});
        a.apply("to-api", &policy.to_string()).await?;
        until_connects(a, &to, true).await?;
        a.kubectl(&format!(
            "delete networkpolicy to-api --namespace={NAMESPACE}"
        ))
        .await?;
    }
    let sticky = service_address(a, "sticky").await?;
    until("the Service with affinity answers", || async {
        Ok((ask(a, CLIENT, &sticky, 1).await?["ok"] == 1).then_some(()))
    })
    .await?;
    let report = ask(a, CLIENT, &sticky, REQUESTS).await?;
    anyhow::ensure!(report["ok"] == REQUESTS, "not for long: {report}");
    let delete =
        format!("delete service/sticky networkpolicy/client-to-web --namespace={NAMESPACE}");
    a.kubectl(&delete).await?;
    until_connects(a, &to, true).await?;
    let ports: Vec<String> = allowed.iter().map(|(_, port)| port.to_string()).collect();
    Ok(Measured::statement(format!(
        "{to} is closed, and open with a rule for port {}; {REQUESTS} requests to the other Service, none failed",
        ports.join(" or ")
    )))
}

async fn until_connects(cluster: &KubeCluster, to: &str, is_expected: bool) -> Result<()> {
    let line = format!(
        "exec {CLIENT} --namespace={NAMESPACE} -- clustermesh-lab-traffic handshake --to {to}"
    );
    let what = format!("a connection to {to} succeeds: {is_expected}");
    until(&what, || async {
        let report: Value = serde_json::from_str(&cluster.kubectl(&line).await?)?;
        Ok((report["connected"] == is_expected).then_some(()))
    })
    .await
}

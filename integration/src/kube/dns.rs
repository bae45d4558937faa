//! `toFQDNs` and a list in `rules.dns` work for a pod that asks the cluster's DNS Service.

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;

use super::cluster::KubeCluster;
use super::images::TRAFFIC;
use super::manifests::NAMESPACE;
use super::requests::clusters;
use super::{Scene, family};
use crate::demo::Measured;
use crate::lab::host::run_unchecked;
use crate::scenario::outside::{self, ADDRESSES, PORT};
use crate::scenario::until;
use crate::traffic::lookup::Found;

const NXDOMAIN: u8 = 3;

/// Defines `CiliumNetworkPolicy` without a schema. A running controller would find a new kind only after half a minute.
pub async fn install_crd(cluster: &KubeCluster) -> Result<()> {
    let definition = "apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: ciliumnetworkpolicies.cilium.io}
spec:
  group: cilium.io
  scope: Namespaced
  names: {kind: CiliumNetworkPolicy, plural: ciliumnetworkpolicies}
  versions:
  - {name: v2, served: true, storage: true, schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}}
";
    cluster.apply("cilium-crd", definition).await
}

/// A server in CoreDNS's place that admits only pods, and the client's policy.
fn server_and_policies(address: &str) -> String {
    format!(
        r#"apiVersion: v1
kind: Pod
metadata: {{namespace: kube-system, name: dns, labels: {{k8s-app: kube-dns}}}}
spec:
  terminationGracePeriodSeconds: 0
  containers:
  - name: dns
    image: "{TRAFFIC}"
    args: [names, "--listen=[::]:53", "--name=pay.example.org={address}", "--name=other.example.org={address}"]
---
apiVersion: v1
kind: Service
metadata: {{namespace: kube-system, name: kube-dns}}
spec:
  selector: {{k8s-app: kube-dns}}
  ports: [{{name: dns, port: 53, protocol: UDP}}, {{name: dns-tcp, port: 53}}]
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {{namespace: kube-system, name: dns}}
spec:
  podSelector: {{matchLabels: {{k8s-app: kube-dns}}}}
  ingress: [{{from: [{{namespaceSelector: {{}}}}]}}]
---
apiVersion: cilium.io/v2
kind: CiliumNetworkPolicy
metadata: {{namespace: {NAMESPACE}, name: payments}}
spec:
  endpointSelector: {{matchLabels: {{app: checkout}}}}
  egress:
  - toEndpoints: [{{matchLabels: {{io.kubernetes.pod.namespace: kube-system, k8s-app: kube-dns}}}}]
    toPorts: [{{ports: [{{port: "53", protocol: ANY}}], rules: {{dns: [{{matchName: pay.example.org}}]}}}}]
  - toFQDNs: [{{matchName: pay.example.org}}]
    toPorts: [{{ports: [{{port: "{PORT}", protocol: TCP}}]}}]
"#
    )
}

/// The lab's kubelets name no DNS server, so the pod has the settings that a kubelet would write.
fn client(server: &str) -> String {
    format!(
        r#"apiVersion: v1
kind: Pod
metadata: {{namespace: {NAMESPACE}, name: checkout, labels: {{app: checkout}}}}
spec:
  terminationGracePeriodSeconds: 0
  dnsPolicy: None
  dnsConfig:
    nameservers: ["{server}"]
    searches: [{NAMESPACE}.svc.cluster.local, svc.cluster.local, cluster.local]
    options: [{{name: ndots, value: "5"}}]
  containers: [{{name: checkout, image: "{TRAFFIC}", args: [serve, --name, checkout, --tcp, "80"]}}]
"#
    )
}

pub async fn dns(scene: &Scene) -> Result<Measured> {
    let [_, b] = clusters(scene)?;
    let _host = outside::open(&scene.lab, scene.lab.cluster(1)).await?;
    let address = ADDRESSES[usize::from(family::is_ipv6())];
    b.apply("dns", &server_and_policies(address)).await?;
    let get = "get service kube-dns --namespace=kube-system --output=jsonpath={.spec.clusterIP}";
    let server = b.kubectl(get).await?;
    b.apply("checkout", &client(&server)).await?;
    let checkout = format!("pod/checkout --namespace={NAMESPACE}");
    for pod in ["pod/dns --namespace=kube-system", &checkout] {
        b.wait(&format!("wait {pod} --for=condition=Ready")).await?;
    }
    let traffic = async |line: String| -> Result<Value> {
        let line = format!("exec {checkout} -- clustermesh-lab-traffic {line}");
        serde_json::from_str(&b.kubectl(&line).await?).context("no report")
    };

    let server = family::with_port(&server, 53);
    for by in ["tcp", "unconnected"] {
        until("a name outside the list does not exist", || async {
            let line = format!("lookup --to {server} --name other.example.org --by {by}");
            let [found]: [Found; 1] = serde_json::from_value(traffic(line).await?)?;
            Ok(found
                .codes
                .values()
                .all(|code| *code == NXDOMAIN)
                .then_some(()))
        })
        .await?;
    }
    let to = family::with_port(address, PORT);
    let before = traffic(format!("handshake --to {to}")).await?;
    ensure!(before["connected"] == false, "{to} is open before a query");
    let after = traffic(format!(
        "probe --patient --attempts 1 --to pay.example.org:{PORT}"
    ))
    .await?;
    ensure!(after["ok"] == 1, "the first connection by name: {after}");
    // Only the pod's own resolv.conf leads to this server, and only its policy hides the second name.
    for (name, code, words) in [("pay", 0, "20 of 20"), ("other", 1, "FAILING at dns")] {
        until("troubleshoot sees what the pod sees", || async {
            let mut command = b.outside_command(&scene.tools.binaries.join("clustermesh"));
            let (from, to) = (
                format!("{NAMESPACE}/checkout"),
                format!("{name}.example.org:{PORT}"),
            );
            let output = run_unchecked(command.args(["troubleshoot", &from, &to])).await?;
            let is_right = output.status.code() == Some(code)
                && String::from_utf8_lossy(&output.stdout).contains(words);
            ensure!(is_right, "{output:?}");
            Ok(Some(()))
        })
        .await?;
    }
    for name in ["checkout", "dns"] {
        let path = b.folder().join(name).with_extension("yaml");
        b.kubectl(&format!(
            "delete --wait=false --filename {}",
            path.display()
        ))
        .await?;
    }
    Ok(Measured::statement(format!(
        "{to} is closed, and open from the first SYN after a query to {server}; `troubleshoot` agrees"
    )))
}

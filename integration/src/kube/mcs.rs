//! The Multi-Cluster Services API: imports with addresses of their own, their names, and the configuration of CoreDNS.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};

use super::cluster::KubeCluster;
use super::manifests::{BACKENDS, NAMESPACE, PORT};
use super::requests::{CLIENT, PRODUCT_NAMESPACE, REQUESTS, ask_until, clusters};
use super::{Scene, family};
use crate::demo::Measured;
use crate::scenario::until;
use crate::traffic::lookup::Found;

const COREDNS: &str = r#"apiVersion: v1
kind: ConfigMap
metadata: {namespace: kube-system, name: coredns}
data: {Corefile: ".:53 {\n    kubernetes cluster.local\n    reload\n}\n"}
"#;

fn service(name: &str, port: u16, more: &str) -> String {
    format!(
        "---
apiVersion: v1
kind: Service
metadata: {{namespace: {NAMESPACE}, name: {name}}}
spec: {{selector: {{app: web}}, ports: [{{name: p{port}, port: {port}, targetPort: {PORT}}}], {more}}}
"
    )
}

fn exported(name: &str, port: u16, more: &str) -> String {
    format!(
        "{}---
apiVersion: multicluster.x-k8s.io/v1beta1
kind: ServiceExport
metadata: {{namespace: {NAMESPACE}, name: {name}}}
spec: {{exportedLabels: {{team: shop}}}}
",
        service(name, port, more)
    )
}

/// Both clusters have `hello`, which only B exports, and `split`, which they export with different ports. B exports the headless `pods`.
/// Both export `twin`.
pub(super) async fn specification(a: &KubeCluster, b: &KubeCluster) -> Result<()> {
    let of_a = [
        COREDNS,
        &service("hello", 42, ""),
        &exported("split", 41, ""),
        &exported("twin", 42, ""),
    ]
    .concat();
    let of_b = [
        exported(
            "hello",
            42,
            "sessionAffinity: ClientIP, trafficDistribution: PreferClose",
        ),
        exported("split", 42, ""),
        exported("twin", 42, ""),
        exported("pods", 42, "clusterIP: None"),
    ];
    tokio::try_join!(a.apply("mcs", &of_a), async {
        b.apply("mcs", &of_b.concat()).await
    })?;
    let get = format!("get service clustermesh-dns --namespace={PRODUCT_NAMESPACE}");
    let resolver = a
        .kubectl(&format!("{get} --output=jsonpath={{.spec.clusterIP}}"))
        .await?;
    until("CoreDNS forwards to the Service of the resolvers", || async {
        let corefile = a.kubectl("get configmap coredns --namespace=kube-system --output=jsonpath={.data.Corefile}").await?;
        Ok(corefile.contains(&format!("forward . {resolver}\n")).then_some(()))
    })
    .await?;

    let resolver = family::with_port(&resolver, 53);
    for (name, port, cluster) in [("hello", 42, "b"), ("split", 41, "a"), ("split", 42, "b")] {
        let import = ready_import(a, name).await?;
        let spec = &import["spec"];
        let address = spec["ips"][0].as_str().context("no address")?;
        let ip: IpAddr = address.parse()?;
        resolves(a, &resolver, name, |found| found.iter().eq([&ip])).await?;
        let only_it = |report: &Value| report["by_name"][cluster] == REQUESTS;
        ask_until(a, CLIENT, &family::with_port(address, port), only_it).await?;
        let found = json!([
            spec["sessionAffinity"],
            spec["trafficDistribution"],
            import["metadata"]["labels"]["team"]
        ]);
        ensure!(
            name != "hello" || found == json!(["ClientIP", "PreferClose", "shop"]),
            "{import}"
        );
    }
    // The import leads to both clusters, and the Service's own address does not.
    let (import, local) = (ready_import(a, "twin").await?, a.get("service twin").await?);
    let to = |ip: &Value| Some(family::with_port(ip.as_str()?, 42));
    let shared = to(&import["spec"]["ips"][0]).context("no address")?;
    let from_b = |report: &Value| report["by_name"]["b"].as_u64().is_some_and(|n| n > 0);
    ask_until(a, CLIENT, &shared, from_b).await?;
    let local = to(&local["spec"]["clusterIP"]).context("no ClusterIP")?;
    let only_a = |report: &Value| report["by_name"]["a"] == REQUESTS;
    ask_until(a, CLIENT, &local, only_a).await?;
    let conflict = "--for=condition=Conflict serviceexport/split";
    b.wait(&format!("wait --namespace={NAMESPACE} {conflict}"))
        .await?;
    let pods = resolves(a, &resolver, "pods", |found| json!(found.len()) == BACKENDS).await?;
    let pod = pods.first().context("no pod")?;
    let name = format!("{}.b.pods", pod.to_string().replace(['.', ':'], "-"));
    resolves(a, &resolver, &name, |found| found.iter().eq([pod])).await?;

    for cluster in [a, b] {
        let path = cluster.folder().join("mcs.yaml");
        cluster
            .kubectl(&format!(
                "delete --wait=false --filename {}",
                path.display()
            ))
            .await?;
    }
    Ok(())
}

/// Runs `mcs.py`, which prints a line for each of its checks. `coredns` is the folder of that program.
///
/// # Errors
/// When a check fails.
pub async fn all(scene: &Scene, coredns: &Path) -> Result<Measured> {
    let [a, b] = clusters(scene)?;
    let mut command = a.outside_command(&scene.tools.scripts.join("mcs.py"));
    command.arg(scene.tools.programs.join("kubectl"));
    command.arg(coredns);
    for cluster in [a, b] {
        let mut description = cluster.kubeconfig().as_os_str().to_owned();
        for root in cluster.roots()? {
            description.push(",");
            description.push(root.parent().and_then(Path::file_name).context("no pid")?);
        }
        command.arg(description);
    }
    command.stdout(std::process::Stdio::inherit());
    command.stderr(std::process::Stdio::inherit());
    let status = command.kill_on_drop(true).status().await?;
    ensure!(status.success(), "mcs.py: {status}; its lines are above");
    Ok(Measured::statement("each in both clusters".to_owned()))
}

async fn ready_import(cluster: &KubeCluster, name: &str) -> Result<Value> {
    until(&format!("the import {name} is ready"), || async {
        let import = cluster
            .get(&format!("serviceimport {name}"))
            .await
            .unwrap_or_default();
        Ok((import["status"]["conditions"][0]["status"] == "True").then_some(import))
    })
    .await
}

/// Waits until a pod finds such addresses under a name.
async fn resolves(
    cluster: &KubeCluster,
    resolver: &str,
    name: &str,
    is_wanted: impl Fn(&BTreeSet<IpAddr>) -> bool,
) -> Result<BTreeSet<IpAddr>> {
    let name = format!("{name}.{NAMESPACE}.svc.clusterset.local");
    let command = format!(
        "exec {CLIENT} --namespace={NAMESPACE} -- clustermesh-lab-traffic lookup --to {resolver} --name {name} --by tcp"
    );
    until(&format!("{name} has its addresses"), || async {
        let [found]: [Found; 1] = serde_json::from_str(&cluster.kubectl(&command).await?)?;
        Ok(is_wanted(&found.addresses).then_some(found.addresses))
    })
    .await
}

//! A mesh behind NAT that only `helm template | kubectl apply` builds and removes, as a GitOps tool does.

use anyhow::{Context as _, Result, ensure};
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, KeyPair};
use serde_json::{Value, json};

use super::cluster::KubeCluster;
use super::modes::until_answered;
use super::rows::{self, CLIENT, PRODUCT_NAMESPACE, REQUESTS, ask_until, service_address};
use super::{Scene, family, install, nat};
use crate::demo::Measured;
use crate::lab::host::run;
use crate::scenario::behind_nat::ENTRY;
use crate::scenario::until;

const COREFILE: &str = ".:53 {\n}\n";

/// Returns the certificate and the key of a new CA, PEM.
///
/// # Errors
/// The system gives no randomness.
pub fn shared_ca() -> Result<(String, String)> {
    let (mut params, key) = (
        CertificateParams::default(),
        KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?,
    );
    params.distinguished_name.push(DnType::CommonName, "mesh");
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    Ok((params.self_signed(&key)?.pem(), key.serialize_pem()))
}

pub(super) async fn git(scene: &mut Scene) -> Result<Measured> {
    nat::up_behind_nat(scene).await?;
    let (ca, key) = shared_ca()?;
    let others = json!({"apiVersion": "v1", "kind": "List", "items": [
        {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": PRODUCT_NAMESPACE}},
        {"apiVersion": "v1", "kind": "Secret", "metadata": {"namespace": PRODUCT_NAMESPACE, "name": "clustermesh-shared-ca"},
         "stringData": {"ca.crt": ca, "ca.key": key}},
        {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"namespace": "kube-system", "name": "coredns"},
         "data": {"Corefile": COREFILE}},
    ]});
    let entry = |id: u8, endpoints: Value| json!({"clusterID": id, "podCIDRs": [family::pods(id)], "relay": true, "endpoints": endpoints});
    let peers =
        json!({"a": entry(1, json!([format!("https://{ENTRY}:443")])), "b": entry(2, json!([]))});
    let mut of_a = json!({"peers": peers, "entryPoint": {"type": "LoadBalancer"}});
    // B accepts nothing, so it maps the pods of A.
    if !family::is_ipv6() {
        of_a["peers"]["b"]["acceptedPodCIDRs"] = json!([family::pods(2)]);
    }
    let of_b = json!({"peers": peers});
    for (place, values) in [&of_a, &of_b].into_iter().enumerate() {
        scene.clusters[place]
            .apply("others", &others.to_string())
            .await?;
        on_chart(scene, place, "apply", values).await?;
    }
    rows::attach(scene).await?;
    let [a, b] = rows::clusters(scene)?;
    nat::provide_load_balancer(scene, a, "tcp", 0).await?;
    for cluster in [a, b] {
        until_answered(
            cluster,
            &service_address(cluster, "web").await?,
            &["a", "b"],
        )
        .await?;
    }
    nat::reaches_real_address(a, b).await?;
    on_chart(scene, 0, "diff", &of_a).await.context("drift")?;
    until_corefile(a, |text| text.contains("clusterset.local")).await?;

    of_a["peers"]["b"] = Value::Null;
    on_chart(scene, 0, "apply", &of_a).await?;
    // A connection that is open at that moment would wait for longer than the row does.
    until("A has removed its peer", || async {
        let status = install::json(&scene.tools, a, "status --wait").await?;
        let peers = status["peers"].as_array().context("no list of peers")?;
        Ok(peers.is_empty().then_some(()))
    })
    .await?;
    let is_alone = |report: &Value| report["by_name"]["a"] == REQUESTS;
    ask_until(a, CLIENT, &service_address(a, "web").await?, is_alone).await?;

    of_a["uninstall"] = true.into();
    on_chart(scene, 0, "apply", &of_a).await?;
    a.wait(&format!(
        "rollout status daemonset/clustermesh-uninstall -n {PRODUCT_NAMESPACE}"
    ))
    .await?;
    until_corefile(a, |text| text == COREFILE).await?;
    for root in a.roots()? {
        for path in [
            "etc/cni/net.d/05-clustermesh.conflist",
            "sys/class/net/cm_host",
        ] {
            ensure!(!root.join(path).exists(), "{path} is left on a node");
        }
    }
    on_chart(scene, 0, "delete --wait=false", &of_a).await?;
    Ok(Measured::statement(format!(
        "both clusters answer {REQUESTS} requests of each; no drift; without the entry only A answers; its nodes and CoreDNS end clean"
    )))
}

/// Renders the chart for a cluster, and gives it to this `kubectl` command.
async fn on_chart(scene: &Scene, place: usize, verb: &str, values: &Value) -> Result<()> {
    let (tools, cluster, id) = (
        &scene.tools,
        &scene.clusters[place],
        scene.lab.cluster(place).id(),
    );
    let mut values = values.clone();
    values["cluster"] = json!({"name": cluster.name(), "id": id, "podCIDR": family::pods(id)});
    let [given, rendered] = ["values.json", "chart.yaml"].map(|name| cluster.folder().join(name));
    std::fs::write(&given, values.to_string())?;
    let mut helm = cluster.outside_command(&tools.helm().context("this row needs Helm")?);
    helm.args([
        "template",
        "clustermesh",
        "--no-hooks",
        "-n",
        PRODUCT_NAMESPACE,
    ])
    .arg(tools.scripts.join("../../deploy/kubernetes/chart"))
    .arg("--values")
    .arg(given)
    .env("HOME", cluster.folder());
    std::fs::write(&rendered, run(&mut helm).await?.stdout)?;
    let line = format!("{verb} --filename {}", rendered.display());
    cluster.kubectl(&line).await.map(drop)
}

async fn until_corefile(cluster: &KubeCluster, is_wanted: fn(&str) -> bool) -> Result<()> {
    let get = "get configmap coredns -n kube-system --output=jsonpath={.data.Corefile}";
    until("the controller has edited the Corefile", || async {
        Ok(is_wanted(&cluster.kubectl(get).await?).then_some(()))
    })
    .await
}

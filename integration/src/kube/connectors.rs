//! Cluster A keeps a CNI plugin that `install` takes for one without a hook. B has agents.

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};

use super::cluster::KubeCluster;
use super::images::TRAFFIC;
use super::manifests::{self, NAMESPACE, PORT};
use super::modes::{self, until_answered, with_values};
use super::rows::{self, CLIENT, PRODUCT_NAMESPACE, REQUESTS, connect_command, service_address};
use super::{Scene, Tools, chaining, family, install, nat, roster};
use crate::demo::Measured;
use crate::lab::capture::{Capture, WIREGUARD};
use crate::lab::host::{run, run_unchecked};
use crate::scenario::encrypted::nothing_in_clear;
use crate::scenario::until;

const CONNECTORS: &str = "--selector=app.kubernetes.io/name=clustermesh-connector";
/// At a node of B: packets with an address of A's nodes, of pods or of the tunnel, apart from the servers' TLS.
const FOREIGN: &str = "(tcp or udp) and (net 172.30.1.0/24 or net 10.0.0.0/8 or net 240.0.0.0/4) and not tcp port 12379";

pub async fn connectors(scene: &mut Scene) -> Result<Measured> {
    modes::up(scene).await?;
    let [a, b] = rows::clusters(scene)?;
    tokio::try_join!(
        install_without_hook(scene, a, json!({})),
        with_values(&scene.tools, b, "install", json!({}))
    )?;
    let mut connect = connect_command(&scene.tools, a, b);
    let (connected, attached) =
        tokio::join!(run(connect.arg("--timeout=60s")), rows::attach(scene));
    attached?;

    let ([a, b], tools) = (rows::clusters(scene)?, &scene.tools);
    for cluster in [a, b] {
        cluster.apply("exported", &manifests::exported()).await?;
    }
    let (carried, refused, resolved) = tokio::join!(
        carries_encrypted(scene),
        wrong_values_are_refused(tools, a),
        resolves(a)
    );
    let failed_over = match carried {
        Ok(()) => fails_over(a, b).await,
        Err(_) => Ok(()),
    };
    let mut faults = String::new();
    for (step, outcome) in [
        ("connect", connected.map(drop)),
        ("traffic", carried),
        ("upgrade", refused),
        ("DNS", resolved),
        ("failover", failed_over),
    ] {
        if let Err(error) = outcome {
            faults += &format!("{step}: {error:#}\n");
        }
    }
    ensure!(faults.is_empty(), "{faults}{}", state(tools, a, b).await);
    uninstall_leaves_nothing(tools, a).await?;
    Ok(Measured::statement(format!(
        "both clusters answer {REQUESTS} requests of each, only through WireGuard, and also with one connector left"
    )))
}

/// The steps of the guide: A has the entry point, and B joins by invitation. Each is behind its own NAT.
pub async fn invited(scene: &mut Scene) -> Result<Measured> {
    nat::up_behind_nat(scene).await?;
    let ([a, b], tools) = (rows::clusters(scene)?, &scene.tools);
    install_without_hook(scene, a, json!({"entryPoint": {"type": "LoadBalancer"}})).await?;
    nat::provide_load_balancer(scene, a, "tcp", 0).await?;
    install::json(tools, a, "mesh init --group prod").await?;
    let token = roster::invite(tools, a, b.name()).await?;
    with_values(tools, b, &format!("install --join {token}"), json!({})).await?;
    rows::attach(scene).await?;
    let [a, b] = rows::clusters(scene)?;
    for cluster in [a, b] {
        cluster.apply("exported", &manifests::exported()).await?;
    }
    if let Err(error) = both_answer(a, b).await {
        return Err(error.context(state(&scene.tools, a, b).await));
    }
    Ok(Measured::statement(format!(
        "both clusters answer {REQUESTS} requests of each"
    )))
}

async fn install_without_hook(scene: &Scene, a: &KubeCluster, mut values: Value) -> Result<()> {
    chaining::give_first_plugin(scene).await?;
    let labels = json!({"app": "anetd"});
    let args = json!(["serve", "--name", "anetd", "--tcp", PORT.to_string()]);
    let container = json!({"name": "anetd", "image": TRAFFIC, "args": args});
    let template = json!({"metadata": {"labels": labels}, "spec": {"containers": [container]}});
    let plugin = json!({
        "apiVersion": "apps/v1", "kind": "DaemonSet", "metadata": {"namespace": NAMESPACE, "name": "anetd"},
        "spec": {"selector": {"matchLabels": labels}, "template": template},
    });
    a.apply("plugin", &plugin.to_string()).await?;
    a.wait(&format!("rollout status daemonset/anetd -n {NAMESPACE}"))
        .await?;
    // The machine's kernel may lack WireGuard. This value does not choose the mode.
    values["connector"] = json!({"tun": true});
    with_values(&scene.tools, a, "install", values).await?;
    let made = in_product(a, "get daemonsets,deployments --output=name").await?;
    ensure!(
        made.contains("clustermesh-connector") && !made.contains("daemonset"),
        "A has {made}"
    );
    Ok(())
}

/// Each cluster's client gets answers of both clusters from its import.
async fn both_answer(a: &KubeCluster, b: &KubeCluster) -> Result<()> {
    let answered = async |cluster: &KubeCluster| {
        let to = family::with_port(&import_address(cluster).await?, PORT);
        until_answered(cluster, &to, &["a", "b"]).await
    };
    match tokio::join!(answered(a), answered(b)) {
        (Err(of_a), Err(of_b)) => Err(of_a.context(format!("{of_b:#}"))),
        (of_a, of_b) => of_a.and(of_b),
    }
}

async fn carries_encrypted(scene: &Scene) -> Result<()> {
    let ([a, b], lab, home) = (rows::clusters(scene)?, &scene.lab, scene.lab.cluster(1));
    let (filter, mut taps) = (format!("{FOREIGN} and not {WIREGUARD}"), Vec::new());
    for node in home.nodes().iter().take(b.nodes().count()) {
        taps.push(Capture::open(lab, home, node, &filter).await?);
    }
    let encrypted = Capture::open(lab, home, home.node(0), WIREGUARD).await?;
    both_answer(a, b).await?;
    ensure!(
        !encrypted.close().await?.is_empty(),
        "B's first node has seen no packet of WireGuard"
    );
    nothing_in_clear(taps).await
}

/// The client asks as CoreDNS would.
async fn resolves(a: &KubeCluster) -> Result<()> {
    let get = "get service clustermesh-dns --output=jsonpath={.spec.clusterIP}";
    let (resolver, address) = (in_product(a, get).await?, import_address(a).await?);
    let lookup = format!(
        "exec {CLIENT} -n {NAMESPACE} -- clustermesh-lab-traffic lookup --to {resolver}:53 --by connected \
         --name exported.{NAMESPACE}.svc.clusterset.local"
    );
    until("the import's name resolves", || async {
        let found = a.kubectl(&lookup).await?;
        ensure!(found.contains(&format!("\"{address}\"")), "{found}");
        Ok(Some(()))
    })
    .await
}

async fn wrong_values_are_refused(tools: &Tools, a: &KubeCluster) -> Result<()> {
    for (value, expected) in [
        ("node.config=dns.prot=53", "unknown field `prot`"),
        ("cluster.podCIDR=10.77.0.0/16", "would lose their network"),
        ("connector.enabled=false", "clustermesh uninstall"),
    ] {
        let mut upgrade = install::cli(tools, a);
        let output = run_unchecked(upgrade.args(["upgrade", "--dry-run", "--set", value])).await?;
        let said = String::from_utf8_lossy(&output.stderr);
        ensure!(
            !output.status.success() && said.contains(expected),
            "{value}: {said}"
        );
    }
    Ok(())
}

/// One connector ends without a word to the server, and no other pod can take its place.
async fn fails_over(a: &KubeCluster, b: &KubeCluster) -> Result<()> {
    for node in a.nodes() {
        a.kubectl(&format!("cordon {node}")).await?;
    }
    let first = format!("get pods {CONNECTORS} --output=jsonpath={{.items[0].metadata.name}}");
    let first = in_product(a, &first).await?;
    in_product(a, &format!("exec {first} -- ip link set eth0 down")).await?;
    in_product(a, &format!("delete pod {first} --grace-period=1")).await?;
    both_answer(a, b).await?;
    let pods = in_product(a, &format!("get pods {CONNECTORS}")).await?;
    ensure!(pods.matches("Running").count() == 1, "{pods}");
    Ok(())
}

async fn uninstall_leaves_nothing(tools: &Tools, a: &KubeCluster) -> Result<()> {
    install::json(tools, a, "uninstall --yes").await?;
    let list = "get deployments,statefulsets,services,endpointslices,clusterroles --all-namespaces --output=name";
    until("the product's objects are gone", || async {
        let pods = in_product(a, &format!("get pods {CONNECTORS} --output=name")).await?;
        let all = a.kubectl(list).await? + &pods;
        let is_ours = |name: &&str| name.contains("clustermesh") || name.contains("connector");
        let left: Vec<&str> = all.lines().filter(is_ours).collect();
        ensure!(left.is_empty(), "{left:?}");
        Ok(Some(()))
    })
    .await?;
    let rules = a.rulesets().await?;
    ensure!(!rules.contains("table inet clustermesh"), "{rules}");
    until_answered(a, &service_address(a, "near").await?, &["a"]).await
}

/// Details that the lab's own report of a failure lacks.
async fn state(tools: &Tools, a: &KubeCluster, b: &KubeCluster) -> String {
    let objects = format!("get serviceimports,services,endpointslices,events -n {NAMESPACE}");
    let mut parts = vec![
        in_product(a, &format!("logs {CONNECTORS} --prefix --tail=60")).await,
        in_product(
            a,
            "exec deployment/clustermesh-connector -- clustermesh-vm status",
        )
        .await,
    ];
    for cluster in [a, b] {
        parts.push(cluster.kubectl(&objects).await);
        for line in ["status", "get services"] {
            let found = install::json(tools, cluster, line).await;
            parts.push(found.map(|found| found.to_string()));
        }
    }
    let text = |part: Result<String>| part.unwrap_or_else(|error| format!("{error:#}"));
    Vec::from_iter(parts.into_iter().map(text)).join("\n")
}

async fn in_product(cluster: &KubeCluster, line: &str) -> Result<String> {
    let line = format!("--namespace={PRODUCT_NAMESPACE} {line}");
    cluster.kubectl(&line).await
}

pub(super) async fn import_address(cluster: &KubeCluster) -> Result<String> {
    until("the import has an address", || async {
        let import = cluster.get("serviceimport exported").await?;
        let address = import["spec"]["ips"][0].as_str();
        Ok(Some(address.context(import.to_string())?.to_owned()))
    })
    .await
}

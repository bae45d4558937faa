//! Checks from the point of view of the clusters' users.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use futures_util::future::try_join_all;
use serde_json::Value;

use super::cluster::KubeCluster;
use super::foreign_crds::{self, FIRST_GATEWAY_KINDS};
use super::manifests::{BACKENDS, NAMESPACE, PORT};
pub(super) use super::requests::{
    CHANGE_SECONDS_MAX, CLIENT, PRODUCT_NAMESPACE, REQUESTS, ask, ask_until, clusters,
    service_address,
};
use super::{Scene, Tools, etcd, family, images, manifests, page};
use crate::demo::Measured;
use crate::lab::host::run;
use crate::scenario::until;

/// Requests that show how far a change has come.
const REQUESTS_FEW: u64 = 20;
/// Least share that each cluster must get of evenly spread requests, percent.
const SHARE_PERCENT_MIN: f64 = 20.0;

/// Both clusters run: their controllers work and all their nodes have registered.
pub async fn up(scene: &mut Scene) -> Result<Measured> {
    let images = images::pack(&scene.tools, scene.lab.folder()).await?;
    let mut images_with_tests = images.clone();
    if let Some(tests) = &scene.tools.tests {
        let of_tests = images::pack_for_tests(&scene.tools, tests, scene.lab.folder());
        images_with_tests.extend(of_tests.await?);
    }
    let tools_with_tests = &scene.tools;
    let tools = Tools {
        tests: None,
        ..scene.tools.clone()
    };
    let prefix = scene.lab.prefix();
    let nodes = scene.lab.config().agents_per_cluster;
    for node in scene.lab.cluster(0).nodes().iter().take(nodes) {
        scene.etcds.push(etcd::start(&scene.tools, node)?);
    }
    let starting = scene.lab.clusters().iter().enumerate();
    let starting = starting.map(|(place, cluster)| {
        // Tests run on the first cluster only, and their images take memory on each node.
        let (tools, images) = if place == 0 {
            (tools_with_tests, &images_with_tests)
        } else {
            (&tools, &images)
        };
        KubeCluster::start(tools, cluster, nodes, prefix, images)
    });
    scene.clusters = try_join_all(starting).await?;
    for cluster in &scene.clusters {
        cluster
            .kubectl(&format!("create namespace {NAMESPACE}"))
            .await?;
        // A controller makes this account.
        cluster
            .wait(&format!(
                "wait --for=create serviceaccount/default --namespace={NAMESPACE}"
            ))
            .await?;
        for node in cluster.nodes() {
            cluster
                .wait(&format!("wait --for=create node/{node}"))
                .await?;
        }
    }
    if scene.tools.tests.is_some() {
        let cluster = &scene.clusters[0];
        cluster.route_to_pods(scene.lab.cluster(0)).await?;
        for node in cluster.nodes() {
            let label = format!("label node {node} topology.kubernetes.io/zone=zone-{node}");
            cluster.kubectl(&label).await?;
        }
    }
    Ok(seconds(scene.begun, "s until all nodes have registered"))
}

pub async fn install(scene: &mut Scene) -> Result<Measured> {
    let begun = Instant::now();
    // With this switch, `node.sh` may have to turn `cgroupsPerQOS` off. Runtime security needs it, and `status` would never be green.
    let pods_have_cgroups = !std::env::var("CGROUP_V2").is_ok_and(|value| value == "1");
    for (place, cluster) in scene.clusters.iter().enumerate() {
        let id = scene.lab.cluster(place).id();
        let address = family::control_plane(scene.lab.cluster(place));
        let mut values = vec![
            format!("cluster.name={}", cluster.name()),
            format!("cluster.id={id}"),
            format!("cluster.podCIDR={}", family::pods(id)),
            "machines.enabled=true".to_owned(),
            // The rows `nat` and `connectivity-faults` encrypt.
            "encryption.interCluster=false".to_owned(),
            "spiffe.enabled=true".to_owned(),
            "gateway.enabled=true".to_owned(),
            format!("runtime.enabled={}", place == 0 && pods_have_cgroups),
            format!("ui.enabled={}", place == 0),
            format!("bgp.enabled={}", place == 1),
            format!("node.standbyResolver={}", place == 0),
        ];
        if place == 0 {
            // A running controller would find the CRDs only after half a minute. It must do without the later kinds.
            foreign_crds::install_gateway_kinds(cluster, &FIRST_GATEWAY_KINDS).await?;
            values.extend(super::hosts::value(&scene.lab));
        } else {
            values.push("gateway.exposure=HostNetwork".to_owned());
            values.push("bgp.secrets=[router-password]".to_owned());
            values.push("loadBalancer.metallbNamespace=metallb-system".to_owned());
            values.push("loadBalancer.ciliumNamespace=kube-system".to_owned());
            super::dns::install_crd(cluster).await?;
        }
        if super::without_kube_proxy() {
            values.push("kubeProxyReplacement=true".to_owned());
            values.push(format!("kubernetes.host={address}"));
        }
        if super::chaining::is_on() && place == 0 {
            values.push("cni.chaining=true".to_owned());
        } else if scene.tools.tests.is_some() && place == 0 {
            // The API server has routes to the pods of this cluster.
            let server = family::alone(&address);
            values.push(format!("node.config=masquerade_except = [\"{server}\"]"));
        }
        match scene.tools.helm() {
            Some(helm) if place == 0 => {
                install_by_helm(cluster, &helm, &scene.tools, &values).await?
            }
            _ => install_by_manifest(cluster, &scene.tools, &values).await?,
        }
        if scene.tools.tests.is_none() && place == 0 {
            page::name_server(cluster).await?;
        }
    }
    try_join_all(
        scene
            .clusters
            .iter()
            .map(|cluster| status_waits_for_all_agents(&scene.tools, cluster)),
    )
    .await?;
    for cluster in &scene.clusters {
        cluster
            .wait("wait --for=condition=Ready nodes --all")
            .await?;
        for part in [
            "statefulset/clustermesh-server",
            "daemonset/clustermesh-node",
            "deployment/clustermesh-controller",
        ] {
            cluster
                .wait(&format!(
                    "rollout status {part} --namespace={PRODUCT_NAMESPACE}"
                ))
                .await?;
        }
    }
    for etcd in &mut scene.etcds {
        let log = etcd.log().display().to_string();
        ensure!(!etcd.has_ended()?, "etcd has ended: {log}");
    }
    Ok(seconds(begun, "s until all is ready"))
}

/// The chart's notes advise this command, at a time when no agent has connected.
async fn status_waits_for_all_agents(tools: &Tools, cluster: &KubeCluster) -> Result<()> {
    let mut status = cluster.outside_command(&tools.binaries.join("clustermesh"));
    status.args(["status", "--wait", "--timeout=5m", "-o", "json"]);
    let said = status.kill_on_drop(true).output().await?;
    ensure!(
        said.status.success(),
        "{}",
        String::from_utf8_lossy(&said.stderr)
    );
    let status: Value = serde_json::from_slice(&said.stdout)?;
    let nodes = status["nodes"].as_array().map(Vec::len);
    ensure!(nodes == Some(cluster.nodes().count()), "{status}");
    Ok(())
}

async fn install_by_manifest(
    cluster: &KubeCluster,
    tools: &Tools,
    values: &[String],
) -> Result<()> {
    let program = tools.binaries.join("clustermesh-kubernetes");
    let mut kinds = cluster.outside_command(&program);
    let mut manifest = cluster.outside_command(&program);
    manifest.arg("manifest");
    for value in values {
        manifest.args(["--set", value]);
    }
    for (name, command) in [
        ("kinds", kinds.args(["manifest", "--crds"])),
        ("clustermesh", &mut manifest),
    ] {
        let text = String::from_utf8(run(command).await?.stdout)?;
        cluster.apply(name, &text).await?;
    }
    Ok(())
}

/// Installs the product as README describes it.
async fn install_by_helm(
    cluster: &KubeCluster,
    helm: &Path,
    tools: &Tools,
    values: &[String],
) -> Result<()> {
    let mut install = cluster.outside_command(helm);
    install
        .args(["install", "clustermesh"])
        .arg(tools.scripts.join("../../deploy/kubernetes/chart"))
        .args(["-n", PRODUCT_NAMESPACE, "--create-namespace"])
        // Helm's cache is for this lab only.
        .env("HOME", cluster.folder());
    for value in values {
        install.args(["--set", value]);
    }
    run(&mut install).await.map(drop)
}

pub async fn connect(scene: &mut Scene) -> Result<Measured> {
    let begun = Instant::now();
    let [a, b] = clusters(scene)?;
    let before = [server_pod(a).await?, server_pod(b).await?];
    run(&mut connect_command(&scene.tools, a, b)).await?;
    // The command has waited, so the first look must succeed.
    tokio::try_join!(knows_the_other(a), knows_the_other(b))?;
    let after = [server_pod(a).await?, server_pod(b).await?];
    ensure!(
        after == before,
        "a server has restarted: {before:?}, {after:?}"
    );
    Ok(seconds(
        begun,
        "s until every node has what both clusters have",
    ))
}

/// `clustermesh connect` between two clusters.
pub(super) fn connect_command(
    tools: &Tools,
    a: &KubeCluster,
    b: &KubeCluster,
) -> tokio::process::Command {
    let mut connect = a.outside_command(&tools.binaries.join("clustermesh"));
    connect.args([
        "connect",
        "--context",
        a.name(),
        "--to-context",
        b.name(),
        "--kubeconfig",
    ]);
    connect
        .arg(a.kubeconfig())
        .arg("--to-kubeconfig")
        .arg(b.kubeconfig());
    connect
}

async fn until_all_know_the_other(scene: &Scene) -> Result<()> {
    let limit = Instant::now() + Duration::from_secs(CHANGE_SECONDS_MAX * 2);
    for cluster in &scene.clusters {
        while let Err(error) = knows_the_other(cluster).await {
            ensure!(Instant::now() < limit, "{error:#}");
            tokio::time::sleep(Duration::from_millis(500)).await;
        }
    }
    Ok(())
}

/// Manifests take the place of what `connect` has written. Each server reads the other with them.
pub async fn declare(scene: &mut Scene) -> Result<Measured> {
    let begun = Instant::now();
    let [a, b] = clusters(scene)?;
    let folder = a.folder().join("declared");
    run(connect_command(&scene.tools, a, b)
        .arg("--declare")
        .arg(&folder))
    .await?;
    let pairs = [(a, b.name()), (b, a.name())];
    for (cluster, other) in pairs {
        let file = folder.join(cluster.name()).join(format!("{other}.yaml"));
        let manifest = std::fs::read_to_string(file)?;
        cluster.apply("declared", &manifest).await?;
    }
    for (cluster, other) in pairs {
        let until = |condition: &str| {
            format!(
                "wait --for=condition={condition} clusterconnection/{other} --namespace={PRODUCT_NAMESPACE}"
            )
        };
        cluster.wait(&until("Accepted")).await?;
        cluster.wait(&until("Ready")).await?;
    }
    until_all_know_the_other(scene).await?;
    Ok(seconds(begun, "s until both connections are ready"))
}

/// Returns the UID of the server's pod, and how often its containers have restarted.
async fn server_pod(cluster: &KubeCluster) -> Result<String> {
    let ask = format!(
        "get pod clustermesh-server-0 --namespace={PRODUCT_NAMESPACE} --output=jsonpath={{.metadata.uid}}{{..restartCount}}"
    );
    cluster.kubectl(&ask).await
}

/// Checks that every node of the cluster has everything of the cluster and of its peer.
async fn knows_the_other(cluster: &KubeCluster) -> Result<()> {
    let ask = format!(
        "exec clustermesh-server-0 --namespace={PRODUCT_NAMESPACE} -- clustermesh status --wait --timeout 10s --output json"
    );
    let status: Value = serde_json::from_str(&cluster.kubectl(&ask).await?)?;
    let peers = &status["peers"];
    ensure!(
        peers[0]["state"] == "synced",
        "cluster {} has not synced with its peer: {peers}",
        cluster.name()
    );
    let nodes = status["nodes"].as_array().map_or(0, Vec::len);
    ensure!(
        nodes == cluster.nodes().count(),
        "cluster {} has {nodes} nodes in the mesh",
        cluster.name()
    );
    Ok(())
}

pub async fn attach(scene: &mut Scene) -> Result<Measured> {
    let begun = Instant::now();
    for cluster in &scene.clusters {
        cluster
            .apply("shop", &manifests::of_cluster(cluster.name()))
            .await?;
    }
    for cluster in &scene.clusters {
        for app in ["web", "client"] {
            let ready = format!("rollout status deployment/{app} --namespace={NAMESPACE}");
            cluster.wait(&ready).await?;
        }
    }
    let pods = scene.clusters.len() * (BACKENDS + 1);
    Ok(seconds(begun, &format!("s until {pods} pods are ready")))
}

pub async fn services(scene: &Scene) -> Result<Measured> {
    let a = scene.clusters.first().context("no cluster")?;
    let near = a.get("service near").await?;
    let port = near["spec"]["ports"][0]["nodePort"].as_u64();
    let port = port.context("no node port")?;
    let mut addresses = vec![service_address(a, "near").await?];
    let nodes = scene.lab.config().agents_per_cluster;
    for node in scene.lab.cluster(0).nodes().iter().take(nodes) {
        addresses.push(family::with_port(&family::node(node), port));
    }
    for address in &addresses {
        ask_until(a, CLIENT, address, |report| {
            report["by_name"]["a"] == REQUESTS
        })
        .await?;
    }
    let text = format!(
        "{REQUESTS} requests to each of {} addresses, none failed",
        addresses.len()
    );
    Ok(Measured::statement(text))
}

pub async fn global_service(scene: &mut Scene) -> Result<Measured> {
    let [a, _] = clusters(scene)?;
    let address = service_address(a, "web").await?;
    let shares = |report: &Value| ["a", "b"].map(|name| share(report, name));
    let report = ask_until(a, CLIENT, &address, |report| {
        let is_shared = shares(report)
            .iter()
            .all(|share| *share >= SHARE_PERCENT_MIN);
        is_shared && report["failed"] == 0
    })
    .await?;
    let [a, b] = shares(&report);
    let text = format!("{REQUESTS} requests, none failed: A answered {a:.0} %, B {b:.0} %");
    Ok(Measured::new(a.min(b), "% of requests, least share", text))
}

pub async fn service_export(scene: &mut Scene) -> Result<Measured> {
    let [a, b] = clusters(scene)?;
    let begun = Instant::now();
    b.apply("exported", &manifests::exported()).await?;
    let address = loop {
        // The object exists before it has an address.
        let import = a.get("serviceimport exported").await.unwrap_or_default();
        if let Some(ip) = import["spec"]["ips"][0].as_str() {
            break family::with_port(ip, PORT);
        }
        ensure!(
            begun.elapsed().as_secs() < CHANGE_SECONDS_MAX,
            "no import with an address: {import}"
        );
        tokio::time::sleep(Duration::from_millis(200)).await;
    };
    ask_until(a, CLIENT, &address, |report| {
        report["by_name"]["b"] == REQUESTS
    })
    .await?;
    let took = seconds(begun, "s until B's pods answer in A");
    if scene.tools.tests.is_some() {
        // The cluster's own DNS server knows the import, too.
        let name = format!("exported.{NAMESPACE}.svc.clusterset.local.:{PORT}");
        ask_until(a, CLIENT, &name, |report| {
            report["by_name"]["b"] == REQUESTS
        })
        .await?;
    }
    super::mcs::specification(a, b).await?;
    Ok(took)
}

pub async fn policy(scene: &mut Scene) -> Result<Measured> {
    let [a, b] = clusters(scene)?;
    let pods = a.get("pods --selector=app=web").await?;
    let address = pods["items"][0]["status"]["podIP"].as_str();
    let address = family::with_port(address.context("no backend")?, PORT);
    let all = |report: &Value| report["by_name"]["a"] == REQUESTS;
    let other = "deployment/web";
    ask_until(b, other, &address, all).await?;
    a.apply("policy", &manifests::policy()).await?;
    let begun = Instant::now();
    while ask(b, other, &address, 1).await?["ok"] != 0 {
        ensure!(
            begun.elapsed().as_secs() < CHANGE_SECONDS_MAX,
            "B's backends still reach A's"
        );
    }
    let took = begun.elapsed().as_secs_f64();
    ask_until(b, CLIENT, &address, all).await?;
    let delete = format!("delete networkpolicy --all --namespace={NAMESPACE}");
    a.kubectl(&delete).await?;
    let text = format!("in force after {took:.1} s at most");
    Ok(Measured::new(took, "s until a policy is in force", text))
}

pub async fn agents_replaced(scene: &mut Scene) -> Result<Measured> {
    let [a, _] = clusters(scene)?;
    let address = service_address(a, "web").await?;
    let begun = Instant::now();
    let replaced = async {
        let agents = format!("daemonset/clustermesh-node --namespace={PRODUCT_NAMESPACE}");
        a.kubectl(&format!("rollout restart {agents}")).await?;
        a.wait(&format!("rollout status {agents}")).await
    };
    tokio::pin!(replaced);
    let mut asked = 0;
    let mut is_replaced = false;
    while !is_replaced {
        let report = tokio::select! {
            ended = &mut replaced => {
                ended?;
                is_replaced = true;
                ask(a, CLIENT, &address, REQUESTS).await?
            }
            report = ask(a, CLIENT, &address, REQUESTS) => report?,
        };
        ensure!(report["failed"] == 0, "requests failed: {report}");
        asked += REQUESTS;
    }
    let took = begun.elapsed().as_secs_f64();
    until(
        "the stand-by resolver gets queries while the agent is away",
        || async { Ok(a.rulesets().await?.contains(":153").then_some(())) },
    )
    .await?;
    let text = format!("{asked} requests in {took:.0} s, none failed");
    Ok(Measured::new(took, "s for a rollout", text))
}

pub async fn server_away(scene: &mut Scene) -> Result<Measured> {
    let [a, _] = clusters(scene)?;
    let address = service_address(a, "near").await?;
    let server = format!("statefulset/clustermesh-server --namespace={PRODUCT_NAMESPACE}");
    a.kubectl(&format!("scale {server} --replicas=0")).await?;
    a.wait(&format!(
        "wait --for=delete pod/clustermesh-server-0 --namespace={PRODUCT_NAMESPACE}"
    ))
    .await?;
    let begun = Instant::now();
    let backends = format!("deployment/web --namespace={NAMESPACE}");
    a.kubectl(&format!("rollout restart {backends}")).await?;
    a.wait(&format!("rollout status {backends}")).await?;
    let took = begun.elapsed().as_secs_f64();
    let all = |report: &Value| report["by_name"]["a"] == REQUESTS;
    ask_until(a, CLIENT, &address, all).await?;
    a.kubectl(&format!("scale {server} --replicas=1")).await?;
    a.wait(&format!("rollout status {server}")).await?;
    let back = Instant::now();
    while let Err(error) = knows_the_other(a).await {
        ensure!(
            back.elapsed().as_secs() < CHANGE_SECONDS_MAX * 2,
            "{error:#}"
        );
    }
    ask_until(a, CLIENT, &address, all).await?;
    let text = format!(
        "{BACKENDS} new pods ready after {took:.0} s, then {REQUESTS} requests, none failed"
    );
    Ok(Measured::new(
        took,
        "s for a rollout without the server",
        text,
    ))
}

pub async fn failover(scene: &mut Scene) -> Result<Measured> {
    let [a, _] = clusters(scene)?;
    let address = service_address(a, "web").await?;
    let begun = Instant::now();
    let scale = format!("scale deployment/web --replicas=0 --namespace={NAMESPACE}");
    a.kubectl(&scale).await?;
    let failed = settled(a, &address, begun, |report| &report["by_name"]["b"]).await?;
    Ok(settled_after(failed, "s until B alone answers"))
}

pub async fn node_lost(scene: &mut Scene) -> Result<Measured> {
    let [a, b] = clusters(scene)?;
    let address = service_address(a, "web").await?;
    let pods = b.get("pods --selector=app=web").await?;
    let node = pods["items"][0]["spec"]["nodeName"].as_str();
    b.cut_power(node.context("B has no backend")?)?;
    let failed = settled(a, &address, Instant::now(), |report| &report["ok"]).await?;
    Ok(settled_after(failed, "s until every request is answered"))
}

/// Sends requests until every one that `count` counts has the wanted outcome. Returns the seconds since `begun`, and
/// the number of requests that failed until then.
async fn settled(
    cluster: &KubeCluster,
    address: &str,
    begun: Instant,
    count: impl Fn(&Value) -> &Value,
) -> Result<(f64, u64)> {
    let mut failed = 0;
    loop {
        let report = ask(cluster, CLIENT, address, REQUESTS_FEW).await?;
        if *count(&report) == REQUESTS_FEW {
            break;
        }
        failed += report["failed"].as_u64().unwrap_or(0);
        ensure!(
            begun.elapsed().as_secs() < CHANGE_SECONDS_MAX,
            "after {CHANGE_SECONDS_MAX} s: {report}"
        );
    }
    let took = begun.elapsed().as_secs_f64();
    let report = ask(cluster, CLIENT, address, REQUESTS).await?;
    ensure!(*count(&report) == REQUESTS, "not for long: {report}");
    Ok((took, failed))
}

fn settled_after((took, failed): (f64, u64), unit: &'static str) -> Measured {
    let text =
        format!("after {took:.1} s; {failed} requests failed until then, none of {REQUESTS} since");
    Measured::new(took, unit, text)
}

fn share(report: &Value, name: &str) -> f64 {
    let answered = report["by_name"][name].as_f64().unwrap_or(0.0);
    answered * 100.0 / report["attempts"].as_f64().unwrap_or(f64::INFINITY)
}

pub(super) fn seconds(since: Instant, what: &str) -> Measured {
    let seconds = since.elapsed().as_secs_f64();
    Measured::new(seconds, "s", format!("{seconds:.0} {what}"))
}

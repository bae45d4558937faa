//! Cloud addresses on Kubernetes, with the mock of AWS and the model of a VPC.

use std::net::{IpAddr, SocketAddr};

use anyhow::{Context as _, Result, ensure};
use clustermesh_cloud_mocks::STATIC_KEYS;
use serde_json::json;
use tokio::net::TcpListener;
use tokio::task::JoinSet;

use super::cluster::KubeCluster;
use super::manifests::{NAMESPACE, PORT};
use super::modes::{self, until_answered};
use super::rows::{self, CHANGE_SECONDS_MAX, CLIENT, PRODUCT_NAMESPACE};
use super::{Scene, family, install, laptop, load_balancer};
use crate::demo::Measured;
use crate::lab::cluster::Cluster;
use crate::lab::host::{ip_batch, netns_path};
use crate::lab::process::Process;
use crate::lab::tap::in_netns;
use crate::scenario::announce::{pool, service, until_reached};
use crate::scenario::cloud::{Delivery, Fault, Model, Provider};
use crate::scenario::{outside, until, until_after};

/// Longest time for one step of the installation. The controller pauses ever longer after a refusal.
const INSTALL_SECONDS_MAX: u64 = 150;

pub async fn cloud(scene: &mut Scene) -> Result<Measured> {
    let home = scene.lab.cluster(0);
    let model = Model::start(home, Provider::Aws, Delivery::Interfaces).await?;
    let _relays = prepare_machines(home, &model).await?;
    modes::up(scene).await?;
    let a = &scene.clusters[0];
    for index in 0..a.nodes().count() {
        set_provider_id(scene, &model, index).await?;
    }
    install_names_each_obstacle(scene, &model).await?;
    a.wait("wait --for=condition=Ready nodes --all").await?;
    rows::attach(scene).await?;
    pods_are_in_the_vpc(scene, &model).await?;
    traffic_enters_and_leaves(scene, &model).await?;
    a_node_joins_through_faults(scene, &model).await?;
    a_node_leaves(scene, &model).await?;
    nothing_stays_in_the_cloud(scene, &model).await?;
    let calls = model.mock.calls();
    Ok(Measured::statement(format!(
        "pods, Services and a LoadBalancer address answer without an overlay; {calls} calls to the API"
    )))
}

/// The VPC has no IPv6. The controller may run on any node, and takes plain HTTP only on loopback, so each has a relay to the mock.
async fn prepare_machines(home: &Cluster, model: &Model) -> Result<JoinSet<Result<()>>> {
    let url = model.values["endpoints"]["api"].as_str();
    let address = url.and_then(|url| url.strip_prefix("http://"));
    let address: SocketAddr = address.context("the mock has no address")?.parse()?;
    let mut relays = JoinSet::new();
    for node in home.nodes() {
        let v6 = node.underlay_addresses().1;
        let lines = format!("route delete ::/0\naddress delete {v6}/64 dev eth0\n");
        ip_batch(Some(node.netns()), &lines).await?;
        let bind = move || Ok(std::net::TcpListener::bind(address)?);
        let listener = in_netns(&netns_path(node.netns()), bind)?;
        listener.set_nonblocking(true)?;
        let listener = TcpListener::from_std(listener)?;
        let router = home.router_netns().to_owned();
        relays.spawn(async move { laptop::relay(&listener, &router, address).await });
    }
    Ok(relays)
}

/// As the cloud controller manager does.
async fn set_provider_id(scene: &Scene, model: &Model, index: usize) -> Result<()> {
    let name = scene.lab.cluster(0).node(index).name();
    let patch = json!({"spec": {"providerID": model.provider_ids[index]}});
    let line = format!("patch node {name} --patch={patch}");
    scene.clusters[0].kubectl(&line).await.map(drop)
}

/// The Secret is missing at first. Then the cloud rejects its keys, and then lets them only read.
async fn install_names_each_obstacle(scene: &Scene, model: &Model) -> Result<()> {
    let (a, mut cloud) = (&scene.clusters[0], model.values.clone());
    // Without the other endpoints, only the Secret has credentials.
    cloud["endpoints"] = json!({"api": cloud["endpoints"]["api"]});
    cloud["credentialsSecret"] = "aws".into();
    let line = "install --pod-cidr 10.1.0.0/16";
    let mut command = modes::command(&scene.tools, a, line, json!({"cloud": cloud})).await?;
    let process = Process::start("install", &mut command, &a.folder().join("install.log"))?;
    let until_said = async |words: &str| {
        let what = format!("`install` says {words}");
        until_after(INSTALL_SECONDS_MAX, &what, || async {
            let said = std::fs::read_to_string(process.log())?;
            ensure!(said.contains(words), "{said}");
            Ok(Some(()))
        })
        .await
    };
    for fault in [Fault::Revoked, Fault::Denied] {
        model.mock.set(fault, true);
    }
    until_said("secret \"aws\" not found").await?;
    let (id, secret) = STATIC_KEYS;
    a.kubectl(&format!(
        "create secret generic aws -n {PRODUCT_NAMESPACE} --from-literal=AWS_ACCESS_KEY_ID={id} --from-literal=AWS_SECRET_ACCESS_KEY={secret}"
    ))
    .await?;
    until_said("CloudCredentialsRejected").await?;
    model.mock.set(Fault::Revoked, false);
    until_said("0 of 128 addresses. CreateNetworkInterface: UnauthorizedOperation").await?;
    model.mock.set(Fault::Denied, false);
    until_said("installed; all pods are ready").await
}

/// Checks that the mock has assigned each pod's address to its machine, and that the client and the router reach each.
async fn pods_are_in_the_vpc(scene: &Scene, model: &Model) -> Result<()> {
    let (a, home) = (&scene.clusters[0], scene.lab.cluster(0));
    let (pods, delivered) = (a.get("pods").await?, model.mock.delivered());
    let pods = pods["items"].as_array().context("no pods")?.iter();
    for pod in pods.filter(|pod| pod["metadata"]["deletionTimestamp"].is_null()) {
        let address = pod["status"]["podIP"].as_str();
        let address: IpAddr = address.context("a pod has no address")?.parse()?;
        let holder = delivered.iter().find(|one| one.prefix.contains(address));
        ensure!(
            holder.is_some_and(|one| pod["spec"]["nodeName"] == one.machine),
            "{address} is not its machine's: {delivered:?}"
        );
        let to = SocketAddr::new(address, PORT);
        until_answered(a, &to.to_string(), &["a"]).await?;
        until_reached(home, to, CHANGE_SECONDS_MAX).await?;
    }
    until_answered(a, &rows::service_address(a, "web").await?, &["a"]).await
}

/// By NodePorts, to an external host and the API server, and by a floating address.
async fn traffic_enters_and_leaves(scene: &Scene, model: &Model) -> Result<()> {
    let (a, home) = (&scene.clusters[0], scene.lab.cluster(0));
    rows::services(scene).await?;
    let _host = outside::open(&scene.lab, home).await?;
    let client = a.get("pods --selector=app=client").await?;
    let own = client["items"][0]["status"]["podIP"].as_str();
    until_answered(a, &outside::server(false), &[own.context("no client")?]).await?;
    let api = family::with_port(&family::api_service(home.id()), 443);
    let handshake =
        format!("exec {CLIENT} -n {NAMESPACE} -- clustermesh-lab-traffic handshake --to {api}");
    until("the pod reaches the API server", || async {
        let report: serde_json::Value = serde_json::from_str(&a.kubectl(&handshake).await?)?;
        Ok((report["connected"] == true).then_some(()))
    })
    .await?;
    let vpc = pool("vpc", &format!("addresses: [{}.240]", model.floating));
    a.apply("vpc", &(vpc + &service("outer", PORT, ""))).await?;
    let to = load_balancer::frontend(a, "outer").await?;
    until_reached(home, to, CHANGE_SECONDS_MAX).await.map(drop)
}

async fn until_described(cluster: &KubeCluster, node: &str, reason: &str) -> Result<()> {
    until(&format!("the event {reason} on {node}"), || async {
        let text = cluster.kubectl(&format!("describe node {node}")).await?;
        ensure!(text.contains(reason), "{text}");
        Ok(Some(()))
    })
    .await
}

async fn a_node_joins_through_faults(scene: &mut Scene, model: &Model) -> Result<()> {
    model.mock.set(Fault::Down, true);
    let Scene {
        lab,
        tools,
        clusters,
        ..
    } = &mut *scene;
    // The Node gets ready only with its agent, which needs addresses.
    clusters[0]
        .boot_node(tools, lab.cluster(0), lab.prefix())
        .await?;
    let a = &scene.clusters[0];
    until_described(a, "n3", "CloudMachineUnknown").await?;
    set_provider_id(scene, model, 2).await?;
    until_described(a, "n3", "CloudUnavailable").await?;
    model.mock.set(Fault::Down, false);
    until_nodes_are_whole(scene, &["n1", "n2", "n3"]).await?;
    a.wait("wait --for=condition=Ready node/n3").await
}

async fn until_nodes_are_whole(scene: &Scene, names: &[&str]) -> Result<()> {
    until("each node has its whole pod CIDR", || async {
        let listed = install::json(&scene.tools, &scene.clusters[0], "get cloudnodes").await?;
        let rows = listed.as_array().into_iter().flatten();
        let whole = rows.map(|row| row["name"].as_str().filter(|_| row["delivered"] == 128));
        ensure!(whole.eq(names.iter().copied().map(Some)), "{listed}");
        Ok(Some(()))
    })
    .await
}

async fn a_node_leaves(scene: &mut Scene, model: &Model) -> Result<()> {
    scene.clusters[0].remove_node().await?;
    let server = format!("rollout status statefulset/clustermesh-server -n {PRODUCT_NAMESPACE}");
    scene.clusters[0].wait(&server).await?;
    until_nodes_are_whole(scene, &["n2", "n3"]).await?;
    let (delivered, enis) = (model.mock.delivered(), model.mock.interfaces("n1"));
    ensure!(
        delivered.iter().all(|one| one.machine != "n1") && enis.len() == 1,
        "n1 keeps addresses or ENIs: {delivered:?}, {enis:?}"
    );
    rows::attach(scene).await?;
    pods_are_in_the_vpc(scene, model).await?;
    let to = load_balancer::frontend(&scene.clusters[0], "outer").await?;
    let reached = until_reached(scene.lab.cluster(0), to, CHANGE_SECONDS_MAX);
    reached.await.map(drop)
}

/// As the reference says. A Node is deleted just before `uninstall`, as by an autoscaler, so its agent's pod is still listed.
async fn nothing_stays_in_the_cloud(scene: &mut Scene, model: &Model) -> Result<()> {
    let label = "label nodes --all clustermesh.io/cloud-addresses=release";
    scene.clusters[0].kubectl(label).await?;
    until_nodes_are_whole(scene, &[]).await?;
    let delivered = model.mock.delivered();
    ensure!(
        delivered.is_empty(),
        "the cloud still delivers {delivered:?}"
    );
    scene.clusters[0].remove_node().await?;
    let done = install::json(&scene.tools, &scene.clusters[0], "uninstall --yes").await?;
    let notes = done["notes"].to_string();
    ensure!(notes.contains("assigned in the cloud"), "{done}");
    Ok(())
}

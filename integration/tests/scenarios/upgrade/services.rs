//! Global services that a release has set up, while two clusters and a VM are upgraded step by step. All clients use names.

use std::net::SocketAddr;
use std::path::Path;

use anyhow::{Result, ensure};
use clustermesh_integration::lab::cluster::Cluster;
use clustermesh_integration::lab::machine::{Machine, START, TOOLS};
use clustermesh_integration::lab::pod::Pod;
use clustermesh_integration::lab::process::Process;
use clustermesh_integration::lab::{Lab, LabConfig, binaries_folder};
use clustermesh_integration::scenario::encrypted::{PORT, serve};
use clustermesh_integration::scenario::{NAMESPACE, WAIT_MS, until, workload};
use nix::sys::signal::Signal;
use serde_json::{Value, json};

use super::agents::{earlier_lab, upgrade_server};

/// The backends of cluster `a`. The first is on the client's node.
const LOCAL: &[&str] = &["web-a1", "web-a2"];
const REMOTE: &[&str] = &["web-b2"];
const DRILL: &str = "{apiVersion: clustermesh.io/v1, kind: Drill, metadata: {name: b}, \
                     spec: {nodes: [n1, db-1], durationSeconds: 600}}";

fn service(name: &str, affinity: &str, mut spec: Value) -> String {
    spec["selector"] = json!({"app": if name == "db" { name } else { "web" }});
    spec["ports"] = json!([{"port": 80, "targetPort": PORT}]);
    let annotations =
        json!({"service.cilium.io/global": "true", "service.cilium.io/affinity": affinity});
    let metadata = json!({"namespace": NAMESPACE, "name": name, "annotations": annotations});
    let service = json!({"apiVersion": "clustermesh.io/v1", "kind": "Service", "metadata": metadata, "spec": spec});
    format!("{service}\n---\n")
}

fn services() -> String {
    let same_node = json!({"trafficDistribution": "PreferSameNode"});
    let resets = json!({"failover": {"resetConnections": true}});
    [
        service("db", "none", json!({})),
        service("local", "local", json!({})),
        service("same-node", "local", same_node),
        service("remote", "remote", resets),
        service("order", "none", json!({"clusters": {"order": ["b", "a"]}})),
        service(
            "weights",
            "none",
            json!({"clusters": {"weights": {"b": 1}}}),
        ),
    ]
    .concat()
}

/// A pod and a VM of cluster `a`.
struct Clients {
    pod: Pod,
    vm: Machine,
}

/// Waits until exactly these backends answer. A SYN that has to move counts as failed, so that hides no dead backend.
async fn answer(
    probe: impl AsyncFn(&[&str]) -> Result<Value>,
    service: &str,
    names: &[&str],
) -> Result<()> {
    let to = format!("--to={service}.{NAMESPACE}.svc.clusterset.local:80");
    until(&format!("{names:?} answer {service}"), || async {
        let seen = probe(&["probe", &to, "--attempts=16", "--every-ms=1"]).await?;
        let answering = seen["by_name"].as_object().into_iter().flatten();
        let is_so = answering.map(|(name, _)| name).eq(names);
        ensure!(is_so && seen["failed"] == 0, "{seen}");
        Ok(Some(()))
    })
    .await
}

impl Clients {
    async fn reach(&self, service: &str, names: &[&str]) -> Result<()> {
        answer(async |line| self.pod.traffic(line).await, service, names).await?;
        answer(async |line| self.vm.traffic(line).await, service, names).await
    }

    async fn check(&self, lab: &Lab, remote: &Pod, step: &str) -> Result<()> {
        let (a, b) = (lab.cluster(0), lab.cluster(1));
        let server = serve(remote, step).await?;
        self.reach("db", &["db-1"]).await?;
        self.reach("local", LOCAL).await?;
        let of_pod = async |line: &[&str]| self.pod.traffic(line).await;
        answer(of_pod, "same-node", &LOCAL[..1]).await?;
        for service in ["remote", "order", "weights"] {
            self.reach(service, REMOTE).await?;
        }

        a.apply(DRILL).await?;
        self.reach("remote", LOCAL).await?;
        a.run_cli(&["delete", "drill", "b"]).await?;
        self.reach("remote", REMOTE).await?;

        let log = lab.folder().join(format!("idle-{step}.log"));
        let mut idle = self.pod.traffic_command();
        idle.args(["idle", "--to", &vip(a, "remote").await?]);
        let idle = Process::start("idle", &mut idle, &log)?;
        until_printed(&idle, REMOTE[0]).await?;
        b.set_line_of(1, false).await?;
        until_printed(&idle, "connection aborted").await?;
        self.reach("order", LOCAL).await?;
        b.set_line_of(1, true).await?;
        self.reach("order", REMOTE).await?;

        server.stop(Signal::SIGKILL).await?;
        self.reach("order", LOCAL).await
    }
}

async fn until_printed(process: &Process, text: &str) -> Result<()> {
    until(text, || async {
        let printed = process.log_tail();
        ensure!(printed.contains(text), "{printed}");
        Ok(Some(()))
    })
    .await
}

async fn vip(cluster: &Cluster, service: &str) -> Result<String> {
    let address = cluster.service_address(NAMESPACE, service, false).await?;
    Ok(SocketAddr::new(address.parse()?, 80).to_string())
}

pub async fn upgrade_agents(cluster: &mut Cluster, today: &Path) -> Result<()> {
    cluster.set_programs(today);
    for index in 0..2 {
        let node = cluster.node_mut(index);
        node.stop_agent(Signal::SIGTERM).await?;
        node.start_agent().await?;
    }
    Ok(())
}

pub async fn upgrade_vm(vm: &Machine) -> Result<()> {
    let replace = format!(
        "set -e; install {TOOLS}/clustermesh-vm \"$(command -v clustermesh-vm)\"
         old=$(cat /run/clustermesh-vm.pid); kill $old; while [ -e /proc/$old/exe ]; do sleep 0.1; done
         {START}"
    );
    vm.paste(&replace).await?;
    until("today's agent runs on the VM", || async {
        let runs = format!(
            "cmp /proc/$(cat /run/clustermesh-vm.pid)/exe {TOOLS}/clustermesh-vm && clustermesh-vm status"
        );
        vm.paste(&runs).await.map(|_| Some(()))
    })
    .await
}

async fn upgrade(same_pod_range: bool) -> Result<()> {
    let today = binaries_folder()?;
    let config = LabConfig {
        nodes_per_cluster: 3,
        same_pod_range,
        ..LabConfig::two_by_two()?
    };
    let (earlier, mut lab) = earlier_lab(config).await;
    let a = lab.cluster_mut(0);
    a.open_enrolment().await?;
    // The VM mounts this directory. It downloads the release's agent from the server all the same.
    a.set_programs(&today);
    let vm = Machine::boot(a.node(2), "db-1").await?;
    a.set_programs(earlier.path());
    vm.paste("echo 'options timeout:2' > /etc/resolv.conf")
        .await?;
    let token = ["vm", "token", "create", "-n", NAMESPACE, "--labels=app=db"];
    vm.paste(a.run_cli(&token).await?.trim()).await?;
    let mut servers = vec![vm.serve(PORT)?];

    let (a, b) = (lab.cluster(0), lab.cluster(1));
    a.apply(&(services() + &workload("client", "client")))
        .await?;
    b.apply(&(services() + &workload(REMOTE[0], "web"))).await?;
    let mut pods = Vec::new();
    for (node, name) in a.nodes().iter().zip(LOCAL) {
        a.apply(&workload(name, "web")).await?;
        let pod = node.add_pod(NAMESPACE, name).await?;
        servers.push(serve(&pod, "serve").await?);
        pods.push(pod);
    }
    let remote = b.node(1).add_pod(NAMESPACE, REMOTE[0]).await?;
    let pod = a.node(0).add_pod(NAMESPACE, "client").await?;
    let clients = Clients { pod, vm };
    clients.check(&lab, &remote, "release").await?;

    let db = vip(a, "db").await?;
    let probe = [
        "probe",
        "--to",
        &db,
        "--every-ms=50",
        "--timeout-ms",
        WAIT_MS,
    ];
    let connects = clients.pod.start("connects", &probe).await?;
    let stream = ["stream", "--to", &db, "--every-ms=50"];
    let stream = clients.pod.start("stream", &stream).await?;
    for step in ["peer", "server", "agents", "vm"] {
        println!("upgrading: {step}");
        let server = serve(&remote, &format!("before-{step}")).await?;
        clients.reach("remote", REMOTE).await?;
        lab.cluster(1).run_cli(&["evacuate", "b"]).await?;
        clients.reach("remote", LOCAL).await?;
        match step {
            "peer" => {
                upgrade_server(lab.cluster_mut(1), &today).await;
                upgrade_agents(lab.cluster_mut(1), &today).await?;
            }
            "server" => upgrade_server(lab.cluster_mut(0), &today).await,
            "agents" => upgrade_agents(lab.cluster_mut(0), &today).await?,
            _ => upgrade_vm(&clients.vm).await?,
        }
        for cluster in lab.clusters() {
            cluster.wait_converged().await?;
        }
        // The evacuation has outlasted the step.
        clients.reach("remote", LOCAL).await?;
        lab.cluster(1).run_cli(&["evacuate", "b", "--undo"]).await?;
        clients.reach("remote", REMOTE).await?;
        server.stop(Signal::SIGKILL).await?;
        clients.check(&lab, &remote, step).await?;
    }
    let (connects, stream) = (connects.finish().await?, stream.finish().await?);
    let has_served = connects["failed"] == 0 && connects["ok"] != 0;
    ensure!(
        has_served && stream["broken"] == false,
        "{connects} {stream}"
    );
    drop((servers, pods, remote, clients));
    assert_eq!(lab.remove().await, Vec::<String>::new());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_vm_keeps_serving_and_services_fail_over_at_each_step() -> Result<()> {
    upgrade(false).await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_same_holds_with_overlapping_pod_cidrs() -> Result<()> {
    upgrade(true).await
}

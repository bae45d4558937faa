//! The clusters and the VM of the lifecycle rows, and what must hold after each.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use futures_util::future::try_join_all;
use serde_json::{Value, json};

use crate::kube::cluster::KubeCluster;
use crate::kube::images::TRAFFIC;
use crate::kube::manifests::{self, NAMESPACE, PORT};
use crate::kube::rows::{PRODUCT_NAMESPACE, clusters, connect_command, service_address};
use crate::kube::{Scene, family, install, modes};
use crate::lab::host::{patience, run};
use crate::lab::machine::Machine;
use crate::lab::node::Node;
use crate::lab::process::Process;
use crate::scenario::behind_nat::nft;

/// A's nodes, and so its replicas.
pub(super) const REPLICAS: usize = 3;
/// The promised time from new nodes until the mesh is whole.
const HEAL_SECONDS_MAX: u64 = 120;
const OVERTIME_SECONDS: u64 = 60;
/// B's router forwards it to B's node.
const STABLE_ADDRESS: &str = "172.30.0.2";
const GROUP: &str = "apiVersion: cilium.io/v2\nkind: CiliumCIDRGroup\nmetadata: {name: office}\nspec: {externalCIDRs: [198.51.100.0/24]}\n";

pub(super) enum Caller<'a> {
    Pod(&'a KubeCluster),
    Vm(&'a Machine),
}

impl Caller<'_> {
    /// Each request is a new connection. It has time for one lost SYN.
    pub async fn ask(&self, to: &str, requests: u64) -> Result<()> {
        let probe =
            format!("probe --to {to} --attempts {requests} --every-ms 100 --timeout-ms 2000");
        let (name, report): (&str, Value) = match self {
            Self::Vm(vm) => (
                "the VM",
                vm.traffic(&Vec::from_iter(probe.split(' '))).await?,
            ),
            Self::Pod(cluster) => {
                let exec = format!(
                    "exec daemonset/site -n {NAMESPACE} -- clustermesh-lab-traffic {probe}"
                );
                (
                    cluster.name(),
                    serde_json::from_str(&cluster.kubectl(&exec).await?)?,
                )
            }
        };
        ensure!(report["ok"] == requests, "{name} asks {to}: {report}");
        Ok(())
    }
}

pub(super) struct Mesh {
    pub vm: Machine,
    /// Its agent goes on trying.
    revoked: Machine,
    _serves: Process,
    /// The first result of [`stored`].
    stored: Value,
}

impl Mesh {
    pub async fn start(scene: &mut Scene) -> Result<Self> {
        let only_tcp = "table inet edge {
            chain entry { type nat hook prerouting priority -100; }
            chain pass { type filter hook forward priority 0; meta l4proto udp iifname wan0 drop; meta l4proto udp oifname wan0 drop; }
        }";
        nft(scene.lab.cluster(1), only_tcp).await?;
        modes::up(scene).await?;
        let [one, other] = scene
            .lab
            .cluster(0)
            .nodes()
            .last_chunk()
            .context("no machines for VMs")?;
        let (vm, revoked) = (
            Machine::boot(one, "db").await?,
            Machine::boot(other, "revoked").await?,
        );
        let mut mesh = Self {
            _serves: vm.serve(PORT)?,
            vm,
            revoked,
            stored: Value::Null,
        };
        for place in [0, 1] {
            mesh.publish(scene, place, scene.lab.cluster(place).node(0))
                .await?;
        }
        mesh.add_nodes(scene, 0, REPLICAS - 1).await?;
        tokio::try_join!(install(scene, 0), install(scene, 1))?;
        let ([a, b], tools) = (clusters(scene)?, &scene.tools);
        let connect = |flags: &'static [&'static str]| async move {
            let output = run(connect_command(tools, a, b).args(flags)).await?;
            anyhow::Ok(String::from_utf8(output.stderr)?)
        };
        let (direct, said) = (
            connect(&["--direct", "--dry-run"]).await?,
            connect(&[]).await?,
        );
        ensure!(
            direct.contains("stable address") && !said.contains("stable address"),
            "{direct}{said}"
        );
        ensure!(
            said.contains("relay-tcp") && !said.contains("path direct"),
            "{said}"
        );
        let token = install::json(
            tools,
            a,
            &format!("vm token create -n {NAMESPACE} --labels app=db --uses 3"),
        )
        .await?;
        for machine in [&mesh.vm, &mesh.revoked] {
            let joined = machine
                .paste(token["command"].as_str().context("no command")?)
                .await;
            joined.with_context(|| machine.agent_log())?;
        }
        let file = a.folder().join("group.yaml");
        std::fs::write(&file, GROUP)?;
        for cluster in [a, b] {
            run(install::cli(tools, cluster)
                .args(["apply", "--file"])
                .arg(&file))
            .await?;
        }
        run(install::cli(tools, a).args(["vm", "revoke", "revoked"])).await?;
        mesh.stored = stored(scene).await?;
        mesh.until_whole(scene, Instant::now()).await?;
        Ok(mesh)
    }

    /// Returns when their Nodes exist.
    pub async fn add_nodes(&self, scene: &mut Scene, place: usize, count: usize) -> Result<()> {
        let mut nodes = Vec::new();
        for _ in 0..count {
            nodes.push(
                scene.clusters[place]
                    .boot_node(&scene.tools, scene.lab.cluster(place), scene.lab.prefix())
                    .await?,
            );
        }
        for node in nodes {
            self.publish(scene, place, node).await?;
        }
        Ok(())
    }

    /// Does a cloud's work for a new node: its public address, and the load balancer.
    async fn publish(&self, scene: &Scene, place: usize, node: &Node) -> Result<()> {
        let (cluster, name, address) = (&scene.clusters[place], node.name(), family::node(node));
        cluster
            .wait(&format!("wait --for=create node/{name}"))
            .await?;
        if place == 1 {
            let forward = format!(
                "flush chain inet edge entry; add rule inet edge entry ip daddr {STABLE_ADDRESS} tcp dport 443 dnat ip to {address}:12382"
            );
            return nft(scene.lab.cluster(place), &forward).await;
        }
        cluster
            .kubectl(&format!(
                "annotate node {name} clustermesh.io/public-address={address}"
            ))
            .await?;
        Ok(())
    }

    /// Each Service has backends in one place only, so no failover hides a fault.
    pub async fn calls<'a>(&'a self, scene: &'a Scene) -> Result<Vec<(Caller<'a>, String)>> {
        let [a, b] = clusters(scene)?;
        let in_b = service_address(a, "in-b").await?;
        Ok(vec![
            (Caller::Pod(a), in_b.clone()),
            (Caller::Pod(b), service_address(b, "in-a").await?),
            (Caller::Pod(a), service_address(a, "db").await?),
            (Caller::Vm(&self.vm), service_address(a, "in-a").await?),
            (Caller::Vm(&self.vm), in_b),
        ])
    }

    pub async fn until_whole(&self, scene: &Scene, begun: Instant) -> Result<()> {
        for cluster in &scene.clusters {
            within(
                &format!("each node of {} runs a server and a pod", cluster.name()),
                begun,
                || async {
                    let nodes = Vec::from_iter(cluster.nodes());
                    for pods in [
                        format!(
                            "-l app.kubernetes.io/name=clustermesh-server -n {PRODUCT_NAMESPACE}"
                        ),
                        format!("-n {NAMESPACE}"),
                    ] {
                        let listed: Value = serde_json::from_str(
                            &cluster
                                .kubectl(&format!("get pods {pods} --output=json"))
                                .await?,
                        )?;
                        // The pods of a deleted Node stay ready until Kubernetes collects them.
                        let is_ready = |pod: &Value| {
                            let containers = pod["status"]["containerStatuses"].as_array();
                            nodes.iter().any(|node| pod["spec"]["nodeName"] == *node)
                                && containers
                                    .is_some_and(|all| all.iter().all(|one| one["ready"] == true))
                        };
                        let items = listed["items"].as_array().context("no list")?;
                        ensure!(
                            items.len() == nodes.len() && items.iter().all(is_ready),
                            "pods {pods} are not ready"
                        );
                    }
                    Ok(())
                },
            )
            .await?;
        }
        // On a busy machine each check takes ten seconds. One after the other, they would use up the promised time.
        let statuses = try_join_all(scene.clusters.iter().map(|cluster| async move {
            let what = format!("{} has its peer and all agents", cluster.name());
            within(&what, begun, || async {
                let status =
                    install::json(&scene.tools, cluster, "status --wait --timeout=10s").await?;
                ensure!(status["peers"][0]["state"] == "synced", "{status}");
                for code in ["vm-not-returned", "vm-no-stable-address"] {
                    ensure!(!status.to_string().contains(code), "{status}");
                }
                Ok(())
            })
            .await
        }));
        let traffic = async {
            let calls = self.calls(scene).await?;
            within("all reach each other", begun, || async {
                try_join_all(calls.iter().map(|(caller, to)| caller.ask(to, 10)))
                    .await
                    .map(drop)
            })
            .await
        };
        tokio::try_join!(statuses, traffic)?;
        check_in_time(begun)?;
        let now = stored(scene).await?;
        ensure!(
            now == self.stored,
            "A's store had {}, and has {now}",
            self.stored
        );
        Ok(())
    }
}

pub(super) fn check_in_time(begun: Instant) -> Result<()> {
    let taken = begun.elapsed();
    ensure!(
        taken < patience(HEAL_SECONDS_MAX),
        "done, but only after {taken:.0?}"
    );
    Ok(())
}

/// Repeats `check` until it passes, also past the promised time: a slow recovery must not look like none.
pub(super) async fn within<F: Future<Output = Result<()>>>(
    what: &str,
    begun: Instant,
    check: impl Fn() -> F,
) -> Result<()> {
    while let Err(error) = check().await {
        ensure!(
            begun.elapsed() < patience(HEAL_SECONDS_MAX + OVERTIME_SECONDS),
            "not in time: {what}: {error:#}"
        );
        tokio::time::sleep(Duration::from_secs(2)).await;
    }
    eprintln!("          after {:.0?}: {what}", begun.elapsed());
    Ok(())
}

/// Records that only the stores have.
async fn stored(scene: &Scene) -> Result<Value> {
    let [a, b] = clusters(scene)?;
    let ask = |cluster, line| install::json(&scene.tools, cluster, line);
    for cluster in [a, b] {
        let groups = ask(cluster, "get ciliumcidrgroups").await?.to_string();
        ensure!(
            groups.contains("office"),
            "{} has lost the applied manifest",
            cluster.name()
        );
    }
    let (machines, tokens) = tokio::try_join!(ask(a, "vm list"), ask(a, "vm token list"))?;
    let machines = machines.as_array().context("no list of VMs")?.iter();
    let machines = Vec::from_iter(machines.map(|vm| {
        json!([
            vm["name"],
            vm["labels"],
            vm["joinedUnixMs"],
            vm["state"] == "revoked"
        ])
    }));
    Ok(json!([machines, tokens]))
}

/// Installs the product, and a pod on each node.
pub(super) async fn install(scene: &Scene, place: usize) -> Result<()> {
    let (cluster, id) = (&scene.clusters[place], scene.lab.cluster(place).id());
    let mut values = match place {
        0 => {
            json!({"entryPoint": {"type": "NodePort"}, "machines": {"enabled": true}})
        }
        _ => json!({"entryPoint": {"address": format!("{STABLE_ADDRESS}:443")}}),
    };
    values["cluster"] = json!({"podCIDR": family::pods(id)});
    modes::with_values(&scene.tools, cluster, "install", values).await?;
    let (name, mut objects) = (cluster.name(), vec![manifests::of_machines()]);
    // Without a request, a pod gets almost no CPU time while others start.
    let container = json!({
        "name": "site", "image": TRAFFIC, "args": ["serve", "--name", name, "--tcp", PORT.to_string()],
        "resources": {"requests": {"cpu": "500m"}},
    });
    let pods = json!({
        "apiVersion": "apps/v1", "kind": "DaemonSet", "metadata": {"namespace": NAMESPACE, "name": "site"},
        "spec": {"selector": {"matchLabels": {"site": name}}, "template": {"metadata": {"labels": {"site": name}}, "spec": {"containers": [container]}}},
    });
    objects.push(pods.to_string());
    for site in ["a", "b"] {
        let service = json!({
            "apiVersion": "v1", "kind": "Service", "spec": {"selector": {"site": site}, "ports": [{"port": PORT}]},
            "metadata": {"namespace": NAMESPACE, "name": format!("in-{site}"), "annotations": {"service.cilium.io/global": "true"}},
        });
        objects.push(service.to_string());
    }
    cluster.apply("sites", &objects.join("\n---\n")).await
}

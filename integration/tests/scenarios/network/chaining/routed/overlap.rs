//! Two chained clusters, each behind its own NAT, whose pods have the same addresses.

use clustermesh_integration::lab::cluster::Cluster;
use clustermesh_integration::lab::process::Process;
use clustermesh_integration::scenario::behind_nat;

use super::*;

struct Side {
    model: Model,
    /// Gives the server the ranges of the first plugin.
    configure: fn(String) -> String,
}

fn with_flannels_range(config: String) -> String {
    config.replace("10.50.0.0/16", "10.244.0.0/16")
}

fn with_pod_network(config: &str, network: &str) -> String {
    let section = format!("[cluster]\npod_networks = [{network:?}]\n");
    config.replace("[cluster]\n", &section)
}

const FLANNEL: Side = Side {
    model: Model {
        kind: "flannel",
        plugin: "flannel",
        ipam: "host-local",
        range: "10.244",
    },
    configure: with_flannels_range,
};
const CANAL: Side = Side {
    model: Model {
        kind: "canal",
        plugin: "calico",
        ..FLANNEL.model
    },
    configure: with_flannels_range,
};
const AZURE: Side = Side {
    model: Model {
        kind: "azure",
        plugin: "azure-vnet",
        ipam: "azure-cns",
        range: "10.244",
    },
    configure: |config| with_pod_network(&config, "10.244.0.0/16"),
};
const CALICO: Side = Side {
    model: Model {
        kind: "calico",
        plugin: "calico",
        ipam: "calico-ipam",
        range: "192.168",
    },
    configure: |config| with_pod_network(&config, "192.168.0.0/16"),
};

/// Replaces Flannel's plugin by the real `bridge`, with the configuration that Flannel passes to it.
fn delegate_to_bridge(cluster: &Cluster, model: &Model) -> Result<()> {
    for (index, node) in cluster.nodes().iter().enumerate() {
        let ipam = json!({
            "type": "host-local", "ranges": [[{"subnet": format!("{}.0/24", model.block(index))}]],
            "routes": [{"dst": format!("{}.0.0/16", model.range)}], "dataDir": node.folder().join("host-local"),
        });
        let plugin = json!({
            "type": "bridge", "mtu": 1_450, "isGateway": true, "isDefaultGateway": true, "hairpinMode": true, "ipam": ipam,
        });
        let list = json!({"cniVersion": "1.0.0", "name": "first", "plugins": [plugin]});
        let file = node.folder().join(CONF_DIR).join(FIRST_FILE);
        std::fs::write(file, list.to_string())?;
    }
    Ok(())
}

/// Pods of one app, with one on each node. Those of the first cluster come first.
#[derive(Default)]
struct App {
    pods: Vec<Pod>,
    servers: Vec<Process>,
}

/// Returns the apps `web` and `other`. Each pod has the address of a pod of the opposite app in the other cluster.
async fn start_pods(lab: &Lab, sides: &[Side; 2]) -> Result<[App; 2]> {
    let mut apps = [App::default(), App::default()];
    for (place, side) in sides.iter().enumerate() {
        for (index, node) in lab.cluster(place).nodes().iter().enumerate() {
            // `host-local` counts from 2.
            for (app, last) in [(place, 2), (1 - place, 3)] {
                let name = format!("{}-{place}-{index}", ["web", "other"][app]);
                let address = format!("{}.{last}", side.model.block(index));
                let pod = start_at(node, &name, &address, 0).await?;
                apps[app].servers.push(serve(&pod, "serve").await?);
                apps[app].pods.push(pod);
            }
        }
    }
    for (index, pod) in apps[0].pods.iter().enumerate() {
        ensure!(pod.address(false)? == apps[1].pods[(index + 2) % 4].address(false)?);
    }
    Ok(apps)
}

/// The address of a pod in the other cluster. The pool's first /16 goes to the pod CIDR.
fn mapped(pod: &Pod, model: &Model) -> Result<String> {
    let range = format!("244.{}", u8::from(model.has_pod_networks()));
    Ok(pod.address(false)?.replacen(model.range, &range, 1))
}

/// Waits until all connections to `to` succeed, and exactly these pods answer.
async fn until_served(client: &Pod, to: &str, backends: &[Pod]) -> Result<()> {
    let what = format!("{} gets the right answers at {to}", client.name());
    until(&what, || async {
        let report = client
            .traffic(&["probe", "--to", to, "--attempts", "40"])
            .await?;
        let names = report["by_name"].as_object().context("no answers")?;
        ensure!(
            report["failed"] == 0
                && names.len() == backends.len()
                && backends.iter().all(|pod| names.contains_key(pod.name())),
            "{report}"
        );
        Ok(Some(()))
    })
    .await
}

async fn until_service_has(lab: &Lab, clients: &[Pod], backends: &[Pod]) -> Result<()> {
    for (cluster, clients) in lab.clusters().iter().zip(clients.chunks(2)) {
        let vip = cluster.service_address(NAMESPACE, "web", false).await?;
        for client in clients {
            until_served(client, &format!("{vip}:80"), backends).await?;
        }
    }
    Ok(())
}

/// A real address leads to the pod of the own cluster. A mapped one leads to the peer's, also for fragments and for hosts.
async fn addresses_lead_to_their_pods(
    lab: &Lab,
    sides: &[Side; 2],
    web: &[Pod],
    other: &[Pod],
) -> Result<()> {
    for (own, peer) in [(0, 1), (1, 0)] {
        let (client, near, far) = (&web[2 * own], &other[2 * own + 1], &web[2 * peer + 1]);
        let address = mapped(far, &sides[peer].model)?;
        for (at, pod) in [(far.address(false)?, near), (address.as_str(), far)] {
            until_served(client, &format!("{at}:{PORT}"), std::slice::from_ref(pod)).await?;
        }
        let mut ping = client.ping_command();
        ping.args(["-n", "-c", "3", "-i", "0.1", "-W", WAIT_SECONDS]);
        run(ping.args(["-s", "4000", address.as_str()])).await?;
        let host = lab.cluster(own).node(0).netns();
        connect(host, &format!("{address}:{PORT}"))?;
    }
    Ok(())
}

async fn join(lab: &mut Lab, sides: &[Side; 2]) -> Result<()> {
    for (place, side) in sides.iter().enumerate() {
        lab.cluster_mut(place).set_server_edit(side.configure);
        install_plugin(lab, place, &side.model).await?;
        if side.model.kind == "flannel" {
            delegate_to_bridge(lab.cluster(place), &side.model)?;
        }
    }
    let [mut web, other] = start_pods(lab, sides).await?;
    behind_nat::start(lab).await?;
    for (place, cluster) in lab.clusters().iter().enumerate() {
        let mut manifests = String::new();
        for at in [2 * place, 2 * place + 1] {
            manifests += &workload(web.pods[at].name(), "web");
            manifests += &workload(other.pods[at].name(), "other");
        }
        cluster.apply(&(manifests + SERVICE)).await?;
        for node in cluster.nodes() {
            until_endpoints(node, 2).await?;
        }
    }
    until_service_has(lab, &web.pods, &web.pods).await?;
    addresses_lead_to_their_pods(lab, sides, &web.pods, &other.pods).await?;

    // The denied client has the real address of an allowed pod in the first cluster, and the reverse.
    let a = lab.cluster(0);
    a.apply(POLICY).await?;
    a.wait_converged().await?;
    let to = format!("{}:{PORT}", mapped(&web.pods[1], &sides[0].model)?);
    let drops = Drops::at(a.node(1).bpffs());
    drops.check_pod(&web.pods[2], &to, true).await?;
    drops.check_pod(&other.pods[2], &to, false).await?;

    for server in web.servers.split_off(2) {
        server.stop(Signal::SIGKILL).await?;
    }
    let failed_over = until_service_has(lab, &web.pods, &web.pods[..2]).await;
    failed_over.context("after the second cluster has lost its backends")
}

async fn run_behind_nat(sides: [Side; 2]) -> Result<()> {
    let config = LabConfig {
        same_pod_range: true,
        selects_all_clusters: true,
        ..behind_nat::config(2)?
    };
    Lab::within(config, async |lab: &mut Lab| join(lab, &sides).await).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn flannel_and_canal_with_equal_pod_cidrs_connect_behind_nat() -> Result<()> {
    run_behind_nat([FLANNEL, CANAL]).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pod_network_of_azure_cni_may_equal_flannels_pod_cidr() -> Result<()> {
    run_behind_nat([AZURE, FLANNEL]).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_clusters_with_calicos_default_pool_connect_behind_nat() -> Result<()> {
    run_behind_nat([CALICO, CALICO]).await
}
